"""Jobs: groups of tasks that a user can list, retrieve and keep after the client exits."""

from __future__ import annotations

import getpass
import itertools
import os
import re
import sys
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from html import escape
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from dask.typing import Key
from dask.utils import key_split, parse_timedelta
from distributed import Client, Future

from computemesh import config
from computemesh.exceptions import (
    DriverError,
    InvalidRequirementError,
    JobNotFoundError,
    NotConnectedError,
    RequestRejectedError,
    WorkspaceError,
)
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.batch.results import format_counts
from computemesh.kernel.batch.sql_job import create_handle
from computemesh.kernel.client import dask_compat, job_files, job_store
from computemesh.kernel.client.connection import Mesh, get_mesh, get_open_mesh
from computemesh.kernel.client.futures import LIVE_DISPLAY_DURATION, MeshFuture
from computemesh.kernel.display.progress import format_elapsed, format_panel_link
from computemesh.kernel.display.renderers import show_live
from computemesh.kernel.display.reports import format_html_row, format_table
from computemesh.models.batch import JOB_ID, SDK_KIND, JobInfo
from computemesh.models.clusters import ClusterInfo, ClusterPhase
from computemesh.models.jobs import DetachedJobRecord
from computemesh.models.requirements import invalid_value_error
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.security.credentials import find_identity
from computemesh.security.dask_tls import ClusterSecurity
from computemesh.utils.errors import log_and_suppress

if TYPE_CHECKING:
    from rich.table import Table

JobStatus = Literal["running", "waiting", "failed", "finished", "released"]

MAX_LOCAL_JOBS = 500
MAX_LISTED_JOBS = 10_000
RESTORE_TIMEOUT = 600.0
"""Seconds to wait for a restarting scheduler, which may have to build its environment on another driver."""
RESTORE_POLL_INTERVAL = 0.25  # seconds
_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_ACTIVE_STATUSES = frozenset({"running", "waiting"})
_STATUS_BY_TASK_STATE: dict[str | None, JobStatus] = {
    "memory": "finished",
    "erred": "failed",
    "processing": "running",
    None: "released",
}
_COLUMNS = ("job", "description", "status", "tasks", "created", "expires")


class _LocalJob(NamedTuple):
    """A job of this process. It holds keys instead of futures, so that it does not retain the results."""

    id: str
    kind: str
    title: str
    keys: list[Key]
    created_at: float


class _OtherJob(NamedTuple):
    """A named job on another cluster of this user."""

    record: DetachedJobRecord
    cluster: ClusterInfo
    client: Callable[[], Client] | None
    """Connects to the cluster. None if it has another Python version, whose pickles this process cannot load."""


_local_jobs: OrderedDict[str, _LocalJob] = OrderedDict()
_job_numbers = itertools.count(1)


