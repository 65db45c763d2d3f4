"""A cluster in this process whose nodes are simulated by timed waits: real Dask workers with one thread each."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from random import Random
from typing import Any

from computemesh.models.node import Node, NodeInfo, Sample
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing.dask_cluster import in_process_cluster

GB = 10**9


def nodes(speeds: Mapping[str, float]) -> list[Node]:
    """Return what an agent would have reported of the simulated nodes."""
    return [
        Node(
            info=NodeInfo(name=name, cores=1, ram=8 * GB, core_speed=speed),
            sample=Sample(time=0.0, ram_free=8 * GB),
        )
        for name, speed in speeds.items()
    ]


@asynccontextmanager
async def simulated(
    mesh: bool, speeds: Mapping[str, float], durations: Mapping[str, float]
) -> AsyncIterator[tuple[Any, Any]]:
    """Give a scheduler, with the mesh's plugin or without, and its client.

    `speeds` are those that the nodes' benchmarks promise; `durations` are the mean seconds of each task prefix, which
    both sides know beforehand through Dask's own setting.
    """
    settings: dict[str, Any] = {
        "distributed.scheduler.default-task-durations": {name: f"{mean}s" for name, mean in durations.items()},
        "distributed.admin.tick.limit": "60s",
    }
    plugins = [MeshPlugin(nodes(speeds), monitor_workers=False, random=Random(0))] if mesh else []
    async with in_process_cluster(dict.fromkeys(speeds, 1), plugins=plugins, config=settings) as cluster:
        yield cluster.scheduler, cluster.client
