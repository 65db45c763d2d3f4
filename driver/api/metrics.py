"""Prometheus metrics. They contain no user names or addresses, and only CPU usage has a series per node."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from computemesh.driver.accounting.usage import Usage, UsageStore
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.scheduler.service import SchedulerService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import HarvestState, Health, Node

logger = logging.getLogger(__name__)

SCHEDULER_TIMEOUT = 3.0
"""Seconds to wait for Dask's metrics. Prometheus times out after 10 s, and node metrics are useful on their own."""


class MetricsHandler(ApiHandler):
    """``/metrics``. Prometheus authenticates with a user certificate."""

    nodes: NodeService
    scheduler: SchedulerService
    usage: UsageStore

    async def get(self) -> None:
        """Return the metrics of the mesh, and those of Dask if the scheduler responds."""
        try:
            dask_metrics = str((await self.scheduler.request("metrics", timeout=SCHEDULER_TIMEOUT))["text"])
        except RequestRejectedError:
            logger.debug("Scheduler metrics are unavailable", exc_info=True)
            dask_metrics = ""
        collector = ClusterCollector(self.nodes.get_all(), self.usage.total, self.scheduler.start_count)
        self.set_header("content-type", "text/plain; version=0.0.4; charset=utf-8")
        self.finish(render_metrics(collector) + dask_metrics.encode())


class ClusterCollector(Collector):
    """Node and usage metrics at one point in time."""

    def __init__(self, nodes: Iterable[Node], usage: Usage, scheduler_starts: int) -> None:
        self._nodes, self._usage, self._scheduler_starts = list(nodes), usage, scheduler_starts

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        online = [node for node in self._nodes if node.health is not Health.DEAD]
        # `harvest` is the node's sharing state (see `HarvestState`).
        available = [node.info for node in online if node.harvest is HarvestState.AVAILABLE and node.worker]
        yield _count_nodes(self._nodes, "health", Health)
        yield _count_nodes(online, "harvest", HarvestState)
        for name, description, capacity in (
            ("cores_available", "Cores available to the mesh", sum(info.cores for info in available)),
            ("memory_available_bytes", "Memory available to the mesh", sum(info.ram for info in available)),
            ("gpus_available", "GPUs available to the mesh", sum(len(info.gpus) for info in available)),
        ):
            yield GaugeMetricFamily(f"computemesh_{name}", description, value=capacity)
        yield _build_cpu_gauge(online, "cpu_mesh", "CPU usage of mesh processes")
        yield _build_cpu_gauge(online, "cpu_owner", "CPU usage of the owner's processes")
        for name, description, total in (
            ("scheduler_starts", "Scheduler starts since the driver started", self._scheduler_starts),
            ("available_seconds", "Node seconds available in the retained history", self._usage.available),
            ("core_available_seconds", "Core seconds available in the retained history", self._usage.cores_available),
            ("core_used_seconds", "Core seconds used in the retained history", self._usage.cores_used),
            ("gpu_used_seconds", "GPU seconds used in the retained history", self._usage.gpus_used),
        ):
            yield CounterMetricFamily(f"computemesh_{name}", description, value=total)


def render_metrics(collector: Collector) -> bytes:
    """Return the metrics in the Prometheus text format 0.0.4."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(collector)
    return generate_latest(registry)


def _count_nodes(nodes: Iterable[Node], attribute: str, states: Iterable[str]) -> Metric:
    family = GaugeMetricFamily(f"computemesh_nodes_by_{attribute}", f"Nodes by {attribute} state", labels=[attribute])
    counts = Counter(getattr(node, attribute) for node in nodes)
    for state in states:
        family.add_metric([str(state)], counts[state])
    return family


def _build_cpu_gauge(nodes: Iterable[Node], attribute: str, description: str) -> Metric:
    family = GaugeMetricFamily(f"computemesh_node_{attribute}_percent", description, labels=["node"])
    for node in nodes:
        if node.sample is not None:
            family.add_metric([node.name], getattr(node.sample, attribute))
    return family