class Job:
    """A group of tasks, as returned by `job`, `jobs` and `keep`.

    Attributes
    ----------
    id : str
        The job's name, or its number in this process.
    kind : str
        ``"submit"``, ``"map"`` or the value passed to `keep`.
    title : str
        A description, by default the function's name.
    created_at : float
        Creation time, in seconds since the epoch.
    expires_at : float or None
        Expiration time of a named job, in seconds since the epoch. None if the job ends with this process.

    Examples
    --------
    >>> job = mesh.keep(mesh.map(abs, [-1, -2]), "nightly")  # doctest: +SKIP
    >>> job.result(), job.status  # doctest: +SKIP
    ([1, 2], 'finished')
    """

    def __init__(
        self,
        id: str,  # noqa: A002
        kind: str,
        title: str,
        keys: Sequence[Key],
        created_at: float,
        client: Client,
        expires_at: float | None = None,
    ) -> None:
        self.id = id
        self.kind = kind
        self.title = title
        self.created_at = created_at
        self.expires_at = expires_at
        self._keys = list(keys)
        self._client = client
        self._futures: list[Future[Any]] | None = None

    @property
    def futures(self) -> list[Future[Any]]:
        """The futures of the tasks, in submission order."""
        if self._futures is None:
            self._futures = [MeshFuture(key, self._client) for key in self._keys]
            # Creating a future does not subscribe the client to its key.
            dask_compat.send_to_scheduler(
                self._client, {"op": "client-desires-keys", "keys": list(self._keys), "client": self._client.id}
            )
        return self._futures

    @property
    def key(self) -> Key:
        """The Dask key of the first task."""
        return self._keys[0]

    @property
    def counts(self) -> Mapping[JobStatus, int]:
        """The number of tasks with each `status`."""
        states = dask_compat.call_scheduler(self._client, "get_task_status", keys=self._keys)
        return Counter(_STATUS_BY_TASK_STATE.get(states[key], "waiting") for key in self._keys)

    @property
    def status(self) -> JobStatus:
        """The first of ``running``, ``waiting``, ``failed``, ``finished`` and ``released`` that applies to any task."""
        return _summarize_status(self.counts)

    def result(self, timeout: float | None = None) -> Any:
        """Wait for all tasks and return their results, or raise the exception of the first failed task.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait in total. By default, there is no limit.

        Returns
        -------
        object or list
            The result of a single submitted task, or else a list of results.

        Raises
        ------
        JobNotFoundError
            If the results were released.
        TimeoutError
            If `timeout` expires. The tasks keep running.

        Examples
        --------
        >>> mesh.job("nightly").result(timeout=60)  # doctest: +SKIP
        [1, 2]
        """
        if released := self.counts.get("released"):
            raise JobNotFoundError(
                f"{released} of {len(self._keys)} results of job {self.id} were released, cancelled or lost. "
                "Submit the job again."
            )
        deadline = None if timeout is None else time.monotonic() + timeout
        results = [
            future.result(None if deadline is None else max(0.0, deadline - time.monotonic()))
            for future in self.futures
        ]
        if self.expires_at is not None and (notice := job_files.receive_outputs(self._client, self.id)):
            print(notice, file=sys.stderr)
        return results[0] if self.kind == "submit" and len(results) == 1 else results

    def download_files(self, directory: str | os.PathLike[str]) -> list[Path]:
        """Move the output files that the named jobs of this job's cluster could not deliver to a directory.

        A process that uses the same cluster receives these files in its project directory by itself.

        Parameters
        ----------
        directory : str or path
            Takes the place of the project directory. It is created if necessary.

        Returns
        -------
        list of Path
            The files that were written.

        Raises
        ------
        WorkspaceError
            If a file cannot be written.

        Examples
        --------
        >>> mesh.job("nightly").download_files("outputs")  # doctest: +SKIP
        [PosixPath('/home/ada/outputs/model.pkl')]
        """
        return job_files.download_outputs(self._client, Path(directory))

    def cancel(self) -> None:
        """Cancel all tasks, like `computemesh.cancel`, and stop keeping the job.

        Examples
        --------
        >>> mesh.job("nightly").cancel()  # doctest: +SKIP
        """
        futures = self.futures
        self._unpublish()
        self._client.cancel(futures, force=True)

    def forget(self) -> None:
        """Stop keeping the job. Its results are released when no future refers to them.

        Raises
        ------
        WorkspaceError
            If the cluster still holds output files. See `download_files`.

        Examples
        --------
        >>> mesh.job("nightly").forget()  # doctest: +SKIP
        """
        if self.expires_at is not None and (notice := job_files.receive_outputs(self._client, self.id)):
            raise WorkspaceError(f"Cannot forget job {self.id!r}. {notice}")
        self._unpublish()
        self._futures = None
        _local_jobs.pop(self.id, None)

    def _unpublish(self) -> None:
        if self.expires_at is not None:
            job_store.delete(
                self._client, [record for record in _list_own_records(self._client) if record.id == self.id]
            )
            self.expires_at = None

    def _describe(self, counts: Mapping[JobStatus, int]) -> str:
        text = f"Job {self.id}: {self.kind} {self.title}, {_format_counts(counts)}, {_format_age(self.created_at)}"
        return text if self.expires_at is None else f"{text}, expires {_format_time(self.expires_at)}"

    def __repr__(self) -> str:
        return f"<{self._describe(self.counts)}>"

    def _repr_html_(self) -> str:
        counts = self.counts
        total, done = sum(counts.values()), counts.get("finished", 0) + counts.get("failed", 0)
        bar = f"<progress max='{total}' value='{done}' style='width:16em'></progress> " if total > 1 else ""
        link = format_panel_link(key_split(self.key)) if _summarize_status(counts) in _ACTIVE_STATUSES else ""
        return f"<div role='status'>{bar}<small>{escape(self._describe(counts))}</small>{link}</div>"

    def _ipython_display_(self) -> None:
        show_live(self, lambda: self, lambda job: job.status in _ACTIVE_STATUSES, LIVE_DISPLAY_DURATION)


