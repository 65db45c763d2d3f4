"""A worker that was given up comes back with what it still runs: what is wanted of that counts, once, and no more."""

from __future__ import annotations

import dask
import pytest
from distributed import Worker, get_worker

from computemesh.node_agent.worker.dask_compat import intercept_close
from computemesh.node_agent.worker.reconnect import DetachedTasks
from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

NODES = (node("laptop"), node("desk"))
THERE = {"workers": ["laptop"], "allow_other_workers": True}


def held_here(value):
    return held(value, get_worker().name)


def fails(name):
    held(None, name)
    raise OSError("the connection that it used is gone")


async def falls_asleep(m: Mesh) -> None:
    """Let the scheduler give the laptop up while it is in the middle of all that it has."""
    worker = m.workers["laptop"]
    await async_wait_for(lambda: worker.state.executing and not worker.state.ready)
    intercept_close(worker)
    await m.scheduler.remove_worker(worker.address, stimulus_id="test", expected=True, close=False)


async def wakes(m: Mesh, ended: list[str] | None = None) -> None:
    """Let the laptop register anew, as its process does; with `ended` nobody told it before whether that is of use."""
    if ended is not None:
        m.scheduler.handlers["mesh_can_reattach"] = lambda node, keys: True
    kept = DetachedTasks((ended if ended is not None else []).append)
    assert await kept.detach(m.workers["laptop"])
    worker = Worker(m.scheduler.address, name="laptop", nthreads=2)
    kept.attach(worker)
    await m.cluster.start_worker(worker)


async def test_a_run_that_went_on_counts_though_its_task_has_begun_elsewhere():
    first, second = latch("laptop"), latch("desk")
    async with mesh("laptop", "desk", nodes=NODES) as m:
        task = m.client.submit(held_here, 5, **THERE)
        await falls_asleep(m)
        await async_wait_for(lambda: m.workers["desk"].state.executing)
        await wakes(m)
        await async_wait_for(lambda: task.key in m.plugin.recovery.duplicates.by_key)
        first.set()
        assert await task == 5
        assert m.ran([task]) == {"laptop": 1}
        (loss,) = m.plugin.recovery.failures.newest(5)
        assert (loss["recovery_node"], loss["seconds"]) == ("laptop", 0.0)
        second.set()
        m.workers["laptop"].validate_state()


async def test_a_run_that_went_on_is_joined_when_its_task_has_begun_nowhere():
    gate = latch("latch")
    async with mesh("laptop", nodes=NODES) as m:
        task = m.client.submit(held, 5)
        begun = m.client.submit(held, 6)
        await async_wait_for(lambda: len(m.workers["laptop"].active_threads) == 2)
        threads = dict(m.workers["laptop"].active_threads)
        await falls_asleep(m)
        assert m.state(task) in ("no-worker", "queued")
        await wakes(m)
        await async_wait_for(lambda: len(m.workers["laptop"].active_keys) == 2)
        assert m.workers["laptop"].active_threads == threads, "the same runs"
        gate.set()
        assert await m.client.gather([task, begun]) == [5, 6]


async def test_what_had_just_ended_counts_too():
    gate = latch("latch")
    async with mesh("laptop", nodes=NODES) as m:
        task = m.client.submit(held, 5)
        await falls_asleep(m)
        worker = m.workers["laptop"]
        worker.batched_stream.send = lambda *_: None
        gate.set()
        await async_wait_for(lambda: task.key in worker.data)
        latch("latch")  # another run would wait
        await wakes(m)
        assert await task == 5
        m.plugin.lifecycle.reattachment.reconcile()
        assert await m.client.submit(int, 7) == 7, "the worker has heard what followed from that"
        assert await m.client.submit(int, task) == 5, "and keeps the result"


async def test_a_run_that_fails_after_the_connection_was_gone_blames_nobody():
    first = latch("first")
    async with mesh("laptop", nodes=NODES) as m:
        task = m.client.submit(fails, "first")
        await falls_asleep(m)
        await wakes(m)
        await async_wait_for(lambda: m.workers["laptop"].active_keys)
        second = latch("first")
        first.set()
        await async_wait_for(lambda: m.workers["laptop"].active_threads and not task.done())
        second.set()
        with pytest.raises(OSError, match="is gone"):
            await task


async def test_another_task_of_the_same_key_is_another_task():
    first = latch("first")
    async with mesh("laptop", nodes=NODES) as m:
        old = m.client.submit(held, "old", "first", key="work")
        await falls_asleep(m)
        old.release()
        await async_wait_for(lambda: "work" not in m.scheduler.tasks)
        latch("second").set()
        new = m.client.submit(held, "new", "second", key="work")
        ended: list[str] = []
        await wakes(m, ended)
        first.set()
        assert await new == "new"
        assert ended == ["work"]


async def test_a_worker_with_a_run_that_nobody_can_stop_and_must_not_go_on_is_turned_away():
    first = latch("first")
    async with mesh("laptop", "desk", nodes=NODES) as m:
        ReconnectHandler(m.plugin.adapter, m.plugin.lifecycle.reattachment.can_reattach_any)
        with dask.annotate(mesh={"speculation": False}):
            once = m.client.submit(held, 5, "first", **THERE)
        twice = m.client.submit(held, 6, "first", **THERE)
        await falls_asleep(m)
        await async_wait_for(lambda: len(m.workers["desk"].state.executing) == 2)
        assert not await DetachedTasks(lambda _: None).detach(m.workers["laptop"]), "it is told so when it asks"
        with pytest.raises(RuntimeError, match="failed to start"):
            await wakes(m, [])
        first.set()
        assert await m.client.gather([once, twice]) == [5, 6]
        assert m.ran([once, twice]) == {"desk": 2}
