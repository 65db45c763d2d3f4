"""Dask's P2P shuffle comes to its answer though a worker speaks of what the scheduler has given up, or leaves."""

from __future__ import annotations

import asyncio
from typing import Any

import dask
import pytest
from distributed import Worker
from distributed.shuffle._core import barrier_key

from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, mesh

ROWS = 60


def shuffled(found: Mesh) -> Any:
    """Begin a shuffle; return the future of its answer."""
    pd = pytest.importorskip("pandas")
    dd = pytest.importorskip("dask.dataframe")
    with dask.config.set({"dataframe.shuffle.method": "p2p"}):
        table = dd.from_pandas(pd.DataFrame({"key": range(ROWS)}), npartitions=4)
        return found.client.compute(table.shuffle("key").key.sum())


@pytest.mark.parametrize(("word", "about"), [("task-erred", {}), ("task-finished", {"metadata": {}})])
async def test_a_late_word_of_an_old_barrier_does_not_end_the_shuffle(word: str, about: dict[str, Any]) -> None:
    async with mesh("n1", "n2") as found:
        scheduler = found.scheduler
        extension = scheduler.extensions["shuffle"]
        stock, begun, go = scheduler.handlers["shuffle_barrier"], asyncio.Event(), asyncio.Event()

        async def barrier(**asked: Any) -> Any:
            begun.set()
            await go.wait()
            return await stock(**asked)

        scheduler.handlers["shuffle_barrier"] = barrier
        future = shuffled(found)
        await begun.wait()
        (shuffle,) = extension.active_shuffles
        ts = scheduler.tasks[barrier_key(shuffle)]
        # As after a restart of the shuffle: the worker still ran the barrier of before, and takes it for the new one.
        scheduler.stream_handlers[word](
            key=ts.key, worker=ts.processing_on.address, run_id=ts.run_id - 1, stimulus_id="late", **about
        )
        go.set()
        assert await asyncio.wait_for(future, 60) == sum(range(ROWS))


async def test_a_shuffle_whose_worker_leaves_at_the_barrier_begins_anew() -> None:
    async with mesh("n1", "n2") as found:
        scheduler = found.scheduler
        handlers, ours, left = scheduler.handlers, scheduler.handlers["shuffle_barrier"], []

        async def leave(worker: Worker, barrier: Any) -> None:
            """Leave once the barrier's end has been heard, whatever it was."""
            await async_wait_for(lambda: barrier.state != "processing")
            del worker.plugins["shuffle"]  # it is closed already
            await worker.close()

        async def barrier(**asked: Any) -> Any:
            """Have the other worker begin to leave: its plugins go first."""
            handlers["shuffle_barrier"] = ours
            ts = scheduler.tasks[barrier_key(asked["id"])]
            (leaving,) = (worker for worker in found.workers.values() if worker.address != ts.processing_on.address)
            await leaving.plugins["shuffle"].teardown(leaving)
            left.append(asyncio.create_task(leave(leaving, ts)))
            return await ours(**asked)

        handlers["shuffle_barrier"] = barrier
        assert await asyncio.wait_for(shuffled(found), 60) == sum(range(ROWS))
        await asyncio.gather(*left)
        assert len(left) == 1