class JobList(tuple[Job | BatchJob, ...]):
    """A sequence of jobs that is displayed as a table."""

    __slots__ = ()

    def __repr__(self) -> str:
        if not self:
            return "No jobs."
        return format_table([_COLUMNS, *map(_format_row, self)])

    def _repr_html_(self) -> str:
        if not self:
            return "<p>No jobs.</p>"
        rows = "".join(format_html_row("td", _format_row(job)) for job in self)
        return f"<table><thead>{format_html_row('th', _COLUMNS)}</thead><tbody>{rows}</tbody></table>"

    def _ipython_display_(self) -> None:
        show_live(
            self,
            jobs,
            lambda latest: any(map(_is_active, latest)),
            LIVE_DISPLAY_DURATION,
            "jobs",
        )

    def __rich__(self) -> Table:
        from rich.table import Table

        table = Table(*_COLUMNS)
        for job in self:
            table.add_row(*_format_row(job))
        return table


def keep(
    futures: Future[Any] | Iterable[Future[Any]],
    name: str,
    *,
    ttl: float | str | None = None,
    kind: str = "map",
    title: str = "",
) -> Job:
    """Keep tasks and their results on the mesh after this process exits.

    Any process of the same user can retrieve them with `job`. On a mesh, this function returns after the driver has
    stored the tasks, and they continue after a restart of the scheduler or the driver.

    Parameters
    ----------
    futures : Future or iterable of Future
        The tasks to keep.
    name : str
        Up to 64 letters, digits, dots, underscores and hyphens, but not a number. This replaces any job of yours with
        the same name.
    ttl : float or str, optional
        How long to keep the job, in seconds or with a unit. The default is ``notebook.job-ttl``.
    kind : str, default "map"
        The label shown by `jobs`. With ``"submit"`` and one future, `Job.result` returns a value instead of a list.
    title : str, optional
        The description shown by `jobs`. The default is the name of the first task.

    Returns
    -------
    Job

    Raises
    ------
    InvalidRequirementError
        If `name` or `ttl` is invalid, or `futures` is empty.
    RequestRejectedError
        If the driver is unavailable, or your jobs would exceed ``clusters.storage-limit``. An existing job with this
        name is not replaced.

    Examples
    --------
    >>> job = mesh.keep(mesh.map(abs, [-1, -2]), "nightly", ttl="12 hours")  # doctest: +SKIP
    """
    futures = list(futures) if isinstance(futures, Iterable) else [futures]
    validate_job_name(name)
    if not futures:
        raise InvalidRequirementError(f"Cannot keep job={name!r}, because it has no tasks. Pass at least one future.")
    client, keys, now = futures[0].client, [future.key for future in futures], time.time()
    title = title or str(keys[0]).partition("-")[0]
    record = DetachedJobRecord(name, _get_user(), kind, title, len(keys), now, now + parse_ttl(ttl))
    replaced = [existing for existing in _list_own_records(client) if existing.id == name]
    job_store.publish(client, record, keys)
    job_store.delete(client, replaced)
    if (mesh := get_mesh()).cluster is not None and getattr(client.security, "cluster", "") == mesh.cluster.id:
        for other in _find_other_jobs(mesh):
            if other.record.id == name and other.client is not None:
                job_store.delete(other.client(), [other.record])
    job = Job(name, kind, title, keys, now, client, record.expires_at)
    job._futures = futures
    return job


def jobs() -> JobList:
    """List your batch jobs, your named jobs, and the jobs of this process whose results have not been released.

    Returns
    -------
    JobList
        A sequence of `Job` and `BatchJob`, newest first, that is displayed as a table.

    Examples
    --------
    >>> [(job.id, job.status) for job in mesh.jobs()]  # doctest: +SKIP
    [('nightly', 'finished')]
    """
    connection = get_open_mesh()
    available: list[Job | BatchJob] = []
    needs_cluster = True
    if (queue := _open_queue(connection)) is not None:
        try:
            listed = queue.list_jobs(count=MAX_LISTED_JOBS)
            available += [create_handle(queue, info) for info in listed if info.kind != SDK_KIND]
            needs_cluster = any(info.kind == SDK_KIND for info in listed)
        except DriverError as error:  # A cluster keeps running while the driver restarts.
            print(f"Batch jobs are not listed. {error}", file=sys.stderr)
    if needs_cluster or connection is not None or _local_jobs:
        mesh = get_mesh()
        client = mesh.client
        local = [Job(*record, client) for record in list(_local_jobs.values())]
        available += [job for job in local if job.status != "released"]
        available += [_load_job(client, record) for record in _prune_records(client)]
        available += [_load_job(other.client(), other.record) for other in _find_other_jobs(mesh) if other.client]
    return JobList(sorted(available, key=lambda job: job.created_at, reverse=True))


