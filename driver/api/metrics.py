"""Prometheus metrics. They contain no task names or addresses, and only CPU usage has a series per node."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from computemesh.driver.accounting.savings import DAY_SECONDS
from computemesh.driver.accounting.usage import Usage, UsageStore
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard.queries import Query
from computemesh.driver.dashboard.responses import Metrics
from computemesh.driver.jobs.model_usage import RequestCounts, count_requests, list_usage
from computemesh.driver.jobs.service import JobService
from computemesh.driver.nodes.service import NodeService
from computemesh.models.batch import TaskCounts
from computemesh.models.clusters import ClusterPhase
from computemesh.models.node import HarvestState, Health, Node
from computemesh.placement.filters import unschedulable_reasons

SCHEDULER_TIMEOUT = 3.0
"""Seconds to wait for Dask's metrics. Prometheus times out after 10 s, and node metrics are useful on their own."""
MAX_METRICS_SIZE = 2**20
TASK_STATES = ("released", "waiting", "no-worker", "queued", "processing", "memory", "erred")
WORKER_STATES = ("idle", "partially_saturated", "saturated", "paused", "retiring")
DASK_METRICS: Mapping[str, tuple[str, tuple[str, ...]]] = {
    "clients": ("Connected clients", ()),
    "desired_workers": ("Workers that the tasks could use", ()),
    "workers": ("Workers by state", WORKER_STATES),
    "workers_added_total": ("Workers that joined", ()),
    "workers_removed_total": ("Workers that left", ()),
    "tasks": ("Tasks by state", TASK_STATES),
    "tasks_forgotten_total": ("Tasks that the scheduler no longer tracks", ()),
    "task_groups": ("Task groups", ()),
    "gc_collection_seconds_total": ("Time spent in garbage collection", ()),
    "tick_duration_maximum_seconds": ("Longest event loop tick since the previous scrape", ()),
    "tick_count_total": ("Event loop ticks", ()),
}
"""The exported ``dask_scheduler_`` metrics, with their descriptions and the values of their ``state`` label.

A scheduler supplies only the numbers, so it can neither add series nor break the format.
"""


