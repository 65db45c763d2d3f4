"""Draining, placement explanations and signals to task processes."""

from __future__ import annotations

import asyncio

import dask
import pytest

from computemesh.models.node import HarvestState
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


def double(x):
    return x * 2


async def test_drain_moves_tasks_and_results(saturation):
    config = {"distributed__scheduler__worker_saturation": saturation}
    async with mesh(("old", 1), nodes=(node("old"), node("new")), **config) as cluster:
        release = latch("release")
        inputs = cluster.client.map(double, range(5))
        await cluster.client.gather(inputs)
        old = cluster.scheduler.workers[cluster.workers["old"].address]
        with dask.annotate(mesh={"cpu": 1}):
            dependents = cluster.client.map(held, inputs, name="release")
        await async_wait_for(lambda: cluster.workers["old"].state.executing)
        await cluster.join("new", 2)
        drain = asyncio.create_task(cluster.plugin.lifecycle.drainer.drain("old"))
        await async_wait_for(lambda: len(old.processing) == 1)
        assert not drain.done()
        assert old.status.name == "paused"
        release.set()
        response = await asyncio.wait_for(drain, DEFAULT_TIMEOUT)
        assert response == {"node": "old", "empty": True, "running": 0, "unreplicated": 0, "bytes": 0}
        assert await cluster.client.gather(dependents) == [0, 2, 4, 6, 8]
        assert all(len(cluster.scheduler.tasks[future.key].who_has) >= 1 for future in inputs)
        await cluster.workers["old"].close()
        assert await cluster.client.gather(inputs) == [0, 2, 4, 6, 8]


async def test_drain_without_recipients(monkeypatch):
    monkeypatch.setattr("computemesh.scheduler_plugin.workers.drain.RETRY_INTERVAL", 0.05)
    async with mesh("only", nodes=(node("only"),)) as cluster:
        futures = cluster.client.map(double, range(3))
        await cluster.client.gather(futures)
        response = await cluster.plugin.lifecycle.drainer.drain("only")
        assert (response["empty"], response["running"], response["unreplicated"]) == (False, 0, 3)


async def test_drain_timeout_reports_remaining():
    release = latch("latch")
    async with mesh(("old", 1), nodes=(node("old"), node("new"))) as cluster:
        done = cluster.client.submit(len, "four", key="done")
        await done
        running = cluster.client.submit(held, 1, key="running")
        await async_wait_for(lambda: cluster.workers["old"].state.executing_count == 1)
        drain = asyncio.create_task(cluster.plugin.lifecycle.drainer.drain("old", 0.2))
        await asyncio.sleep(0)
        remaining = cluster.plugin.lifecycle.drainer.get_remaining("old")
        assert (remaining["running"], remaining["unreplicated"], remaining["bytes"] > 0) == (1, 1, True)
        assert await drain == {**remaining, "empty": False}
        assert not cluster.plugin.lifecycle.drainer.active_drains
        release.set()
        assert await running == 1


async def test_drain_without_worker():
    async with mesh("a", nodes=(node("a"), node("b"))) as cluster:
        assert (await cluster.plugin.lifecycle.drainer.drain("b"))["empty"]


async def test_why_explains_placement():
    nodes = (node("fast", 4.0), node("slow", 1.0), node("laptop", harvest=HarvestState.IN_USE), node("away"))
    async with mesh("fast", "slow", "laptop", nodes=nodes) as cluster:
        future = cluster.client.submit(double, 1)
        await future
        explanation = await cluster.client.scheduler.mesh_why(key=future.key)
        assert explanation["state"] == "memory"
        assert explanation["chosen"]["node"] == "fast"
        assert explanation["chosen"]["scores"]["cpu"] == 1.0
        assert [entry["node"] for entry in explanation["eligible"]] == ["fast", "slow"]
        assert explanation["eligible"][0]["penalty"] < explanation["eligible"][1]["penalty"]
        reasons = {entry["node"]: list(entry["reasons"]) for entry in explanation["excluded"]}
        assert reasons == {"laptop": ["is in use by its owner"], "away": ["has no worker"]}
        assert "ran on fast" in explanation["message"]


async def test_why_unknown_key():
    async with mesh("a", nodes=(node("a"),)) as cluster:
        explanation = await cluster.client.scheduler.mesh_why(key="nothing-1")
        assert explanation["state"] == "unknown"
        assert "never submitted" in explanation["message"]


async def test_why_parses_tuple_key():
    import dask.array as da

    async with mesh("a", nodes=(node("a"),)) as cluster:
        array = cluster.client.persist(da.ones(4, chunks=2))
        await async_wait_for(lambda: any(isinstance(key, tuple) for key in cluster.plugin.placement.history))
        key = next(key for key in cluster.plugin.placement.history if isinstance(key, tuple))
        assert (await cluster.client.scheduler.mesh_why(key=str(key)))["chosen"]["node"] == "a"
        del array


async def test_placement_history_is_bounded():
    async with mesh("a", nodes=(node("a"),), computemesh__placement__history_size=10) as cluster:
        await cluster.client.gather(cluster.client.map(double, range(50)))
        assert 5 <= len(cluster.plugin.placement.history) <= 10


async def test_thread_tasks_get_no_signals():
    async with mesh(("thread", 1), nodes=(node("thread"), node("process"))) as cluster:
        release = latch("release")
        future = cluster.client.submit(held, 1, name="release")
        await async_wait_for(lambda: cluster.state(future) == "processing")
        assert not await cluster.client.scheduler.mesh_signal_tasks(keys=[future.key], action="kill")
        release.set()
        await future


async def test_process_tasks_get_signals():
    from concurrent.futures import ThreadPoolExecutor

    signals = []
    async with mesh(("thread", 1), nodes=(node("thread"), node("process"))) as cluster:
        worker = await cluster.join(
            "process", 1, metrics={"mesh": lambda worker: {"executors": ["process"]}},
            executor={"process": ThreadPoolExecutor(1)},
        )  # fmt: skip
        worker.stream_handlers["mesh-signal-task"] = lambda key, action, **_: signals.append((key, action))
        release = latch("release")
        with dask.annotate(mesh={"executor": "process", "timeout": "1 min"}):
            future = cluster.client.submit(held, 1, name="release")
        await async_wait_for(lambda: cluster.state(future) == "processing")
        ts = cluster.scheduler.tasks[future.key]
        assert ts.processing_on.name == "process"
        assert ts.annotations["executor"] == "process"
        assert ts.annotations["mesh"]["timeout"] == 60
        assert list(await cluster.client.scheduler.mesh_signal_tasks(keys=[future.key], action="interrupt")) == [
            future.key
        ]
        await async_wait_for(lambda: signals)
        assert signals == [(future.key, "interrupt")]
        release.set()
        assert await future == 1


async def test_process_task_falls_back_to_thread():
    async with mesh("a", nodes=(node("a"),)) as cluster:
        with dask.annotate(mesh={"executor": "process"}):
            future = cluster.client.submit(double, 1)
        assert await future == 2


async def test_unknown_signal_is_rejected():
    async with mesh("a", nodes=(node("a"),)) as cluster:
        with pytest.raises(ValueError, match="'stop'"):
            await cluster.client.scheduler.mesh_signal_tasks(keys=[], action="stop")


async def test_retries_option():
    async with mesh("a", nodes=(node("a"),)) as cluster:
        with dask.annotate(mesh={"retries": 3}):
            future = cluster.client.submit(double, 1)
        await future
        assert cluster.scheduler.tasks[future.key].retries == 3
