"""An in-process Dask cluster with the plugin, named workers and Dask's state validation."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from typing import Any

from computemesh.models.node import GpuInfo, Node, NodeInfo, Sample
from computemesh.protocol.scheduler import DemandReport
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing.dask_cluster import TEST_CONFIG, InProcessCluster, in_process_cluster
from computemesh.testing.waiting import DEFAULT_TIMEOUT

GB = 10**9
CLUSTER_CONFIG = {
    **TEST_CONFIG,
    "distributed.scheduler.active-memory-manager.interval": "100ms",
    "distributed.scheduler.work-stealing-interval": "50ms",
    # Tests infer where a task ran from the location of its result.
    "computemesh.results.replicas": 1,
}


def node(name: str, speed: float = 1.0, gpus: tuple[int, ...] = (), **overrides: Any) -> Node:
    """Return a node with 4 cores and 16 GB by default. `gpus` lists VRAM sizes in GB."""
    info = {
        "cores": 4.0,
        "ram": 16 * GB,
        "core_speed": speed,
        "gpus": tuple(GpuInfo("test GPU", size * GB) for size in gpus),
        **{
            key: overrides.pop(key) for key in ("cores", "ram", "pools", "packages", "cuda", "site") if key in overrides
        },
    }
    sample = Sample(**{"time": 0.0, "ram_free": info["ram"], **overrides.pop("sample", {})})
    return Node(info=NodeInfo(name=name, **info), sample=sample, **overrides)


class Mesh:
    """A scheduler, its workers, a client and the plugin."""

    def __init__(self, cluster: InProcessCluster, plugin: MeshPlugin) -> None:
        self.cluster, self.plugin = cluster, plugin
        self.scheduler, self.client, self.workers = cluster.scheduler, cluster.client, cluster.workers
        self.join = cluster.add_worker

    def count_results(self, futures: Any) -> dict[str, int]:
        """Count the results of `futures` by the node that holds them."""
        count: dict[str, int] = {}
        for future in futures:
            ts = self.scheduler.tasks[future.key]
            for ws in ts.who_has or ():
                count[ws.name] = count.get(ws.name, 0) + 1
        return count

    def state(self, future: Any) -> str:
        ts = self.scheduler.tasks.get(future.key)
        return ts.state if ts is not None else "unknown"

    def grant(self, **slots: int) -> None:
        """Change the slots of nodes."""
        nodes = self.plugin.registry.nodes
        self.plugin.update_nodes([replace(nodes[name], slots=count) for name, count in slots.items()])

    def assigned(self) -> dict[str, int]:
        """Count the assigned tasks by node."""
        return {ws.name: len(ws.processing) for ws in self.scheduler.workers.values() if ws.processing}

    def report(self) -> DemandReport:
        return self.plugin.allocation.demand.build_report()

    def why(self, future: Any) -> dict[str, Any]:
        return self.plugin.diagnostics.queries.explain(future.key)


@asynccontextmanager
async def mesh(
    *workers: str | tuple[str, int],
    nodes: tuple[Node, ...] = (),
    plugin: MeshPlugin | None = None,
    **config: Any,
) -> AsyncIterator[Mesh]:
    """Start a cluster. Each worker is a name or a (name, threads) pair. In `config` keys, ``__`` stands for a dot."""
    settings = {
        **CLUSTER_CONFIG,
        **{name.replace("__", ".").replace("_", "-"): value for name, value in config.items()},
    }
    plugin = plugin or MeshPlugin(nodes, monitor_workers=False, random=Random(1))
    threads = dict((worker, 2) if isinstance(worker, str) else worker for worker in workers)
    async with in_process_cluster(threads, plugins=[plugin], config=settings) as cluster:
        try:
            yield Mesh(cluster, plugin)
        finally:
            for event in LATCHES.values():
                event.set()


LATCHES: dict[str, threading.Event] = {}
"""Events by name. Tasks can wait for them because the workers run in this process."""


def latch(name: str) -> threading.Event:
    """Create a named event that blocks tasks until it is set."""
    LATCHES[name] = threading.Event()
    return LATCHES[name]


def held(value: Any = None, name: str = "latch", *_: Any) -> Any:
    """Wait for the latch `name`, then return `value`."""
    assert LATCHES[name].wait(DEFAULT_TIMEOUT), f"Latch {name!r} was never set"
    return value
