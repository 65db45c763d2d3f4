"""Listing, keeping, retrieving and cancelling jobs."""

from __future__ import annotations

import re
import subprocess
import sys
import time

import pytest

import computemesh
from computemesh.exceptions import InvalidRequirementError, JobNotFoundError, TaskInterruptedError
from computemesh.kernel.client import job_store, jobs
from computemesh.kernel.client.connection import connect
from computemesh.kernel.client.job_store import split_expired
from computemesh.models.jobs import DetachedJobRecord, parse_job_record
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.fixture(autouse=True)
def clear_jobs(mesh, cluster):
    jobs._local_jobs.clear()
    yield
    with connect(cluster.scheduler_address) as connection:
        job_store.delete(connection.client, job_store.list_records(connection.client))


SCRIPT = """
import sys
import computemesh
computemesh.connect(sys.argv[1])
def slow(x):
    import time
    time.sleep(0.3)
    return x * 2
computemesh.map(slow, range(4), job="overnight", ttl="1 hour")
computemesh.submit(slow, 1)
"""


def test_named_job_outlives_client(mesh, cluster):
    subprocess.run([sys.executable, "-c", SCRIPT, cluster.scheduler_address], check=True, timeout=60)
    detached = computemesh.job("overnight")
    assert detached.result(timeout=DEFAULT_TIMEOUT) == [0, 2, 4, 6]
    assert detached.status == "finished"
    assert detached.counts == {"finished": 4}
    assert 3500 < detached.expires_at - time.time() < 3601
    assert [job.id for job in computemesh.jobs()] == ["overnight"], "the unnamed job ended with its process"
    assert "overnight" in repr(computemesh.jobs())
    assert "<table>" in computemesh.jobs()._repr_html_()
    assert "4 finished" in repr(detached)
    detached.forget()
    with pytest.raises(JobNotFoundError, match="no job 'overnight'"):
        computemesh.job("overnight")
    wait_for(lambda: not any("slow" in str(key) for keys in mesh.client.has_what().values() for key in keys))


def test_unnamed_jobs_are_numbered(mesh):
    futures = computemesh.map(abs, [-1, -2])
    one = computemesh.submit(pow, 2, 3)
    computemesh.gather([*futures, one])
    listed = computemesh.jobs()
    assert [(job.kind, job.title, job.status) for job in listed] == [
        ("submit", "pow", "finished"),
        ("map", "abs", "finished"),
    ]
    assert computemesh.job(listed[1].id).result() == [1, 2]
    assert computemesh.job(int(listed[0].id)).result() == 8
    del futures, one
    del listed
    wait_for(lambda: len(computemesh.jobs()) == 0)
    assert repr(computemesh.jobs()) == "No jobs."


def test_cancel_job(mesh, gate):
    futures = computemesh.map(lambda _: wait_for(gate.exists), range(6), job="naps")
    job = computemesh.job("naps")
    assert job.status in {"running", "waiting"}
    job.cancel()
    wait_for(lambda: computemesh.jobs() == ())
    with pytest.raises((TaskInterruptedError, JobNotFoundError), match="cancelled"):
        job.result()
    assert futures[-1].cancelled()


def test_failed_job_raises(mesh):
    computemesh.submit(lambda: 1 / 0, job="broken")
    job = computemesh.job("broken")
    with pytest.raises(ZeroDivisionError):
        job.result(timeout=DEFAULT_TIMEOUT)
    assert job.status == "failed"


def test_reused_name_replaces_job(mesh):
    computemesh.submit(pow, 2, 3, job="same")
    computemesh.submit(pow, 2, 4, job="same")
    assert computemesh.job("same").result() == 16
    assert len([job for job in computemesh.jobs() if job.id == "same"]) == 1


def test_keep_plain_dask_future(mesh, cluster):
    future = mesh.client.submit(pow, 3, 3)
    computemesh.keep(future, "cube")
    del future
    mesh.close()
    with connect(cluster.scheduler_address):
        assert computemesh.job("cube").result() == [27]
        computemesh.job("cube").forget()


def test_expired_job_is_deleted(mesh):
    computemesh.submit(pow, 2, 3, job="brief", ttl="100 ms")
    wait_for(lambda: not [job for job in computemesh.jobs() if job.id == "brief"])
    assert job_store.list_records(mesh.client) == []


def test_other_users_jobs_are_hidden(mesh, monkeypatch):
    computemesh.submit(pow, 2, 3, job="mine").result()
    monkeypatch.setenv("LOGNAME", "somebody-else")
    assert [job.id for job in computemesh.jobs() if job.expires_at] == []
    with pytest.raises(JobNotFoundError, match="somebody-else"):
        computemesh.job("mine")


def test_unrelated_datasets_are_ignored(mesh):
    record = DetachedJobRecord("a", "ada", "map", "fit", 3, 10.0, 20.0)
    assert parse_job_record(record.dataset) == record
    for name in ("somebody's", "computemesh-job {", "computemesh-job {}", 5, ("a", 1)):
        assert parse_job_record(name) is None
    assert split_expired([record], 19.9) == ([record], [])
    assert split_expired([record], 20.0) == ([], [record])
    mesh.client.publish_dataset(1, name="somebody's")
    assert computemesh.jobs() == ()
    mesh.client.unpublish_dataset("somebody's")


@pytest.mark.parametrize("job", ["", "a b", "../x", "5", 7, "x" * 65])
def test_invalid_job_name(mesh, job):
    with pytest.raises(InvalidRequirementError, match="job="):
        computemesh.submit(pow, 2, 3, job=job)
    assert computemesh.jobs() == ()


@pytest.mark.parametrize("ttl", [0, -1, "soon", "inf"])
def test_invalid_ttl(mesh, ttl):
    with pytest.raises(InvalidRequirementError, match="ttl="):
        computemesh.submit(pow, 2, 3, job="x", ttl=ttl)


def test_map_progress_summary(mesh, capsys):
    futures = computemesh.map(lambda x: 1 / x, [1, 2, 0], progress=True)
    output = "".join(capsys.readouterr())
    assert [future.status for future in futures] == ["finished", "finished", "error"]
    assert re.search(r"lambda: 3 in .* s: worker \d.*; 1 failed", output)


def test_map_progress_updates_one_display(mesh, monkeypatch, gate):
    from computemesh.kernel.display import map_progress, renderers

    displays = []
    renderer = renderers.NotebookRenderer()

    def display(data, metadata, identity, update):
        displays.append((data, identity, update))
        if " running on worker " in data["text/plain"]:
            gate.touch()

    monkeypatch.setattr(renderer, "display", display)
    monkeypatch.setattr(map_progress, "create_renderer", lambda: renderer)

    def slow(x):
        wait_for(gate.exists)
        return 1 / x

    computemesh.map(slow, [1, 2, 3, 0], progress=True)
    assert len({identity for _, identity, _ in displays}) == 1
    assert [update for _, _, update in displays] == [False] + [True] * (len(displays) - 1)
    assert "<progress max='4'" in displays[0][0]["text/html"]
    assert any(" running on worker " in data["text/plain"] for data, _, _ in displays)
    assert displays[-1][0]["text/plain"].startswith("slow: 4 in ")
    assert displays[-1][0]["text/plain"].endswith("; 1 failed")


@pytest.mark.parametrize("name", [None, "single"])
def test_one_item_map_returns_list(name):
    futures = computemesh.map(abs, [-1], job=name)
    assert computemesh.gather(futures) == [1]
    [job] = computemesh.jobs()
    assert job.result(timeout=DEFAULT_TIMEOUT) == [1]
