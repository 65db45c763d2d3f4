"""Endpoints for batch jobs. In a path, ``job`` is an ID or the name of one of the caller's jobs."""

from __future__ import annotations

from functools import partial
from typing import Annotated, ClassVar

from msgspec import Meta

from computemesh.driver.api.base import USER_ROLES, ApiHandler
from computemesh.driver.api.job_directory import JobDirectory
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.api.transfers import FileHandler, LargeBodyHandler, send_file
from computemesh.driver.api.validation import NonNegative
from computemesh.driver.jobs import queries
from computemesh.driver.jobs.model import ActiveJob
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import (
    MAX_REQUEST_SIZE,
    CancelSummary,
    JobInfo,
    JobRequest,
    JobSpec,
    LogEntry,
    Submission,
    TaskInfo,
    TaskState,
)
from computemesh.protocol.batch import NO_LEASE_STATUS
from computemesh.security.certificates import Role
from computemesh.utils.formatting import format_size

PageSize = Annotated[int, Meta(ge=1, le=10_000)]
TaskIndex = Annotated[int, Meta(ge=0, lt=2**31)]
MAX_WAIT_MILLISECONDS = 60_000


class JobsHandler(LargeBodyHandler):
    """``/v1/jobs``."""

    jobs: JobService
    directory: JobDirectory

    def prepare(self) -> None:
        """Authenticate the caller, and charge for the body before it arrives."""
        self._chunks: list[bytes] = []
        super().prepare()
        if self.request.method == "POST":
            if (size := self.get_content_length()) > MAX_REQUEST_SIZE:
                raise RequestRejectedError(f"The job exceeds {format_size(MAX_REQUEST_SIZE)}. Split it.", 413)
            self.reserve_memory(size)
            self.allow_body(size)

    def data_received(self, chunk: bytes) -> None:
        """Collect the body."""
        if self.request.method == "POST":
            self._chunks.append(chunk)

    @operation()
    async def get(self, *, count: PageSize = 200, all_users: bool = False) -> list[JobInfo]:
        """List the caller's batch jobs and named SDK jobs, newest first. An administrator can list those of all users.

        If a scheduler does not respond, the list starts with an entry that has its cluster's ID and an ``error``.
        """
        if all_users and self.peer.role is not Role.ADMIN:
            raise RequestRejectedError("Only an administrator can list the jobs of all users.", 403)
        async with self.caller_lock:
            return await self.directory.list_jobs(None if all_users else self.peer.name, count)

    @operation(body=JobRequest)
    async def post(self) -> Submission:
        """Submit a job. If the response lists missing files, upload them and repeat the request."""
        body, self._chunks = b"".join(self._chunks), []
        return await self.jobs.submit(self.peer.name, body)


class JobHandler(ApiHandler):
    """``/v1/jobs/JOB``."""

    jobs: JobService
    directory: JobDirectory

    @operation()
    async def get(self, job: str, *, wait: Annotated[int, Meta(ge=0, le=MAX_WAIT_MILLISECONDS)] = 0) -> JobInfo:
        """Return a job. Wait up to ``wait`` milliseconds for it to finish."""
        found = await self.directory.find(self.peer, job, manage=True)
        if not wait or found.info.state.finished:
            return found.info
        return await self.directory.wait(self.peer, found, wait / 1000)

    @operation()
    async def delete(self, job: str) -> dict[str, str]:
        """Delete a finished job with its results and logs."""
        await self.jobs.remove(info := await self.directory.find_batch_job(self.peer, job, manage=True, change=True))
        return {"removed": info.id}


class CancelJobHandler(ApiHandler):
    """``/v1/jobs/JOB/cancel``."""

    directory: JobDirectory

    @operation()
    async def post(self, job: str) -> CancelSummary:
        """Cancel the pending tasks and kill the running ones."""
        return await self.directory.cancel(await self.directory.find(self.peer, job, manage=True, change=True))


class RetryJobHandler(ApiHandler):
    """``/v1/jobs/JOB/retry``."""

    jobs: JobService
    directory: JobDirectory

    @operation()
    async def post(self, job: str) -> dict[str, int]:
        """Requeue the failed and the cancelled tasks."""
        return {"retried": await self.jobs.retry(await self.directory.find_batch_job(self.peer, job, change=True))}


class JobTasksHandler(ApiHandler):
    """``/v1/jobs/JOB/tasks``."""

    jobs: JobService
    directory: JobDirectory

    @operation()
    async def get(
        self, job: str, *, start: TaskIndex = 0, count: PageSize = 5000, state: TaskState | None = None
    ) -> list[TaskInfo]:
        """List tasks with their results, from the index ``start``. Only an empty page marks the end."""
        info = await self.directory.find_batch_job(self.peer, job)
        async with self.caller_lock:
            return await self.jobs.read(partial(queries.list_tasks, job=info.id, start=start, count=count, state=state))


class JobLogsHandler(ApiHandler):
    """``/v1/jobs/JOB/logs``."""

    jobs: JobService
    directory: JobDirectory

    @operation()
    async def get(
        self, job: str, *, after: NonNegative = 0, count: PageSize = 5000, task: TaskIndex | None = None
    ) -> list[LogEntry]:
        """List the log entries after the sequence number ``after``. Only an empty page marks the end."""
        info = await self.directory.find_batch_job(self.peer, job)
        async with self.caller_lock:
            return await self.jobs.read(partial(queries.list_logs, job=info.id, after=after, count=count, task=task))


class JobSpecHandler(ApiHandler):
    """``/v1/jobs/JOB/spec``."""

    allowed_roles: ClassVar[frozenset[Role] | None] = USER_ROLES | {Role.NODE}
    jobs: JobService
    directory: JobDirectory

    @operation()
    async def get(self, job: str) -> JobSpec:
        """Return the settings of a job to its user, or to a node that runs one of its tasks."""
        if self.peer.role is Role.NODE:
            return _get_leased_job(self, job).spec
        return await self.jobs.get_spec(await self.directory.find_batch_job(self.peer, job))


class JobFileHandler(FileHandler):
    """``/v1/jobs/JOB/files/SHA256``."""

    SUPPORTED_METHODS = ("GET", "PUT")
    allowed_roles: ClassVar[frozenset[Role] | None] = USER_ROLES | {Role.NODE}
    jobs: JobService
    directory: JobDirectory

    def get_uploader(self) -> str:
        """Return the job's user."""
        return _get_leased_job(self, self.path_args[0]).user

    @operation(produces=(BINARY,))
    async def get(self, job: str, sha256: str) -> None:
        """Send an input or output file to the job's user, or to a node that runs one of its tasks."""
        found = (
            _get_leased_job(self, job)
            if self.peer.role is Role.NODE
            else await self.directory.find_batch_job(self.peer, job)
        )
        if not await self.jobs.read(partial(queries.has_file, job=found.id, sha256=sha256)):
            raise RequestRejectedError(f"{found.id} has no file with the digest {sha256:.64}.", 404)
        await send_file(self, self.store, found.user, sha256)

    @operation(consumes=BINARY, status=201)
    async def put(self, job: str, sha256: str) -> dict[str, str]:
        """Store an output file from a node that runs one of the job's tasks."""
        await self.commit()
        return {"sha256": sha256}


def _get_leased_job(handler: JobSpecHandler | JobFileHandler, job_id: str) -> ActiveJob:
    name = handler.peer.name
    for _, job in handler.jobs.dispatcher.list_leases(name) if handler.peer.role is Role.NODE else ():
        if job.id == job_id:
            return job
    raise RequestRejectedError(f"{name} runs no task of {job_id:.100}.", NO_LEASE_STATUS)
