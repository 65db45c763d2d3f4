"""A real Dask scheduler with named workers in this process, with all of Dask's own invariant checks on."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

from computemesh.models.node import GpuInfo, Node, NodeInfo, Sample
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing.dask_cluster import TEST_CONFIG, InProcessCluster, in_process_cluster
from computemesh.testing.waiting import DEFAULT_TIMEOUT

GB = 10**9
CHECKED = {
    **TEST_CONFIG,
    "distributed.scheduler.active-memory-manager.interval": "100ms",
    "distributed.scheduler.work-stealing-interval": "50ms",
    # Tests tell by the results' places where tasks ran.
    "computemesh.results.replicas": 1,
}


def node(name: str, speed: float = 1.0, gpus: tuple[int, ...] = (), **about: Any) -> Node:
    """Return a node with 4 cores and 16 GB unless said otherwise; `gpus` are memory sizes in GB."""
    facts = {
        "cores": 4.0,
        "ram": 16 * GB,
        "core_speed": speed,
        "gpus": tuple(GpuInfo("test GPU", size * GB) for size in gpus),
        **{key: about.pop(key) for key in ("cores", "ram", "pools", "packages", "cuda", "site") if key in about},
    }
    sample = Sample(**{"time": 0.0, "ram_free": facts["ram"], **about.pop("sample", {})})
    return Node(info=NodeInfo(name=name, **facts), sample=sample, **about)


class Mesh:
    """A scheduler, its workers, a client and the plugin."""

    def __init__(self, cluster: InProcessCluster, plugin: MeshPlugin) -> None:
        self.cluster, self.plugin = cluster, plugin
        self.scheduler, self.client, self.workers = cluster.scheduler, cluster.client, cluster.workers
        self.join = cluster.add_worker

    def ran(self, futures: Any) -> dict[str, int]:
        """Return how many of the finished tasks each node has the result of."""
        count: dict[str, int] = {}
        for future in futures:
            ts = self.scheduler.tasks[future.key]
            for ws in ts.who_has or ():
                count[ws.name] = count.get(ws.name, 0) + 1
        return count

    def state(self, future: Any) -> str:
        ts = self.scheduler.tasks.get(future.key)
        return ts.state if ts is not None else "unknown"

    def why(self, future: Any) -> dict[str, Any]:
        return self.plugin.diagnostics.queries.explain(future.key)


@asynccontextmanager
async def mesh(
    *workers: str | tuple[str, int],
    nodes: tuple[Node, ...] = (),
    plugin: MeshPlugin | None = None,
    **config: Any,
) -> AsyncIterator[Mesh]:
    """Start a mesh; a worker is a name or (name, threads)."""
    settings = {**CHECKED, **{name.replace("__", ".").replace("_", "-"): value for name, value in config.items()}}
    plugin = plugin or MeshPlugin(nodes, monitor_workers=False, random=Random(1))
    threads = dict((worker, 2) if isinstance(worker, str) else worker for worker in workers)
    async with in_process_cluster(threads, plugins=[plugin], config=settings) as cluster:
        try:
            yield Mesh(cluster, plugin)
        finally:
            for waited_for in LATCHES.values():
                waited_for.set()


LATCHES: dict[str, threading.Event] = {}
"""Workers run in this process, so a task can wait for the test by name."""


def latch(name: str) -> threading.Event:
    """Return a fresh latch; tasks that wait for it run until it is set."""
    LATCHES[name] = threading.Event()
    return LATCHES[name]


def held(value: Any = None, name: str = "latch", *_: Any) -> Any:
    """The task that waits for latch `name`."""
    assert LATCHES[name].wait(DEFAULT_TIMEOUT), "nobody set the latch"
    return value
