"""Optional topics of the dashboard feed: clusters, jobs, tasks, failures, savings, credits, models, drivers and nodes.

A topic is built for one user, and has details of only that user's clusters. A `user` of None is an administrator.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from computemesh.driver.accounting.savings import DAY_SECONDS, Prices, compute_daily_savings, summarize
from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard import batch
from computemesh.driver.dashboard.feed import TaskCounts
from computemesh.driver.dashboard.models import USAGE_HOURS, ModelOverview
from computemesh.driver.dashboard.workload import Workload, describe_allocations, describe_cluster
from computemesh.driver.jobs.service import JobService
from computemesh.driver.nodes.history import HistoryPoint, SampleHistory
from computemesh.driver.nodes.processes import ProcessService, list_other_processes
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.event_kinds import SCHEDULER_EVENTS
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.models.drivers import DriverInfo
from computemesh.protocol.batch import BATCH_CLUSTER_PREFIX
from computemesh.protocol.codec import to_builtins

MAX_PLOT_POINTS = 120
BUCKET_WIDTHS = (2, 5, 10, 30, 60, 120, 300)
"""Possible durations of one plot point, in seconds."""
MAX_NODE_EVENTS, MAX_NODE_FAILURES = 20, 10
SAVINGS_DAYS = 30
SAVINGS_MAX_AGE = 60.0
SAVINGS_TOTAL_MAX_AGE = 600.0
"""The total is cached longer, because every dashboard shows it in its header."""
SAVINGS_TIMEOUT = 0.3
"""Seconds for which computing the savings may delay other topics."""
NODE_TOPIC_PREFIX = "node:"
HIDDEN_EVENT_KINDS = frozenset({"worker-joined", "worker-left", "node-enrolled", "certificate-issued"})
"""Events that contain network addresses, which the dashboard must not reveal."""
PRIVATE_EVENT_KINDS = SCHEDULER_EVENTS | {"worker-died", "cpu-exceeded", "memory-exceeded", "disk-exceeded"}
"""Events whose text can contain task keys or error messages."""


class TopicBuilder:
    """Builds the data of each feed topic."""

    def __init__(
        self,
        events: EventLog,
        nodes: NodeService,
        clusters: ClusterService,
        processes: ProcessService,
        usage: UsageStore,
        prices: Prices,
        jobs: JobService,
        models: ModelOverview,
        list_drivers: Callable[[], list[DriverInfo]],
    ) -> None:
        self._list_drivers = list_drivers
        self._jobs, self.models = jobs, models
        self._events, self._nodes, self._clusters = events, nodes, clusters
        self.workload = Workload(clusters, processes)
        self._processes, self._usage, self._prices = processes, usage, prices
        self._savings: dict[str, Any] = {}
        self._refreshed_at = 0.0
        self._refresh: asyncio.Task[dict[str, Any]] | None = None

    async def count_tasks(self, user: str | None = None) -> TaskCounts:
        """Return the numbers of running and waiting tasks of clusters and batch jobs."""
        return batch.add_batch_tasks(await self.workload.count_tasks(user), self._jobs.dispatcher.queue.state, user)

    async def build(self, topic: str, user: str | None) -> dict[str, Any]:
        """Return the current data of a topic, as `user` may see it.

        Raises
        ------
        RequestRejectedError
            If the topic or node is unknown, or the data is temporarily unavailable.
        """
        match topic:
            case "clusters":
                return {"clusters": [describe_cluster(cluster.describe(), user) for cluster in self._clusters.list()]}
            case "drivers":
                return {"drivers": to_builtins(self._list_drivers())}
            case "jobs":
                return await self.workload.list_jobs(user) | await batch.list_batch_jobs(self._jobs, user)
            case "running":
                running = await self.workload.list_running(user)
                return running | batch.list_running_tasks(self._jobs, user, self._processes.watch)
            case "credits":
                return await batch.describe_credits(self._jobs, user)
            case "models":
                return {"hours": USAGE_HOURS, "models": to_builtins(await self.models.list_models())}
            case "failures":
                return await self.workload.list_failure_groups(user)
            case "savings":
                return await self._get_savings(SAVINGS_MAX_AGE)
            case "savings-total":
                savings = await self._get_savings(SAVINGS_TOTAL_MAX_AGE)
                total = savings["by_day"]
                return {"days": SAVINGS_DAYS, "currency": total["currency"], "saved": round(total["total"]["saved"], 2)}
        if topic.startswith(NODE_TOPIC_PREFIX):
            return await self._build_node(topic.removeprefix(NODE_TOPIC_PREFIX), user)
        raise RequestRejectedError(f"Unknown topic {topic!r}. The dashboard and driver versions may differ.", 404)

    async def _build_node(self, name: str, user: str | None) -> dict[str, Any]:
        node, history = self._nodes.describe(name), self._nodes.registry.runtime(name).history
        running, failures = await asyncio.gather(
            self.workload.list_running(user, name), self.workload.list_failures(user, name)
        )
        processes, own = self._processes.watch(name), {cluster.id for cluster in self._clusters.list(user)}
        events = [event for event in self._events.newest(MAX_NODE_EVENTS, name) if is_visible(event, user, own)]
        # The row of a batch task includes all its processes.
        others = [process for process in processes if not process.cluster.startswith(BATCH_CLUSTER_PREFIX)]
        visible_processes = [process for process in others if user is None or process.cluster in {"", *own}]
        return {
            **build_node_page(node, history, events),
            "allocations": describe_allocations(self._clusters.list(), name, processes),
            "failures": failures[:MAX_NODE_FAILURES],
            "tasks": running["tasks"],
            "batch_tasks": batch.list_node_tasks(self._jobs, user, name, processes),
            "processes": list_other_processes(visible_processes, running["tasks"]),
        }

    async def _get_savings(self, max_age: float) -> dict[str, Any]:
        """Return the cached savings, and refresh them in the background if they are older than `max_age` seconds.

        The first computation takes seconds on a large mesh. Until it finishes, this raises `RequestRejectedError`.
        """
        now = time.time()
        if self._refresh is None and now - self._refreshed_at > max_age:
            since = now - SAVINGS_DAYS * DAY_SECONDS
            self._refreshed_at = now
            self._refresh = asyncio.create_task(asyncio.to_thread(self._compute_savings, since))
        if (refresh := self._refresh) is not None:
            await asyncio.wait({refresh}, timeout=SAVINGS_TIMEOUT)
            if refresh.done():
                self._refresh = None
                self._savings = refresh.result()
        if not self._savings:
            raise RequestRejectedError("Computing savings…", 503)
        return self._savings

    def _compute_savings(self, since: float) -> dict[str, Any]:
        rows, prices = self._usage.rows(since, "day"), self._prices
        savings = {f"by_{kind}": summarize(rows, kind, prices) for kind in ("day", "pool", "site")}
        days = [row["day"] for row in savings["by_day"]["rows"]]
        over_time = {kind: compute_daily_savings(rows, kind, prices, days) for kind in ("pool", "site")}
        return {"days": SAVINGS_DAYS, **savings, "over_time": over_time}


def is_visible(event: JournalRecord, user: str | None, clusters: Collection[str]) -> bool:
    """Return whether the dashboard may show an event to `user`, who owns the clusters with the IDs `clusters`."""
    if event.kind in HIDDEN_EVENT_KINDS:
        return False
    if user is None or not (event.kind in PRIVATE_EVENT_KINDS or "cluster" in event.data):
        return True
    return event.data.get("user") == user or str(event.data.get("cluster")) in clusters


def build_node_page(node: Mapping[str, Any], history: SampleHistory, events: Iterable[JournalRecord]) -> dict[str, Any]:
    """Return the details of a node that all users may see. IP addresses and packages are omitted."""
    info, newest = node["info"], history.newest
    return {
        "name": info["name"],
        "host": info["hostname"],
        "system": info["os"],
        "cores": info["cores"],
        "ram": info["ram"],
        "gpus": [gpu["name"] for gpu in info["gpus"]],
        "site": info["site"],
        "pools": info["pools"],
        "state": node["harvest"],  # the sharing state (see `HarvestState`)
        "message": node["harvest_reason"],
        "unschedulable_reasons": node["unschedulable_reasons"],
        "score": node["score"],
        "reliability": node["reliability"],
        "ram_free": newest.ram_free if newest else None,
        "battery": newest.battery if newest else None,
        "charging": newest.charging if newest else None,
        "temperature": newest.temperature if newest else None,
        "history": downsample(history.points()),
        "events": [{"time": event.time, "text": event.text} for event in events],
    }


def downsample(points: Sequence[HistoryPoint]) -> dict[str, list[float | None]]:
    """Reduce a node's history to about `MAX_PLOT_POINTS` points per series.

    Loads are in percent, free memory in bytes, and network traffic in bytes per second. Buckets are aligned to the
    clock, so that old points do not change between updates.
    """
    duration = points[-1].time - points[0].time if points else 0.0
    width = next((seconds for seconds in BUCKET_WIDTHS if duration <= MAX_PLOT_POINTS * seconds), BUCKET_WIDTHS[-1])
    buckets = [list(bucket) for _, bucket in groupby(points, lambda point: point.time // width)]
    return {
        "time": [bucket[-1].time for bucket in buckets],
        "load": [_mean([point.cpu for point in bucket]) for bucket in buckets],
        "mesh_load": [_mean([point.cpu_mesh for point in bucket]) for bucket in buckets],
        "gpu": [_mean([point.gpu for point in bucket if point.gpu is not None]) for bucket in buckets],
        "ram_free": [_mean([point.ram_free for point in bucket]) for bucket in buckets],
        "network": [_mean([point.network for point in bucket if point.network is not None]) for bucket in buckets],
    }


def _mean(values: Sequence[float]) -> float | None:
    return round(sum(values) / len(values), 1) if values else None
