"""The dashboard's endpoints for batch jobs. The dashboard and its proxies send only POST requests."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from msgspec import Struct

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.jobs import TaskIndex
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty
from computemesh.driver.jobs import previews
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import JobInfo, TaskState


class JobPageRequest(Struct):
    """A job's ID, the index of the first task to list, and the state of the tasks."""

    name: NonEmpty
    index: TaskIndex = 0
    state: TaskState | None = None


class JobTaskRequest(Struct):
    """A job's ID and a task's index."""

    name: NonEmpty
    index: TaskIndex


class JobActionRequest(Struct):
    """A job's ID."""

    job: NonEmpty


@dataclass(frozen=True, slots=True)
class JobDetails:
    """A job, and a page of its tasks if it belongs to the caller."""

    job: JobInfo
    page: previews.TaskPage | None


@dataclass(frozen=True, slots=True)
class JobTaskDetails:
    """A task and the end of its log."""

    task: previews.TaskPreview
    log: str


class JobDetailsHandler(ApiHandler):
    """``/v1/details/job``."""

    jobs: JobService

    @operation()
    async def post(self, *, body: JobPageRequest) -> JobDetails:
        """Return a job with a page of shortened tasks."""
        info = await self.jobs.get(self.peer, body.name, manage=True)
        if info.user != self.peer.name:
            return JobDetails(info, None)
        async with self.caller_lock:
            page = await self.jobs.read(partial(previews.read_page, job=info.id, start=body.index, state=body.state))
        return JobDetails(info, page)


class JobTaskDetailsHandler(ApiHandler):
    """``/v1/details/job-task``."""

    jobs: JobService

    @operation()
    async def post(self, *, body: JobTaskRequest) -> JobTaskDetails:
        """Return a task of one of the caller's jobs."""
        job, index = (await self.jobs.get(self.peer, body.name)).id, body.index
        async with self.caller_lock:
            query = partial(previews.read_tasks, job=job, indexes=[index], length=previews.MAX_TEXT_LENGTH)
            if not (tasks := await self.jobs.read(query)):
                raise RequestRejectedError(f"{job} has no task {index}. Use a lower index.", 404)
            return JobTaskDetails(tasks[0], await self.jobs.read(partial(previews.read_log_tail, job=job, index=index)))


class JobActionHandler(ApiHandler):
    """``/v1/cancel-job`` and ``/v1/retry-job``."""

    jobs: JobService

    @operation()
    async def post(self, action: str, *, body: JobActionRequest) -> dict[str, str]:
        """Cancel the unfinished tasks of the batch job ``job``, or requeue its failed and cancelled tasks."""
        cancel = action == "cancel-job"
        info = await self.jobs.get(self.peer, body.job, manage=cancel)
        await (self.jobs.cancel(info) if cancel else self.jobs.retry(info))
        return {"job": info.id}