def job(id: str | int) -> Job | BatchJob:  # noqa: A002
    """Retrieve one of your jobs. A batch job needs no cluster.

    If a scheduler is restarting, this function waits until it has restored its jobs.

    Parameters
    ----------
    id : str or int
        A name passed to `keep`, `submit` or `map` in any process, the number of a job in this process, or the name or
        ID of a batch job. If several jobs have the name, the newest is returned.

    Returns
    -------
    Job or BatchJob

    Raises
    ------
    JobNotFoundError
        If the job does not exist or has expired, or if its cluster has another Python version.

    Examples
    --------
    >>> future = mesh.submit(pow, 2, 10, job="power")  # doctest: +SKIP
    >>> mesh.job("power").result()  # doctest: +SKIP
    1024
    """
    name, connection = str(id), get_open_mesh()
    if not name or name.isdigit() or (queue := _open_queue(connection)) is None:
        return _find_cluster_job(id)
    try:
        info = _find_newest(queue, name)
    except DriverError as error:
        is_missing = isinstance(error, RequestRejectedError) and error.status < HTTPStatus.TOO_EARLY
        # The driver also knows the SDK jobs, so a misspelled name need not start a cluster.
        is_unknown = isinstance(error, RequestRejectedError) and error.status == 404 and connection is None
        if is_unknown or JOB_ID.fullmatch(name):
            raise (JobNotFoundError(str(error)) if is_missing else error) from None
        try:
            return _find_cluster_job(id)
        except JobNotFoundError as unknown:
            if not is_missing:
                raise error from None
            raise JobNotFoundError(f"{error} {unknown}") from None  # The driver knows why a job has ended.
    if info.kind == SDK_KIND:
        return _find_cluster_job(id)
    found = create_handle(queue, info)
    if not JOB_ID.fullmatch(name) and connection is not None:  # The driver omits the jobs of a busy scheduler.
        with log_and_suppress(JobNotFoundError):
            candidates: tuple[Job | BatchJob, ...] = (found, _find_cluster_job(id))
            return max(candidates, key=lambda item: item.created_at)
    return found


def _open_queue(mesh: Mesh | None) -> JobClient | None:
    """Return the client for the driver of `mesh`, or for the saved credentials. None if there is no driver."""
    try:
        identity = find_identity() if mesh is None else mesh.identity
    except NotConnectedError:
        return None
    return None if identity is None else JobClient(DriverClient(identity))


def _find_newest(queue: JobClient, name: str) -> JobInfo:
    deadline = time.monotonic() + RESTORE_TIMEOUT
    while True:
        try:
            return queue.get(name)
        except RequestRejectedError as error:
            if error.status == 409:  # The driver does not choose between a batch job and an SDK job.
                for info in queue.list_jobs(count=MAX_LISTED_JOBS):
                    if info.name == name:
                        return info
            if error.status != HTTPStatus.TOO_EARLY or time.monotonic() > deadline:
                raise
        time.sleep(RESTORE_POLL_INTERVAL)


def _find_cluster_job(id: str | int) -> Job:  # noqa: A002
    mesh = get_mesh()
    client = mesh.client
    records = _prune_records(client)
    for record in records:
        if record.id == str(id):
            return _load_job(client, record)
    if (local := _local_jobs.get(str(id))) is not None:
        return Job(*local, client)
    others = _find_other_jobs(mesh)
    for other in others:
        if other.record.id == str(id):
            if other.client is None:
                raise JobNotFoundError(
                    f"Job {id!r} is on cluster {other.cluster.id}, which runs Python {other.cluster.python}. "
                    "Retrieve it from a process with that Python version."
                )
            return _load_job(other.client(), other.record)
    records += [other.record for other in others]
    names = ", ".join([*(record.id for record in records), *_local_jobs]) or "none"
    raise JobNotFoundError(f"User {_get_user()} has no job {id!r}. Known jobs: {names}.")


def next_job_number() -> int:
    """Return a number that is unique among the jobs and ``%%mesh`` cells of this process."""
    return next(_job_numbers)


