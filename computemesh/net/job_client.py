"""Synchronous client of the driver's endpoints for batch jobs and credits."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar
from urllib.parse import quote

import msgspec

from computemesh.exceptions import DriverError, DriverUnreachableError, InvalidJobError, OutcomeUnknownError
from computemesh.models.batch import (
    MAX_REQUEST_SIZE,
    CancelSummary,
    JobFile,
    JobInfo,
    JobRequest,
    JobSpec,
    LogEntry,
    MissingFiles,
    Submission,
    TaskInfo,
    TaskState,
    validate_request,
)
from computemesh.models.credits import CreditAccount, CreditSettings, CreditSummary, Transfer
from computemesh.net.api_client import DriverClient
from computemesh.net.transfer import download_file, upload_file
from computemesh.protocol.codec import from_builtins
from computemesh.utils.formatting import format_size

T = TypeVar("T")

SUBMIT_TIMEOUT = 120.0
"""Seconds to wait for the driver to store a job."""
RETRY_PERIOD, RETRY_DELAY = 30.0, 1.0
"""Seconds for which, and between which, an interrupted submission or grant is repeated."""


class JobClient:
    """Submits and reads batch jobs. A `job` is an ID, or the name of one of the caller's jobs.

    All methods raise `DriverError` on failure.

    Examples
    --------
    >>> jobs = JobClient(DriverClient(identity, timeout=30))  # doctest: +SKIP
    >>> request = JobRequest(JobSpec(ExecutorKind.SHELL, "echo 1"), [TaskSpec(msgspec.Raw(b"{}"))])  # doctest: +SKIP
    >>> job = jobs.submit(request)  # doctest: +SKIP
    >>> jobs.get(job.id, wait=5).state, [task.result_json for task in jobs.iterate_tasks(job.id)]  # doctest: +SKIP
    (<TaskState.SUCCEEDED: 'succeeded'>, ['1'])
    """

    def __init__(self, driver: DriverClient) -> None:
        self.driver = driver

    def submit(self, request: JobRequest, upload: Callable[[MissingFiles], None] = lambda missing: None) -> JobInfo:
        """Submit a job. It is stored durably when this returns.

        Parameters
        ----------
        request
            Without an idempotency key, it gets a random one. A lost response then cannot create a second job.
        upload
            Uploads the files and wheels that the driver lacks. It is called only if the driver would accept the job.

        Raises
        ------
        InvalidJobError
            If the request is invalid.
        """
        validate_request(request)
        key = request.idempotency_key or secrets.token_hex(16)
        body = msgspec.json.encode(msgspec.structs.replace(request, idempotency_key=key))
        if len(body) > MAX_REQUEST_SIZE:
            sizes = f"{format_size(len(body))}, but the limit is {format_size(MAX_REQUEST_SIZE)}"
            raise InvalidJobError(f"The payloads have {sizes}. Split the job, or pass large data as input files.")
        if (submission := self._post_job(body, key)).job is None:
            upload(submission.missing)
            submission = self._post_job(body, key)
        if submission.job is None:
            raise DriverError("The driver lacks files of the job after their upload. Submit it again.")
        return submission.job

    def _post_job(self, body: bytes, key: str) -> Submission:
        advice = f"The job may have been stored. Submit it again with --idempotency-key {key}."
        return self._post_once("/v1/jobs", body, Submission, advice)

    def _post_once(self, path: str, body: bytes, response_type: type[T], advice: str) -> T:
        """Send a request that has an idempotency key. If it is interrupted, also wait for a driver to restart."""
        deadline = None
        while True:
            try:
                return from_builtins(self.driver.post(path, body, SUBMIT_TIMEOUT, idempotent=True), response_type)
            except DriverUnreachableError as error:
                if deadline is None and not isinstance(error, OutcomeUnknownError):
                    raise
                deadline = deadline or time.monotonic() + RETRY_PERIOD
                if time.monotonic() >= deadline:
                    raise OutcomeUnknownError(f"{error.__cause__ or error} {advice}") from None
            time.sleep(RETRY_DELAY)

    def upload_input(self, file: JobFile, source: Path, progress: Callable[[int], None] = lambda size: None) -> None:
        """Upload the content of an input file. `progress` receives the size of each part in bytes."""
        with source.open("rb") as body:
            upload_file(self.driver.identity, f"/v1/job-files/{file.sha256}", body, file.size, progress)

    def download_output(
        self, job: str, file: JobFile, destination: Path, progress: Callable[[int], None] = lambda size: None
    ) -> None:
        """Download an output file, and verify its digest."""
        download_file(self.driver.identity, f"{_locate(job)}/files/{file.sha256}", file.sha256, destination, progress)

    def list_jobs(self, all_users: bool = False, count: int = 200) -> list[JobInfo]:
        """Return the caller's jobs, newest first. Only an administrator can list those of all users."""
        return self._get(f"/v1/jobs?count={count}&all_users={str(all_users).lower()}", list[JobInfo])

    def get(self, job: str, wait: float = 0.0) -> JobInfo:
        """Return a job. Wait up to `wait` seconds for it to finish, which must be less than the client's timeout."""
        return self._get(f"{_locate(job)}?wait={round(wait * 1000)}", JobInfo)

    def get_spec(self, job: str) -> JobSpec:
        """Return the settings of a job."""
        return self._get(f"{_locate(job)}/spec", JobSpec)

    def iterate_tasks(self, job: str, state: TaskState | None = None, start: int = 0) -> Iterator[TaskInfo]:
        """Yield the tasks of a job in order from the index `start`, optionally only those in one state."""
        selection = "" if state is None else f"&state={state}"
        while page := self._get(f"{_locate(job)}/tasks?start={start}{selection}", list[TaskInfo]):
            yield from page
            start = page[-1].index + 1

    def get_task(self, job: str, index: int) -> TaskInfo:
        """Return one task. Raise `InvalidJobError` if there is none with this index."""
        for task in self._get(f"{_locate(job)}/tasks?start={index}&count=1", list[TaskInfo]):
            return task
        raise InvalidJobError(f"{job} has no task {index}. Run `mesh jobs status {job}`.")

    def iterate_logs(self, job: str, task: int | None = None, after: int = 0) -> Iterator[LogEntry]:
        """Yield the stored log entries of a job or of one task, after the sequence number `after`."""
        selection = "" if task is None else f"&task={task}"
        while page := self._get(f"{_locate(job)}/logs?after={after}{selection}", list[LogEntry]):
            yield from page
            after = page[-1].sequence

    def cancel(self, job: str) -> CancelSummary:
        """Cancel the pending tasks of a job, and kill its running ones. Finished tasks keep their results."""
        return from_builtins(self.driver.post(f"{_locate(job)}/cancel"), CancelSummary)

    def retry(self, job: str) -> int:
        """Requeue the failed and cancelled tasks of a job, and return their number."""
        return int(self.driver.post(f"{_locate(job)}/retry")["retried"])

    def remove(self, job: str) -> None:
        """Delete a finished job with its results, logs and files."""
        self.driver.delete(_locate(job))

    def get_credits(self) -> CreditSummary:
        """Return the prices and the caller's account, or all accounts for an administrator."""
        return self._get("/v1/credits", CreditSummary)

    def list_transfers(self, user: str = "", count: int = 100, before: int = 0) -> list[Transfer]:
        """Return ledger entries, newest first. An administrator gets those of all users, unless `user` is given."""
        return self._get(
            f"/v1/credits/history?count={count}&before={before}&user={quote(user, safe='')}", list[Transfer]
        )

    def grant_credits(self, user: str, amount: int, note: str = "", idempotency_key: str = "") -> CreditAccount:
        """Add credits to a user's balance, or withdraw them. Requires an administrator.

        Without an idempotency key, the request gets a random one. A lost response then cannot cause a second grant.
        """
        key = idempotency_key or secrets.token_hex(16)
        body = msgspec.json.encode({"user": user, "amount": amount, "note": note, "idempotency_key": key})
        advice = f"The credits may have been granted. Repeat the command with --idempotency-key {key}."
        return self._post_once("/v1/credits/grants", body, CreditAccount, advice)

    def configure_credits(self, enabled: bool, price: int | None = None, payout: int | None = None) -> CreditSettings:
        """Enable or disable credits. None keeps a price. Requires an administrator."""
        body = {"enabled": enabled, "price": price, "payout": payout}
        return from_builtins(self.driver.post("/v1/credits/settings", body, idempotent=True), CreditSettings)

    def _get(self, path: str, response_type: type[T]) -> T:
        return from_builtins(self.driver.get(path), response_type)


def _locate(job: str) -> str:
    if not job:
        raise InvalidJobError("The job's name is empty. Run `mesh jobs list`.")
    return f"/v1/jobs/{quote(job, safe='', errors='replace')}"
