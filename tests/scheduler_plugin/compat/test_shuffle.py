"""A P2P shuffle survives stale messages, broken connections and departing workers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import dask
import pytest
from distributed import Future, Status, Worker
from distributed.comm import CommClosedError
from distributed.scheduler import TaskState
from distributed.shuffle._core import ShuffleRun, barrier_key, id_from_key

from computemesh.scheduler_plugin.compat.shuffle import MAX_RESTARTS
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


def submit_join(cluster: Mesh) -> Future:
    """Submit a join of two shuffled tables and return the future of its sum."""
    pd = pytest.importorskip("pandas")
    dd = pytest.importorskip("dask.dataframe")
    with dask.config.set({"dataframe.shuffle.method": "p2p"}):
        left, right = (dd.from_pandas(pd.DataFrame({"key": range(ROWS), x: range(ROWS)}), npartitions=2) for x in "ab")
        joined = left.merge(right, on="key", broadcast=False)
        return cluster.client.compute((joined.a + joined.b).sum())


def submit_rechunk(cluster: Mesh) -> Future:
    """Submit a rechunk whose transfer tasks are fused with their inputs, and return the future of its sum."""
    da = pytest.importorskip("dask.array")
    array = da.arange(ROWS, chunks=20)[:, None] * da.ones((1, 2), dtype=int, chunks=2)
    return cluster.client.compute((array + 0).rechunk((ROWS, 1), method="p2p").sum())


def fail_barrier(cluster: Mesh, times: int) -> list[int]:
    """Make the next barriers fail. Return the list to which the run IDs of all barriers are appended."""
    original, run_ids = cluster.scheduler.handlers["shuffle_barrier"], []

    async def barrier(**message: Any) -> Any:
        run_ids.append(message["run_id"])
        if len(run_ids) <= times:
            raise OSError("injected")
        return await original(**message)

    cluster.scheduler.handlers["shuffle_barrier"] = barrier
    return run_ids


async def test_barrier_result_arrives_after_restart() -> None:
    """A partition delays a fetch of the barrier's result, while the loss of a third worker restarts the shuffle."""
    # The delayed fetch blocks others from the same worker, so transfer tasks must stay with their inputs.
    async with mesh("n1", "n2", "n3", distributed__scheduler__work_stealing=False) as cluster:
        delayed, deliver = asyncio.get_running_loop().create_future(), asyncio.Event()

        def delay_first_barrier_fetch(worker: Worker) -> None:
            original = worker.gather_dep

            async def gather_dep(source: str, keys: Any, *args: Any, **kwargs: Any) -> Any:
                response = await original(source, keys, *args, **kwargs)
                if not delayed.done() and (key := next(filter(id_from_key, keys), None)):
                    delayed.set_result((worker, source, key))
                    await deliver.wait()
                return response

            worker.gather_dep = gather_dep

        for worker in cluster.workers.values():
            delay_first_barrier_fetch(worker)
        future = submit_shuffle(cluster)
        receiver, source, key = await delayed
        fetch = receiver.state.tasks[key]
        (third,) = (worker for worker in cluster.workers.values() if worker.address not in (receiver.address, source))
        await third.close()
        await async_wait_for(lambda: any(entry[:4:3] == (key, "cancelled") for entry in receiver.state.log))
        await async_wait_for(lambda: fetch.state != "cancelled")  # The new run needs the key.
        deliver.set()
        assert await asyncio.wait_for(future, 60) == sum(range(ROWS))


@pytest.mark.parametrize("method", ["add_partition", "barrier", "get_output_partition"])
@pytest.mark.parametrize("submit", [submit_join, submit_rechunk])
async def test_broken_connection(
    submit: Callable[[Mesh], Future], method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, errors = getattr(ShuffleRun, method), iter([CommClosedError("injected")])

    def fail_once(*args: Any, **kwargs: Any) -> Any:
        if error := next(errors, None):
            raise error
        return original(*args, **kwargs)

    monkeypatch.setattr(ShuffleRun, method, fail_once)
    async with mesh("n1", "n2") as cluster:
        assert await asyncio.wait_for(submit(cluster), 60) == 2 * sum(range(ROWS))
    assert not list(errors)


async def test_restarts_are_limited() -> None:
    async with mesh("n1") as cluster:
        run_ids = fail_barrier(cluster, times=100)
        with pytest.raises(RuntimeError, match="failed during barrier phase"):
            await asyncio.wait_for(submit_shuffle(cluster), 60)
        assert len(set(run_ids)) == 1 + MAX_RESTARTS


async def test_restarted_join_avoids_closing_worker() -> None:
    async with mesh("n1", "n2") as cluster:
        scheduler, departing = cluster.scheduler, cluster.workers["n2"]
        original, runs = scheduler.handlers["shuffle_barrier"], scheduler.extensions["shuffle"].active_shuffles

        async def barrier(**message: Any) -> Any:
            if departing.status is Status.running:
                await async_wait_for(lambda: len(runs) == 2 or departing.status is not Status.running)
                departing.status = Status.closing_gracefully
            await async_wait_for(lambda: len(scheduler.running) == 1)
            if departing.address in runs[message["id"]].run_spec.worker_for.values():
                raise OSError("injected")
            return await original(**message)

        scheduler.handlers["shuffle_barrier"] = barrier
        assert await asyncio.wait_for(submit_join(cluster), 60) == 2 * sum(range(ROWS))


async def test_worker_loss_resets_limit() -> None:
    async with mesh("n1", "n2") as cluster:
        scheduler = cluster.scheduler
        run_ids = fail_barrier(cluster, times=2 * MAX_RESTARTS)
        original = scheduler.handlers["shuffle_barrier"]

        async def barrier(**message: Any) -> Any:
            if len(run_ids) == MAX_RESTARTS and len(scheduler.workers) == 2:
                await scheduler.remove_worker(cluster.workers["n2"].address, stimulus_id="lost")
            return await original(**message)

        scheduler.handlers["shuffle_barrier"] = barrier
        assert await asyncio.wait_for(submit_shuffle(cluster), 60) == sum(range(ROWS))


async def test_merge_error_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def merge_chunk(*args: Any, **kwargs: Any) -> None:
        raise ValueError("cannot merge")

    async with mesh("n1") as cluster:
        run_ids = fail_barrier(cluster, times=0)
        future = submit_join(cluster)
        monkeypatch.setattr("dask.dataframe.multi.merge_chunk", merge_chunk)
        with pytest.raises(ValueError, match="cannot merge"):
            await asyncio.wait_for(future, 60)
        assert len(run_ids) == 2  # One run for each table.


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
            """Report the other worker's status and tear down its shuffle plugin, as closing it does."""
            handlers["shuffle_barrier"] = original
            ts = scheduler.tasks[barrier_key(message["id"])]
            (departing,) = (worker for worker in cluster.workers.values() if worker.address != ts.processing_on.address)
            departing.status = Status.closing_gracefully
            await departing.plugins["shuffle"].teardown(departing)
            close_tasks.append(asyncio.create_task(close_worker(departing, ts)))
            return await original(**message)

        handlers["shuffle_barrier"] = barrier
        assert await asyncio.wait_for(submit_shuffle(cluster), 60) == sum(range(ROWS))
        await asyncio.gather(*close_tasks)
        assert len(close_tasks) == 1
