"""A local Dask cluster with the scheduler plugin and the process executor, for the notebook benchmarks."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator

from distributed import Client, LocalCluster

from computemesh.testing import wait_for


@contextlib.contextmanager
def mesh_cluster(workers: int, threads: int = 1) -> Iterator[tuple[LocalCluster, Client]]:
    """Yield a cluster and its client once all workers offer the process executor."""
    from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
    from computemesh.scheduler_plugin import MeshPlugin
    from computemesh.testing.dask_cluster import process_cluster

    with (
        process_cluster(workers, threads, plugins=[ProcessExecutorPlugin(), MeshPlugin()], config={}) as cluster,
        Client(cluster) as client,
    ):
        if hasattr(os, "fork"):
            wait_for(lambda: has_process_executor(client), "all workers to offer the process executor")
        yield cluster, client


def has_process_executor(client: Client) -> bool:
    workers = client.scheduler_info(n_workers=-1)["workers"].values()
    executors = [((worker.get("metrics") or {}).get("mesh") or {}).get("executors", ()) for worker in workers]
    return bool(executors) and all("process" in names for names in executors)


def time_call(function: Callable[[], object]) -> float:
    """Return the duration of a call in seconds."""
    start_time = time.perf_counter()
    function()
    return time.perf_counter() - start_time
