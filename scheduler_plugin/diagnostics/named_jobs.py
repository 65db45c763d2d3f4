"""Lists and cancels the named jobs of the SDK for the driver. Each one is a published dataset."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from dask.typing import Key
from dask.utils import stringify
from distributed.scheduler import Scheduler

from computemesh.exceptions import ComputeMeshError
from computemesh.models.batch import TaskState
from computemesh.models.jobs import DetachedJobRecord, parse_job_record

MAX_REPORTED_JOBS = 200
MAX_TITLE_LENGTH = 200
_STATES = {"memory": TaskState.SUCCEEDED, "erred": TaskState.FAILED, "processing": TaskState.RUNNING}


class _NamedJob(NamedTuple):
    record: DetachedJobRecord
    keys: Sequence[Key]


def describe_named_jobs(scheduler: Scheduler, name: str = "") -> dict[str, Any]:
    """Return the newest unexpired jobs, or only the one called `name`."""
    jobs = _find_jobs(scheduler, name)
    return {
        "jobs": [_describe(scheduler, job) for job in jobs[:MAX_REPORTED_JOBS]],
        "omitted": max(0, len(jobs) - MAX_REPORTED_JOBS),
    }


def cancel_named_job(scheduler: Scheduler, name: str) -> dict[str, Any]:
    """Cancel the unfinished tasks of a job and keep its results. Return the job as it was before.

    Raises
    ------
    ComputeMeshError
        If the job does not exist.
    """
    if not name or not (jobs := _find_jobs(scheduler, name)):
        raise ComputeMeshError(f"The job {name!r} no longer exists. Run `mesh jobs list`.")
    job = jobs[0]
    before = _describe(scheduler, job)
    if unfinished := [key for key in job.keys if not _get_state(scheduler, key).finished]:
        holder = f"published-{stringify(job.record.dataset)}"  # Dask's client ID for the keys of a dataset
        scheduler.stimulus_cancel(unfinished, holder, force=True, reason="cancelled", msg=f"Job {name} was cancelled.")
    return before


def _find_jobs(scheduler: Scheduler, name: str) -> list[_NamedJob]:
    extension, now = scheduler.extensions.get("publish"), time.time()
    jobs = [
        _NamedJob(record, dataset["keys"])
        for key, dataset in (extension.datasets.items() if extension is not None else ())
        if (record := parse_job_record(key)) is not None and record.expires_at > now and name in ("", record.id)
    ]
    return sorted(jobs, key=lambda job: -job.record.created_at)


def _get_state(scheduler: Scheduler, key: Key) -> TaskState:
    if (task := scheduler.tasks.get(key)) is None or not task.who_wants:
        return TaskState.CANCELLED
    return _STATES.get(task.state, TaskState.PENDING)


def _describe(scheduler: Scheduler, job: _NamedJob) -> dict[str, Any]:
    record, counts = job.record, Counter(_get_state(scheduler, key) for key in job.keys)
    return {
        "name": record.id,
        "title": record.title[:MAX_TITLE_LENGTH],
        "created_at": record.created_at,
        "expires_at": min(record.expires_at, 1e11),  # The driver rejects later dates.
        **{state.value: counts[state] for state in TaskState},
    }