def register_job(kind: str, title: str, futures: Sequence[Future[Any]]) -> None:
    """Add an unnamed job to `jobs`."""
    job_id = str(next_job_number())
    _local_jobs[job_id] = _LocalJob(job_id, kind, title, [future.key for future in futures], time.time())
    while len(_local_jobs) > MAX_LOCAL_JOBS:
        _local_jobs.popitem(last=False)


def validate_job_name(name: object) -> None:
    """Raise `InvalidRequirementError` if `name` is not a valid job name."""
    if not isinstance(name, str) or not _NAME_PATTERN.fullmatch(name) or name.isdigit():
        raise invalid_value_error(
            "job",
            name,
            "a non-numeric name of up to 64 letters, digits, dots, underscores and hyphens, such as 'fit-1'",
        )


def parse_ttl(ttl: float | str | None) -> float:
    """Return a job's time to live in seconds, or raise `InvalidRequirementError`."""
    if ttl is None:
        return config.get_seconds("notebook.job-ttl")
    try:
        seconds = float(parse_timedelta(ttl))
    except (TypeError, ValueError, KeyError):
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise invalid_value_error("ttl", ttl, "a positive duration, such as '12 hours'")
    return seconds


def _get_user() -> str:
    identity = get_mesh().identity
    return identity.name if identity is not None else getpass.getuser()


def _list_own_records(client: Client) -> list[DetachedJobRecord]:
    records = job_store.list_records(client)
    if isinstance(client.security, ClusterSecurity):
        return records  # The cluster has one user, whose name a task does not know.
    return [record for record in records if record.user == _get_user()]


def _find_other_jobs(mesh: Mesh) -> list[_OtherJob]:
    """Return the named jobs on the user's other clusters, which have another name or environment."""
    if (own := mesh.cluster) is None:
        return []
    found, clusters = [], list[ClusterInfo]()
    with log_and_suppress(DriverError):
        clusters = own.session.driver.clusters()
    for info in clusters:
        if info.user != own.identity.name or info.id == own.id or info.phase is not ClusterPhase.RUNNING:
            continue
        with log_and_suppress(DriverError, OSError):  # The cluster may have stopped in the meantime.
            security, _ = own.session.fetch_credentials(info.id)
            client = partial(own.get_other_client, security) if info.python == own.session.info.python else None
            valid, _ = job_store.split_expired(job_store.list_cluster_records(mesh.client, security), time.time())
            found += [_OtherJob(record, info, client) for record in valid]
    return found


def _prune_records(client: Client) -> list[DetachedJobRecord]:
    """Delete this user's expired jobs and return the others."""
    valid, expired = job_store.split_expired(_list_own_records(client), time.time())
    job_store.delete(client, expired)
    return valid


def _load_job(client: Client, record: DetachedJobRecord) -> Job:
    keys = job_store.get_keys(client, record)
    return Job(record.id, record.kind, record.title, keys, record.created_at, client, record.expires_at)


def _summarize_status(counts: Mapping[JobStatus, int]) -> JobStatus:
    precedence: list[JobStatus] = ["running", "waiting", "failed", "finished"]
    return next((status for status in precedence if counts.get(status)), "released")


def _is_active(job: Job | BatchJob) -> bool:
    return not job.info.state.finished if isinstance(job, BatchJob) else job.status in _ACTIVE_STATUSES


def _format_row(job: Job | BatchJob) -> tuple[str, ...]:
    if isinstance(job, BatchJob):  # The listing has provided the state, which saves one request per row.
        info, label = job.info, f"{job.id} ({job.name})" if job.name else job.id
        expires, age = "-" if info.expires_at is None else _format_time(info.expires_at), _format_age(job.created_at)
        return label, f"{job.kind} {job.title}", info.state.value, format_counts(info.counts), age, expires
    counts, age = job.counts, _format_age(job.created_at)
    expires = "-" if job.expires_at is None else _format_time(job.expires_at)
    return job.id, f"{job.kind} {job.title}", _summarize_status(counts), _format_counts(counts), age, expires


def _format_counts(counts: Mapping[JobStatus, int]) -> str:
    order: list[JobStatus] = ["finished", "running", "waiting", "failed", "released"]
    return ", ".join(f"{counts[status]} {status}" for status in order if counts.get(status)) or "no tasks"


def _format_age(timestamp: float) -> str:
    return f"{format_elapsed(max(0.0, time.time() - timestamp))} ago"


def _format_time(timestamp: float) -> str:
    return time.strftime("%d %b %H:%M", time.localtime(timestamp))
