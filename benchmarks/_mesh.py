"""Workers of this machine with the plugin and capsules, as on a mesh, for benchmarks of the notebook's side."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

from computemesh.testing import wait_for


@contextlib.contextmanager
def mesh_cluster(workers: int, threads: int = 1) -> Iterator[tuple[Any, Any]]:
    """Give a cluster and its client, once all workers have told of their capsules."""
    from distributed import Client

    from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
    from computemesh.scheduler_plugin import MeshPlugin
    from computemesh.testing.dask_cluster import process_cluster

    with (
        process_cluster(workers, threads, plugins=[ProcessExecutorPlugin(), MeshPlugin()], config={}) as cluster,
        Client(cluster) as client,
    ):
        if hasattr(os, "fork"):
            wait_for(lambda: with_capsules(client), "all workers to offer capsules")
        yield cluster, client


def with_capsules(client: Any) -> bool:
    """Return whether all workers offer capsules."""
    workers = client.scheduler_info(n_workers=-1)["workers"].values()
    executors = [((worker.get("metrics") or {}).get("mesh") or {}).get("executors", ()) for worker in workers]
    return bool(executors) and all("process" in found for found in executors)


def seconds_of(work: Callable[[], object]) -> float:
    """Return how long `work` takes."""
    begun = time.perf_counter()
    work()
    return time.perf_counter() - begun
