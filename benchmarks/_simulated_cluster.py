"""An in-process cluster of single-threaded Dask workers whose tasks sleep to simulate node speeds."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from random import Random

from distributed import Client, Scheduler

from computemesh.models.node import Node, NodeInfo, Sample
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing.dask_cluster import in_process_cluster

GB = 10**9


def make_nodes(speeds: Mapping[str, float]) -> list[Node]:
    return [
        Node(
            info=NodeInfo(name=name, cores=1, ram=8 * GB, core_speed=speed),
            sample=Sample(time=0.0, ram_free=8 * GB),
        )
        for name, speed in speeds.items()
    ]


@asynccontextmanager
async def simulated_cluster(
    mesh: bool, speeds: Mapping[str, float], durations: Mapping[str, float]
) -> AsyncIterator[tuple[Scheduler, Client]]:
    """Yield a scheduler and its client. The plugin is loaded if `mesh` is true.

    `speeds` holds each node's reported core speed. `durations` holds the mean seconds per task prefix.
    """
    settings: dict[str, object] = {
        "distributed.scheduler.default-task-durations": {name: f"{mean}s" for name, mean in durations.items()},
        "distributed.admin.tick.limit": "60s",
    }
    plugins = [MeshPlugin(make_nodes(speeds), monitor_workers=False, random=Random(0))] if mesh else []
    async with in_process_cluster(dict.fromkeys(speeds, 1), plugins=plugins, config=settings) as cluster:
        yield cluster.scheduler, cluster.client
