"""The slots that the driver grants limit a cluster's use of each node."""

from __future__ import annotations

import dask
import pytest
from distributed import wait

from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


async def test_more_slots_start_queued_tasks():
    release = latch("latch")
    async with mesh(("a", 4), nodes=(node("a", slots=0),), distributed__scheduler__worker_saturation=1.0) as cluster:
        futures = cluster.client.map(held, range(20))
        await async_wait_for(lambda: len(cluster.scheduler.queued) == 20)
        assert list((await cluster.client.nthreads()).values()) == [1]
        for slots in (1, 3, 4):
            cluster.grant(a=slots)
            await async_wait_for(lambda slots=slots: cluster.assigned() == {"a": slots})
            assert cluster.scheduler.identity()["total_threads"] == slots
        release.set()
        assert await cluster.client.gather(futures) == list(range(20))


@pytest.mark.parametrize("options", [{}, {"ram": "1 MB"}], ids=["plain", "constrained"])
async def test_worker_without_slots_only_keeps_data(options, saturation):
    nodes = (node("a", slots=0), node("b", slots=0))
    async with mesh("a", "b", nodes=nodes, distributed__scheduler__worker_saturation=saturation) as cluster:
        data = await cluster.client.scatter(-1, workers=["a"])
        with dask.annotate(mesh=options):
            futures = [cluster.client.submit(abs, data), *cluster.client.map(abs, range(10))]
        await async_wait_for(lambda: len(cluster.scheduler.queued) + len(cluster.scheduler.unrunnable) == 11)
        assert "is waiting for a slot: 2 nodes" in cluster.why(futures[0])["message"]
        cluster.grant(b=1)
        await wait(futures)
        assert cluster.count_results(futures) == {"b": 11}


@pytest.mark.parametrize("delayed_grant", [False, True])
async def test_losing_slots_moves_only_queued_tasks(delayed_grant):
    release = latch("latch")
    nodes = (node("a", slots=1), node("b", slots=0))
    async with mesh(("a", 1), "b", nodes=nodes, distributed__scheduler__work_stealing=False) as cluster:
        running = cluster.client.submit(held, 1)
        await async_wait_for(lambda: cluster.workers["a"].state.executing)
        queued = cluster.client.submit(abs, -2)
        await async_wait_for(lambda: cluster.assigned() == {"a": 2})
        if delayed_grant:
            cluster.grant(a=0)
        cluster.grant(a=0, b=2)
        assert await queued == 2
        assert cluster.assigned() == {"a": 1}
        release.set()
        assert await running == 1
        assert (cluster.count_results([running]), cluster.count_results([queued])) == ({"a": 1}, {"b": 1})


async def test_cores_are_limited_by_slots():
    async with mesh(("a", 4), nodes=(node("a", slots=2),)) as cluster:
        with dask.annotate(mesh={"cpu": 3}):
            future = cluster.client.submit(abs, -1)
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        assert "is waiting for a slot" in cluster.why(future)["message"]
        assert cluster.plugin.diagnostics.queries.tasks()["unschedulable"] == []
        cluster.grant(a=3)
        assert await future == 1


async def test_tasks_spread_as_cluster_grows(saturation):
    latch("latch")
    nodes = tuple(node(name, slots=1) for name in "abcd")
    async with mesh(nodes=nodes, distributed__scheduler__worker_saturation=saturation) as cluster:
        futures = cluster.client.map(held, range(4))
        await async_wait_for(lambda: len(cluster.scheduler.tasks) == len(futures))
        for name in "abcd":
            await cluster.join(name, 1)
        await async_wait_for(lambda: cluster.assigned() == dict.fromkeys("abcd", 1))


async def test_restriction_follows_node():
    async with mesh("a", nodes=(node("a", slots=2), node("b", slots=2))) as cluster:
        future = cluster.client.submit(abs, -1, workers=["b"])
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        for _ in range(2):
            assert [demand.nodes for demand in cluster.report().demand] == [("b",)]
            worker = await cluster.join("b")
            await async_wait_for(lambda: cluster.count_results([future]) == {"b": 1})
            await worker.close()
            await async_wait_for(lambda: cluster.state(future) == "no-worker")


async def test_unregister_restores_threads():
    async with mesh(("a", 4), nodes=(node("a", slots=0),)) as cluster:
        await cluster.scheduler.unregister_scheduler_plugin(cluster.plugin.name)
        assert cluster.scheduler.total_nthreads == 4
        assert await cluster.client.submit(abs, -1) == 1
