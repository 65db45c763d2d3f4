"""The common list of batch jobs and SDK jobs, with schedulers that lie or fail."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from computemesh.driver.api.job_directory import JobDirectory
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import JobInfo, TaskCounts, TaskState
from tests.driver.dashboard.fakes import FakeCluster, FakeClusters

ADA = SimpleNamespace(name="ada")
BATCH = JobInfo("job-0123456789", "ada", "sweep", "shell", "", TaskState.PENDING, TaskCounts(1), 5.0)


def make_response(*names, **fields):
    job = {"title": "abs", "created_at": 9.0, "expires_at": 99.0, "pending": 1, "running": 0, "succeeded": 0}
    return {"jobs": [{**job, "failed": 0, "cancelled": 0, "name": name, **fields} for name in names], "omitted": 0}


def make_directory(user, response):
    jobs = SimpleNamespace(list_jobs=AsyncMock(return_value=[BATCH]), get=AsyncMock(return_value=BATCH))
    storage = SimpleNamespace(has_entries=lambda cluster: True)
    return JobDirectory(jobs, FakeClusters(FakeCluster("c", user, named_jobs=response)), storage)


async def test_user_comes_from_cluster():
    directory = make_directory("eve", make_response("x", user="ada"))
    assert [(job.id, job.user) for job in await directory.list_jobs(None, 9)] == [("x", "eve"), (BATCH.id, "ada")]
    assert await directory.list_jobs("ada", 9) == [BATCH]


async def test_scheduler_cannot_displace_batch_jobs():
    assert BATCH in await make_directory("eve", make_response(*"abcdef")).list_jobs(None, 2)


@pytest.mark.parametrize("response", ["It timed out.", make_response("a b"), make_response("x", pending=-1)])
async def test_missing_jobs_are_reported(response):
    notice, job = await make_directory("ada", response).list_jobs("ada", 9)
    assert (notice.id, job) == ("c", BATCH)
    assert "are missing" in notice.error


async def test_unchecked_name_is_read_only():
    directory = make_directory("ada", "It timed out.")
    assert (await directory.find(ADA, "sweep")).info == BATCH
    assert (await directory.find(ADA, BATCH.id, change=True)).info == BATCH
    with pytest.raises(RequestRejectedError, match=f"use its ID {BATCH.id}"):
        await directory.find(ADA, "sweep", change=True)