class MetricsHandler(ApiHandler):
    """``/metrics``. Prometheus authenticates with a user certificate."""

    nodes: NodeService
    clusters: ClusterService
    usage: UsageStore
    jobs: JobService

    @operation(produces=("text/plain",))
    async def get(self) -> None:
        """Return the metrics of the mesh, and Dask's metrics of each scheduler that responds."""
        clusters, nodes = self.clusters.list(), self.nodes.get_all()
        texts, _ = await Query("metrics", Metrics).send_all(clusters, SCHEDULER_TIMEOUT, MAX_METRICS_SIZE)
        mesh = MeshCollector(
            nodes,
            [node for node in nodes if not unschedulable_reasons(node, self.nodes.limits)],
            [cluster.describe().phase for cluster in clusters],
            self.usage.total,
            self.clusters.scheduler_starts,
            [job.counts for job in self.jobs.dispatcher.queue.state.jobs.values()],
        )
        # Summing the whole history would be slow. Prometheus treats the drop at midnight as a counter reset.
        today = await self.jobs.read(partial(list_usage, since=time.time() // DAY_SECONDS * DAY_SECONDS, by="user"))
        models = ModelCollector(count_requests(self.jobs.dispatcher.queue.state.jobs.values(), today))
        dask = DaskCollector({cluster.id: metrics.text for cluster, metrics in texts})
        self.set_header("content-type", "text/plain; version=0.0.4; charset=utf-8")
        self.finish(render_metrics(mesh, models, dask))


class DaskCollector(Collector):
    """The `DASK_METRICS` of all clusters. `texts` has each scheduler's output in the text format, by cluster ID."""

    def __init__(self, texts: Mapping[str, str]) -> None:
        self._texts = texts

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics with a ``cluster`` label."""
        for suffix, (description, states) in DASK_METRICS.items():
            name = f"dask_scheduler_{suffix}"
            family_type = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = family_type(name, description, labels=["cluster", "state"] if states else ["cluster"])
            series = {f'{name}{{state="{state}"}}': [state] for state in states} or {name: []}
            for cluster, text in self._texts.items():
                for line, labels in series.items():
                    if (value := _find_sample(text, line)) is not None:
                        family.add_metric([cluster, *labels], value)
            yield family


def _find_sample(text: str, series: str) -> float | None:
    """Return the value of a series, or None if it is missing or not a finite number. A comment precedes each series."""
    prefix = f"\n{series} "
    if (position := text.find(prefix)) < 0:
        return None
    start = position + len(prefix)
    try:
        value = float(text[start : start + 64].partition("\n")[0])
    except ValueError:
        return None
    return value if math.isfinite(value) else None


@dataclass(frozen=True, eq=False)
class MeshCollector(Collector):
    """Node, cluster and usage metrics at one point in time."""

    nodes: Sequence[Node]
    schedulable: Sequence[Node]
    phases: Sequence[ClusterPhase]
    usage: Usage
    scheduler_starts: int
    batch_jobs: Sequence[TaskCounts] = ()
    """The tasks of each unfinished batch job."""

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        online = [node for node in self.nodes if node.health is not Health.DEAD]
        available = [node.info for node in self.schedulable]
        yield _count("nodes", "health", [node.health for node in self.nodes], Health)
        # `harvest` is the node's sharing state (see `HarvestState`).
        yield _count("nodes", "harvest", [node.harvest for node in online], HarvestState)
        yield _count("clusters", "phase", self.phases, ClusterPhase)
        yield GaugeMetricFamily("computemesh_batch_jobs", "Unfinished batch jobs", value=len(self.batch_jobs))
        tasks = GaugeMetricFamily("computemesh_batch_tasks", "Unfinished batch tasks by state", labels=["state"])
        tasks.add_metric(["pending"], sum(counts.pending for counts in self.batch_jobs))
        tasks.add_metric(["running"], sum(counts.running for counts in self.batch_jobs))
        yield tasks
        for name, description, capacity in (
            ("cores_available", "Cores available to the mesh", sum(info.cores for info in available)),
            ("memory_available_bytes", "Memory available to the mesh", sum(info.ram for info in available)),
            ("gpus_available", "GPUs available to the mesh", sum(len(info.gpus) for info in available)),
        ):
            yield GaugeMetricFamily(f"computemesh_{name}", description, value=capacity)
        yield _build_cpu_gauge(online, "cpu_mesh", "CPU usage of mesh processes")
        yield _build_cpu_gauge(online, "cpu_owner", "CPU usage of the owner's processes")
        for name, description, total in (
            ("scheduler_starts", "Scheduler starts since the driver started", self.scheduler_starts),
            ("available_seconds", "Node seconds available in the retained history", self.usage.available),
            ("core_available_seconds", "Core seconds available in the retained history", self.usage.cores_available),
            ("core_used_seconds", "Core seconds used in the retained history", self.usage.cores_used),
            ("gpu_used_seconds", "GPU seconds used in the retained history", self.usage.gpus_used),
        ):
            yield CounterMetricFamily(f"computemesh_{name}", description, value=total)


@dataclass(frozen=True, eq=False)
class ModelCollector(Collector):
    """The requests and tokens of each language model."""

    totals: Mapping[str, RequestCounts]

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics with a ``model`` label."""
        for family_type, name, description, label, values in (
            (GaugeMetricFamily, "active_requests", "Unfinished requests", "state", ("queued", "assigned")),
            (CounterMetricFamily, "requests", "Requests finished since 00:00 UTC", "state", ("done", "failed")),
            (CounterMetricFamily, "tokens", "Tokens since 00:00 UTC", "kind", ("prompt_tokens", "completion_tokens")),
        ):
            family = family_type(f"computemesh_model_{name}", description, labels=["model", label])
            for model, counts in self.totals.items():
                for value in values:
                    family.add_metric([model, value.removesuffix("_tokens")], getattr(counts, value))
            yield family


def render_metrics(*collectors: Collector) -> bytes:
    """Return the metrics in the Prometheus text format 0.0.4."""
    registry = CollectorRegistry(auto_describe=False)
    for collector in collectors:
        registry.register(collector)
    return generate_latest(registry)


def _count(subject: str, label: str, values: Iterable[str], states: Iterable[str]) -> Metric:
    family = GaugeMetricFamily(f"computemesh_{subject}_by_{label}", f"{subject.title()} by {label}", labels=[label])
    counts = Counter(values)
    for state in states:
        family.add_metric([str(state)], counts[state])
    return family


def _build_cpu_gauge(nodes: Iterable[Node], attribute: str, description: str) -> Metric:
    family = GaugeMetricFamily(f"computemesh_node_{attribute}_percent", description, labels=["node"])
    for node in nodes:
        if node.sample is not None:
            family.add_metric([node.name], getattr(node.sample, attribute))
    return family
