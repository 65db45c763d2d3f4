"""A P2P shuffle survives stale barrier reports and departing workers."""

from __future__ import annotations

import asyncio
from typing import Any

import dask
import pytest
from distributed import Future, Worker
from distributed.scheduler import TaskState
from distributed.shuffle._core import barrier_key

from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, mesh

ROWS = 60


def submit_shuffle(cluster: Mesh) -> Future:
    """Submit a shuffle and return the future of its sum."""
    pd = pytest.importorskip("pandas")
    dd = pytest.importorskip("dask.dataframe")
    with dask.config.set({"dataframe.shuffle.method": "p2p"}):
        table = dd.from_pandas(pd.DataFrame({"key": range(ROWS)}), npartitions=4)
        return cluster.client.compute(table.shuffle("key").key.sum())


@pytest.mark.parametrize(("op", "fields"), [("task-erred", {}), ("task-finished", {"metadata": {}})])
async def test_stale_barrier_report(op: str, fields: dict[str, Any]) -> None:
    async with mesh("n1", "n2") as cluster:
        scheduler = cluster.scheduler
        extension = scheduler.extensions["shuffle"]
        original, started, release = scheduler.handlers["shuffle_barrier"], asyncio.Event(), asyncio.Event()

        async def barrier(**message: Any) -> Any:
            started.set()
            await release.wait()
            return await original(**message)

        scheduler.handlers["shuffle_barrier"] = barrier
        future = submit_shuffle(cluster)
        await started.wait()
        (shuffle,) = extension.active_shuffles
        ts = scheduler.tasks[barrier_key(shuffle)]
        # Simulate a report from a barrier attempt that started before a restart of the shuffle.
        scheduler.stream_handlers[op](
            key=ts.key, worker=ts.processing_on.address, run_id=ts.run_id - 1, stimulus_id="late", **fields
        )
        release.set()
        assert await asyncio.wait_for(future, 60) == sum(range(ROWS))


async def test_worker_leaves_at_barrier() -> None:
    async with mesh("n1", "n2") as cluster:
        scheduler = cluster.scheduler
        handlers, original, close_tasks = scheduler.handlers, scheduler.handlers["shuffle_barrier"], []

        async def close_worker(worker: Worker, barrier: TaskState) -> None:
            """Close the worker after the barrier has ended."""
            await async_wait_for(lambda: barrier.state != "processing")
            del worker.plugins["shuffle"]  # Already torn down.
            await worker.close()

        async def barrier(**message: Any) -> Any:
            """Tear down the shuffle plugin of the other worker, as the first step of closing it does."""
            handlers["shuffle_barrier"] = original
            ts = scheduler.tasks[barrier_key(message["id"])]
            (departing,) = (worker for worker in cluster.workers.values() if worker.address != ts.processing_on.address)
            await departing.plugins["shuffle"].teardown(departing)
            close_tasks.append(asyncio.create_task(close_worker(departing, ts)))
            return await original(**message)

        handlers["shuffle_barrier"] = barrier
        assert await asyncio.wait_for(submit_shuffle(cluster), 60) == sum(range(ROWS))
        await asyncio.gather(*close_tasks)
        assert len(close_tasks) == 1
