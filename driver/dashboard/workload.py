"""Combines the jobs, tasks and failures that the clusters report. A `user` of None stands for all users."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice, zip_longest
from operator import itemgetter
from typing import Any, TypeVar

from computemesh.driver.clusters.cluster import Cluster
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard.feed import TaskCounts
from computemesh.driver.dashboard.queries import Query, ResponseCache
from computemesh.driver.dashboard.responses import (
    MAX_ROWS,
    FailureGroups,
    Failures,
    Job,
    Jobs,
    NamedJob,
    NamedJobs,
    RunningTasks,
    StateCounts,
    TaskTotals,
    stamp,
)
from computemesh.driver.nodes.processes import ProcessService, with_resource_usage
from computemesh.models.clusters import ClusterInfo
from computemesh.protocol.agent import ProcessInfo

T = TypeVar("T")

MAX_JOBS = 50
MAX_FAILURE_GROUPS = 50
MAX_FAILED_NODES = 10
MAX_TEXT_LENGTH = 500


class Workload:
    """Builds the parts of the dashboard feed that come from schedulers."""

    def __init__(self, clusters: ClusterService, processes: ProcessService) -> None:
        self._clusters, self._processes = clusters, processes
        self._cache = ResponseCache()

    async def count_tasks(self, user: str | None = None) -> TaskCounts:
        """Return the numbers of running and waiting tasks. A cluster counts only on the nodes that it occupies."""
        clusters = self._clusters.list(user)
        responses = await self._cache.collect(clusters, Query("running", TaskTotals))
        if not responses and any(cluster.running for cluster in clusters):
            return TaskCounts()
        running: Counter[str] = Counter()
        for cluster, totals in responses:
            for node in totals.running.keys() & cluster.allocations.keys():
                status = cluster.get_status(node)
                running[node] += min(totals.running[node], max(cluster.allocations[node].slots, status.running))
        return TaskCounts(+running, sum(totals.waiting for _, totals in responses))

    async def list_jobs(self, user: str | None) -> dict[str, Any]:
        """Return the unfinished jobs and then the finished ones, each newest first."""
        clusters = self._clusters.list(user)
        responses, get_title, named = await asyncio.gather(
            self._cache.collect(clusters, Query("stages", Jobs)),
            self._fetch_titles(clusters),
            self._cache.collect(clusters, Query("named-jobs", NamedJobs)),
        )
        jobs = take_evenly(([(cluster, job) for job in response.jobs] for cluster, response in responses), MAX_JOBS)
        jobs.sort(key=lambda pair: (pair[1].tasks.running + pair[1].tasks.waiting <= 0, -pair[1].start_time))
        rows = [{**stamp(cluster, job), "title": get_title(cluster, job.id)} for cluster, job in jobs]
        total = sum(len(response.jobs) + response.omitted for _, response in responses)
        # The row of a cell shows only one of the named jobs that the cell has submitted, and old cells have no row.
        shown = {(row["cluster"], row["title"].partition(": ")[0]) for row in rows if row["expires"] is not None}
        groups = [
            [(cluster, job) for job in reply.jobs if (cluster.id, job.name) not in shown] for cluster, reply in named
        ]
        rows += [_describe_named_job(cluster, job) for cluster, job in take_evenly(groups, MAX_JOBS)]
        return {"jobs": rows, "omitted": total + sum(map(len, groups)) - len(rows)}

    async def _fetch_titles(self, clusters: Sequence[Cluster]) -> Callable[[Cluster, str], str]:
        """Return a function that looks up the title of a job by its cluster and ID."""
        responses = await self._cache.collect(clusters, Query("titles", dict[str, str]))
        titles = {cluster.id: by_job for cluster, by_job in responses}
        return lambda cluster, job: titles.get(cluster.id, {}).get(job, "")[:MAX_TEXT_LENGTH]

    async def list_failure_groups(self, user: str | None) -> dict[str, Any]:
        """Return the groups of similar failures, with the most recent failure first."""
        clusters = self._clusters.list(user)
        responses, get_title = await asyncio.gather(
            self._cache.collect(clusters, Query("failure-groups", FailureGroups)), self._fetch_titles(clusters)
        )
        by_cluster = ([(cluster, group) for group in response.groups] for cluster, response in responses)
        groups = sorted(take_evenly(by_cluster, MAX_FAILURE_GROUPS), key=lambda pair: -pair[1].attempts[0].time)
        rows = [{**stamp(cluster, group), "title": get_title(cluster, group.job)} for cluster, group in groups]
        total = sum(len(response.groups) + response.omitted for _, response in responses)
        return {"groups": rows, "omitted": total - len(rows)}

    async def list_running(self, user: str | None, node: str = "") -> dict[str, Any]:
        """Return the running tasks of one node or all nodes, longest runtime first."""
        clusters = self._clusters.list(user)
        clusters = [cluster for cluster in clusters if not node or node in cluster.allocations]
        responses = await self._cache.collect(clusters, Query("running-tasks", RunningTasks, node=node))
        groups = [
            [(cluster, task) for task in response.tasks if task.node in cluster.allocations and node in ("", task.node)]
            for cluster, response in responses
        ]
        rows = [stamp(cluster, task) for cluster, task in take_evenly(groups, MAX_ROWS)]
        rows.sort(key=itemgetter("seconds"), reverse=True)
        total = sum(map(len, groups)) + sum(response.omitted for _, response in responses)
        return {"tasks": with_resource_usage(rows, self._processes.watch), "omitted": total - len(rows)}

    async def list_failures(self, user: str | None, node: str = "") -> list[dict[str, Any]]:
        """Return the recent failed attempts on one node or all nodes, newest first."""
        responses = await self._cache.collect(self._clusters.list(user), Query("failures", Failures, str(MAX_ROWS)))
        groups = (
            [(cluster, failure) for failure in reversed(response.failures[-MAX_ROWS:]) if node in ("", failure.node)]
            for cluster, response in responses
        )
        rows = [stamp(cluster, failure) for cluster, failure in take_evenly(groups, MAX_ROWS)]
        return sorted(rows, key=itemgetter("time"), reverse=True)


def _describe_named_job(cluster: Cluster, job: NamedJob) -> dict[str, Any]:
    counts = StateCounts(job.pending, job.running, job.succeeded, job.failed, job.cancelled)
    row = stamp(cluster, Job(f"named {job.name}", job.created_at, job.expires_at, counts, [], 0))
    return {**row, "title": f"{job.name}: {job.title}", "seconds": None}


def take_evenly(groups: Iterable[Sequence[T]], limit: int) -> list[T]:
    """Take up to `limit` items from the groups in turn, so that one cluster cannot displace the rows of the others."""
    return list(islice((item for item in chain.from_iterable(zip_longest(*groups)) if item is not None), limit))


def describe_cluster(info: ClusterInfo, user: str | None) -> dict[str, Any]:
    """Return a row of the clusters table. For another user's cluster, it has only the state and counts."""
    accessible = user in (None, info.user)
    failed_nodes = islice(sorted(info.failed_nodes.items()), MAX_FAILED_NODES if accessible else 0)
    return {
        "id": info.id,
        "user": info.user,
        "phase": info.phase,
        "workers": sum(bool(allocation.worker) for allocation in info.allocations.values()),
        "slots": info.slots,
        "demand": info.demand,
        "accessible": accessible,
        "name": info.name if accessible else "",
        "message": (info.error or info.progress or info.waiting_reason)[:MAX_TEXT_LENGTH] if accessible else "",
        "failed_node_count": len(info.failed_nodes),
        "failed_nodes": [{"node": node, "reason": reason[:MAX_TEXT_LENGTH]} for node, reason in failed_nodes],
    }


def describe_allocations(
    clusters: Iterable[Cluster], node: str, processes: Sequence[ProcessInfo]
) -> list[dict[str, Any]]:
    """Return the users that hold slots on a node, with their CPU (percent of one core) and memory (bytes)."""
    rows = []
    for cluster in (cluster for cluster in clusters if node in cluster.allocations):
        status, own = cluster.get_status(node), [process for process in processes if process.cluster == cluster.id]
        rows.append(
            {
                "cluster": cluster.id,
                "user": cluster.user,
                "state": status.state,
                "slots": cluster.allocations[node].slots,
                "running": status.running,
                "cpu": round(sum(process.cpu for process in own), 1) if own else None,
                "memory": sum(process.memory for process in own) if own else None,
            }
        )
    return sorted(rows, key=itemgetter("user", "cluster"))
