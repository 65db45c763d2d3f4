"""Node scores and speeds in placement, work stealing and replication."""

from __future__ import annotations

import dask
import pytest

from computemesh.models.node import Reliability
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

GOOD = node("good", reliability=Reliability(clean_exits=50.0))
POOR = node("poor", sample={"ram_free": 10**9, "cpu": 70.0}, reliability=Reliability(failures=50.0))


def double(x, *_):
    return x * 2


def make_large_result(_):
    return bytes(50_000_000)


async def test_single_task_prefers_best_node():
    async with mesh("poor", "good", nodes=(POOR, GOOD)) as cluster:
        for number in range(6):
            future = cluster.client.submit(double, number)
            await future
            assert cluster.count_results([future]) == {"good": 1}


async def test_free_threads_outweigh_score(saturation):
    async with mesh(
        ("poor", 2), ("good", 2), nodes=(POOR, GOOD), distributed__scheduler__worker_saturation=saturation
    ) as cluster:
        release = latch("release")
        futures = [cluster.client.submit(held, number, name="release", pure=False) for number in range(4)]
        await async_wait_for(lambda: all(cluster.state(future) == "processing" for future in futures))
        busy = {ws.name: len(ws.processing) for ws in cluster.scheduler.workers.values()}
        assert busy == {"poor": 2, "good": 2}
        release.set()
        await cluster.client.gather(futures)


async def test_queued_tasks_prefer_best_node():
    async with mesh(("poor", 2), ("good", 2), nodes=(POOR, GOOD)) as cluster:
        await cluster.client.gather(cluster.client.map(double, range(40)))
        first = cluster.plugin.placement.history.newest(1_000)[-1]
        assert first[1][0] == "good"


async def test_locality_outweighs_score():
    async with mesh("poor", "good", nodes=(POOR, GOOD)) as cluster:
        data = cluster.client.submit(make_large_result, 0, workers=["poor"])
        await data
        dependent = cluster.client.submit(len, data)
        assert await dependent == 50_000_000
        assert cluster.count_results([dependent]) == {"poor": 1}


async def test_score_breaks_locality_tie():
    keep_copies = {"distributed__scheduler__active_memory_manager__start": False}
    async with mesh("poor", "good", nodes=(POOR, GOOD), **keep_copies) as cluster:
        [data] = await cluster.client.scatter([list(range(1000))], broadcast=True)
        for number in range(4):
            future = cluster.client.submit(double, data, number, pure=False)
            await future
            assert cluster.count_results([future]) == {"good": 1}


async def test_fast_node_steals_work():
    async with mesh(
        ("slow", 1),
        nodes=(node("slow", 1.0), node("fast", 8.0)),
        distributed__scheduler__worker_saturation=float("inf"),
    ) as cluster:
        release = latch("release")
        futures = cluster.client.map(held, range(40), name="release")
        slow = cluster.scheduler.workers[cluster.workers["slow"].address]
        await async_wait_for(lambda: len(slow.processing) == 40)
        await cluster.join("fast", 1)
        await async_wait_for(lambda: len(slow.processing) <= 32)
        release.set()
        assert await cluster.client.gather(futures) == list(range(40))


async def test_slow_node_does_not_steal():
    async with mesh(
        ("fast", 1), ("slow", 1), nodes=(node("fast", 16.0), node("slow", 1.0)),
        distributed__scheduler__work_stealing_interval="1h",
    ) as cluster:  # fmt: skip
        release = latch("release")
        futures = cluster.client.map(held, range(3), name="release", workers=["fast"], allow_other_workers=True)
        await async_wait_for(lambda: len(cluster.scheduler.workers[cluster.workers["fast"].address].processing) == 3)
        for future in futures:
            cluster.scheduler.tasks[future.key].worker_restrictions = None
        stealing = cluster.scheduler.extensions["stealing"]
        stealing.balance()
        assert not stealing.in_flight
        release.set()
        await cluster.client.gather(futures)


async def test_stealing_respects_requirements():
    nodes = (node("lab", gpus=(24,)), node("desk"), node("late", gpus=(24,)))
    async with mesh(
        ("lab", 1), ("desk", 1), nodes=nodes, distributed__scheduler__worker_saturation=float("inf")
    ) as cluster:
        release = latch("release")
        first = cluster.client.submit(double, 1, workers=["lab"])
        await first
        with dask.annotate(mesh={"gpu": 0.1}):
            futures = [cluster.client.submit(held, number, "release", first, pure=False) for number in range(9)]
        lab = cluster.scheduler.workers[cluster.workers["lab"].address]
        await async_wait_for(lambda: len(lab.processing) == 9)
        await cluster.join("late", 1)
        await async_wait_for(lambda: len(lab.processing) < 9)
        assert not cluster.scheduler.workers[cluster.workers["desk"].address].processing
        reservation_count = sum(len(info.reservations) for info in cluster.plugin.registry.workers.values())
        release.set()
        await cluster.client.gather(futures)
        assert reservation_count >= 9
        assert not cluster.plugin.placement.constraints.has_reservations()
        assert set(cluster.count_results(futures)) == {"lab", "late"}


async def test_replicas_prefer_better_nodes():
    nodes = (POOR, GOOD, node("home"))
    async with mesh("home", "poor", "good", nodes=nodes) as cluster:
        future = cluster.client.submit(double, 1, workers=["home"])
        await future
        amm = cluster.scheduler.extensions["amm"]
        amm.workers_memory = dict.fromkeys(cluster.scheduler.workers.values(), 0)
        ts = cluster.scheduler.tasks[future.key]
        assert amm._find_recipient(ts, None, set()).name == "good"
        del amm.workers_memory


@pytest.mark.parametrize("speeds", [(1.0, 1.0), (1.0, 8.0)])
async def test_last_schedulable_node_gets_queue(speeds):
    """Queued tasks must not wait for a faster node that has become unschedulable."""
    from computemesh.models.node import HarvestState

    first, second = speeds
    nodes = (node("one", first), node("two", second))
    async with mesh(("one", 1), ("two", 1), nodes=nodes) as cluster:
        release = latch("release")
        futures = cluster.client.map(held, range(20), name="release")
        await async_wait_for(lambda: cluster.scheduler.queued)
        cluster.plugin.set_nodes([nodes[0], node("two", second, harvest=HarvestState.IN_USE)])
        release.set()
        assert await cluster.client.gather(futures) == list(range(20))


async def test_long_tasks_wait_for_fast_node():
    durations = {"distributed__scheduler__default_task_durations": {"held": "10s"}}
    async with mesh(("fast", 1), ("slow", 1), nodes=(node("fast", 20.0), node("slow", 1.0)), **durations) as cluster:
        release = latch("release")
        futures = cluster.client.map(held, range(6), name="release")
        fast = cluster.scheduler.workers[cluster.workers["fast"].address]
        slow = cluster.scheduler.workers[cluster.workers["slow"].address]
        await async_wait_for(lambda: len(fast.processing) == 1)
        assert not slow.processing
        assert len(cluster.scheduler.queued) == 5
        release.set()
        assert await cluster.client.gather(futures) == list(range(6))
