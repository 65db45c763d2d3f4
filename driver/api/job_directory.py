"""One list and one namespace for batch jobs and for the named jobs of the SDK, which live on the users' schedulers."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from http import HTTPStatus

from computemesh.driver.clusters.cluster import Cluster
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.clusters.storage import ClusterStorage
from computemesh.driver.dashboard.queries import Query
from computemesh.driver.dashboard.responses import MAX_POLLED_SIZE, NamedJob, NamedJobs
from computemesh.driver.dashboard.workload import take_evenly
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import JOB_ID, SDK_KIND, CancelSummary, JobInfo, TaskCounts, TaskState
from computemesh.security.certificates import Peer

SCHEDULER_TIMEOUT = 3.0
POLL_INTERVAL = 0.5
_RESTORING = "Its scheduler is restarting. Try again in a few seconds."


@dataclass(frozen=True, slots=True)
class FoundJob:
    """A job, and its cluster if it is an SDK job."""

    info: JobInfo
    cluster: Cluster | None = None


class JobDirectory:
    """Finds jobs of both kinds. Invalid requests raise `RequestRejectedError`."""

    def __init__(self, jobs: JobService, clusters: ClusterService, storage: ClusterStorage) -> None:
        self._jobs, self._clusters, self._storage = jobs, clusters, storage

    async def list_jobs(self, user: str | None, count: int) -> list[JobInfo]:
        """Return up to `count` jobs of one user or of all, newest first. Unfinished jobs take precedence.

        Each cluster whose jobs are missing adds an entry with the cluster's ID, no tasks, and the reason as its error.
        """
        batch, responses = await asyncio.gather(self._jobs.list_jobs(user, count), self._query(user))
        groups, notices = [], []
        for cluster, response in responses:
            if isinstance(response, str):
                notices.append(_build_notice(cluster, response))
                continue
            groups.append(sorted((_describe(cluster, job) for job in response.jobs), key=_rank))
            if response.omitted and count > len(response.jobs):
                notices.append(_build_notice(cluster, f"Use mesh.jobs() in Python for {response.omitted} older ones."))
        # In turns, so that a scheduler cannot displace other jobs with false dates.
        jobs = take_evenly([sorted(batch, key=_rank), *groups], len(batch) + sum(map(len, groups)))
        jobs = sorted(jobs, key=lambda job: job.state.finished)[:count]
        return notices + sorted(jobs, key=lambda job: -job.created_at)

    async def find(self, peer: Peer, reference: str, manage: bool = False, change: bool = False) -> FoundJob:
        """Return the only job of `peer` with this ID or name. See `JobService.get` for `manage`.

        With `change`, a name is also rejected if an unresponsive scheduler could have a job with that name.
        The status is 425 if the job may be on a scheduler that is restarting.
        """
        matches, missing = [], None
        try:
            matches.append(FoundJob(await self._jobs.get(peer, reference, manage)))
        except RequestRejectedError as error:
            if error.status != 404:
                raise
            missing = error
        if matches and JOB_ID.fullmatch(reference):
            return matches[0]
        problem, status = "", HTTPStatus.CONFLICT
        for cluster, response in await self._query(peer.name, reference):
            if isinstance(response, str):
                problem = f"Cannot check whether cluster {cluster.id} has a job {reference!r:.100}. {response}"
                status = HTTPStatus.TOO_EARLY if response == _RESTORING else status
            elif job := next((job for job in response.jobs if job.name == reference), None):
                matches.append(FoundJob(_describe(cluster, job), cluster))
        hint = "" if missing else f" For the batch job, use its ID {matches[0].info.id}."
        if len(matches) > 1:
            raise RequestRejectedError(
                f"You have {len(matches)} jobs named {reference!r}.{hint} "
                f"For an SDK job, use mesh.job({reference!r}) in Python.",
                409,
            )
        if problem and (change or not matches):
            raise RequestRejectedError(problem + hint, status.value)
        if missing and not matches:
            if reason := await self._storage.explain_end(peer.name, reference):
                raise RequestRejectedError(reason, 404)
            raise missing
        return matches[0]

    async def find_batch_job(self, peer: Peer, reference: str, manage: bool = False, change: bool = False) -> JobInfo:
        """Like `find`, but reject an SDK job."""
        found = await self.find(peer, reference, manage, change)
        if found.cluster is not None:
            raise RequestRejectedError(
                f"{reference} is an SDK job, but this needs a batch job. Use mesh.job({reference!r}) in Python.",
                409,
            )
        return found.info

    async def wait(self, peer: Peer, job: FoundJob, timeout: float) -> JobInfo:
        """Return a job when it has finished, or after `timeout` seconds."""
        if job.cluster is None:
            await self._jobs.dispatcher.wait_for_end(job.info.id, timeout)
            return await self._jobs.get(peer, job.info.id, manage=True)
        deadline = time.monotonic() + timeout
        while not job.info.state.finished and (remaining := deadline - time.monotonic()) > 0:
            await asyncio.sleep(min(POLL_INTERVAL, remaining))
            try:
                job = await self.find(peer, job.info.id)
            except RequestRejectedError as error:
                if error.status != HTTPStatus.TOO_EARLY:
                    raise
        return job.info

    async def cancel(self, job: FoundJob) -> CancelSummary:
        """Cancel the unfinished tasks of a job. Its results are kept."""
        if job.cluster is None:
            return await self._jobs.cancel(job.info)
        before = await Query("cancel-named-job", NamedJob, job.info.id).send(job.cluster)
        counts = _describe(job.cluster, before).counts
        return CancelSummary(counts.pending, counts.running, counts.finished)

    async def _query(self, user: str | None, name: str = "") -> list[tuple[Cluster, NamedJobs | str]]:
        """Return the response of each cluster that can have jobs, or the reason why it has none."""

        async def ask(cluster: Cluster) -> tuple[Cluster, NamedJobs | str]:
            try:
                response = await Query("named-jobs", NamedJobs, name).send(cluster, SCHEDULER_TIMEOUT, MAX_POLLED_SIZE)
            except RequestRejectedError as error:
                if error.status != 503 or not self._storage.has_entries(cluster.id):
                    return cluster, f"{error!s:.300}"
                return cluster, f"{cluster.describe().error:.300}" if cluster.failed else _RESTORING
            return cluster, _RESTORING if response.restoring and self._storage.has_entries(cluster.id) else response

        clusters = (item for item in self._clusters.list(user) if item.running or self._storage.has_entries(item.id))
        return await asyncio.gather(*map(ask, clusters))


def _rank(job: JobInfo) -> tuple[bool, float]:
    return job.state.finished, -job.created_at


def _describe(cluster: Cluster, job: NamedJob) -> JobInfo:
    counts = TaskCounts(job.pending, job.running, job.succeeded, job.failed, job.cancelled)
    labels = job.name, cluster.user, job.name, SDK_KIND, " ".join(job.title.split())
    return JobInfo(*labels, counts.state, counts, job.created_at, expires_at=job.expires_at)


def _build_notice(cluster: Cluster, reason: str) -> JobInfo:
    text = f"SDK jobs of cluster {cluster.id} are missing from this list."
    labels = cluster.id, cluster.user, "", SDK_KIND, text
    return JobInfo(*labels, TaskState.FAILED, TaskCounts(), time.time(), error=f"{text} {reason}")
