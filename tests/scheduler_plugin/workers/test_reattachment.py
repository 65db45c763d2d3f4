"""Reattachment of running tasks after a removed worker reconnects."""

from __future__ import annotations

import dask
import pytest
from distributed import Worker, get_worker, metrics

from computemesh.node_agent.worker.dask_compat import intercept_close
from computemesh.node_agent.worker.reconnect import DetachedTasks
from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

NODES = (node("laptop"), node("desk"))
PREFER_LAPTOP = {"workers": ["laptop"], "allow_other_workers": True}


def wait_for_worker_latch(value):
    return held(value, get_worker().name)


def fail_after_latch(name):
    held(None, name)
    raise OSError("the connection that it used is gone")


async def disconnect_laptop(cluster: Mesh) -> None:
    """Remove the laptop's worker from the scheduler while all its tasks are running."""
    worker = cluster.workers["laptop"]
    await async_wait_for(lambda: worker.state.executing and not worker.state.ready)
    intercept_close(worker)
    await cluster.scheduler.remove_worker(worker.address, stimulus_id="test", expected=True, close=False)


async def reconnect_laptop(cluster: Mesh, cancelled: list[str] | None = None) -> None:
    """Reconnect the laptop. If `cancelled` is given, bypass the reattachment query and collect cancelled keys in it."""
    if cancelled is not None:
        cluster.scheduler.handlers["mesh_can_reattach"] = lambda node, keys: True
    detached = DetachedTasks((cancelled if cancelled is not None else []).append)
    assert await detached.detach(cluster.workers["laptop"], metrics.time())
    worker = Worker(cluster.scheduler.address, name="laptop", nthreads=2)
    detached.attach(worker)
    await cluster.cluster.start_worker(worker)


async def test_reattach_as_duplicate():
    first, second = latch("laptop"), latch("desk")
    async with mesh("laptop", "desk", nodes=NODES) as cluster:
        task = cluster.client.submit(wait_for_worker_latch, 5, **PREFER_LAPTOP)
        await disconnect_laptop(cluster)
        await async_wait_for(lambda: cluster.workers["desk"].state.executing)
        await reconnect_laptop(cluster)
        await async_wait_for(lambda: task.key in cluster.plugin.recovery.duplicates.by_key)
        first.set()
        assert await task == 5
        assert cluster.count_results([task]) == {"laptop": 1}
        (failure,) = cluster.plugin.recovery.failures.newest(5)
        assert (failure["recovery_node"], failure["seconds"]) == ("laptop", 0.0)
        second.set()
        cluster.workers["laptop"].validate_state()


async def test_reattach_as_primary():
    release = latch("latch")
    async with mesh("laptop", nodes=NODES) as cluster:
        task = cluster.client.submit(held, 5)
        other = cluster.client.submit(held, 6)
        await async_wait_for(lambda: len(cluster.workers["laptop"].active_threads) == 2)
        threads = dict(cluster.workers["laptop"].active_threads)
        await disconnect_laptop(cluster)
        assert cluster.state(task) in ("no-worker", "queued")
        await reconnect_laptop(cluster)
        await async_wait_for(lambda: len(cluster.workers["laptop"].active_keys) == 2)
        assert cluster.workers["laptop"].active_threads == threads, "the tasks were not restarted"
        release.set()
        assert await cluster.client.gather([task, other]) == [5, 6]


async def test_reattach_finished_task():
    release = latch("latch")
    async with mesh("laptop", nodes=NODES) as cluster:
        task = cluster.client.submit(held, 5)
        await disconnect_laptop(cluster)
        worker = cluster.workers["laptop"]
        worker.batched_stream.send = lambda *_: None
        release.set()
        await async_wait_for(lambda: task.key in worker.data)
        latch("latch")  # A second attempt would block.
        await reconnect_laptop(cluster)
        assert await task == 5
        cluster.plugin.lifecycle.reattachment.reconcile()
        assert await cluster.client.submit(int, 7) == 7, "the worker has processed all earlier messages"
        assert await cluster.client.submit(int, task) == 5, "the worker still has the result"


async def test_reattached_failure_is_retried():
    first = latch("first")
    async with mesh("laptop", nodes=NODES) as cluster:
        task = cluster.client.submit(fail_after_latch, "first")
        await disconnect_laptop(cluster)
        await reconnect_laptop(cluster)
        await async_wait_for(lambda: cluster.workers["laptop"].active_keys)
        second = latch("first")
        first.set()
        await async_wait_for(lambda: cluster.workers["laptop"].active_threads and not task.done())
        second.set()
        with pytest.raises(OSError, match="is gone"):
            await task


async def test_reused_key_is_not_reattached():
    first = latch("first")
    async with mesh("laptop", nodes=NODES) as cluster:
        old = cluster.client.submit(held, "old", "first", key="work")
        await disconnect_laptop(cluster)
        old.release()
        await async_wait_for(lambda: "work" not in cluster.scheduler.tasks)
        latch("second").set()
        new = cluster.client.submit(held, "new", "second", key="work")
        cancelled: list[str] = []
        await reconnect_laptop(cluster, cancelled)
        first.set()
        assert await new == "new"
        assert cancelled == ["work"]


async def test_unstoppable_task_rejects_worker():
    first = latch("first")
    async with mesh("laptop", "desk", nodes=NODES) as cluster:
        ReconnectHandler(cluster.plugin.adapter, cluster.plugin.lifecycle.reattachment.can_reattach_any)
        with dask.annotate(mesh={"speculation": False}):
            exclusive = cluster.client.submit(held, 5, "first", **PREFER_LAPTOP)
        duplicable = cluster.client.submit(held, 6, "first", **PREFER_LAPTOP)
        await disconnect_laptop(cluster)
        await async_wait_for(lambda: len(cluster.workers["desk"].state.executing) == 2)
        assert not await DetachedTasks(lambda _: None).detach(cluster.workers["laptop"], metrics.time()), (
            "the query is denied"
        )
        with pytest.raises(RuntimeError, match="failed to start"):
            await reconnect_laptop(cluster, [])
        first.set()
        assert await cluster.client.gather([exclusive, duplicable]) == [5, 6]
        assert cluster.count_results([exclusive, duplicable]) == {"desk": 2}
