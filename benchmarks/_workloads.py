"""Dask workloads that several benchmarks time."""

from __future__ import annotations

import dask.array as da
from distributed import Client, Scheduler


def has_no_tasks(client: Client) -> bool:
    def count(dask_scheduler: Scheduler) -> int:  # A nested function is serialized by value.
        return len(dask_scheduler.tasks)

    return not client.run_on_scheduler(count)


def run_no_ops(client: Client, tasks: int) -> None:
    client.gather(client.map(abs, range(tasks), pure=False))


def reduce_array(client: Client, size: int) -> None:
    array = da.random.default_rng().random((size, size), chunks=size // 8)
    client.compute((array + array.T).mean()).result()
