"""Unschedulable nodes receive neither tasks nor data."""

from __future__ import annotations

import dask
import dask.array as da
import dask.bag as db
import dask.dataframe as dd
import pandas as pd
import pytest

from computemesh.models.node import HarvestState, Health
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

SCHEDULABLE = node("desk")
UNSCHEDULABLE = {
    "owner": node("laptop", harvest=HarvestState.IN_USE),
    "suspected": node("laptop", health=Health.SUSPECTED),
    "battery": node("laptop", sample={"battery": 30.0, "charging": False}),
    "cordoned": node("laptop", cordoned=True),
    "hot": node("laptop", sample={"temperature": 99.0}),
    "refused": node("laptop", rejection_reason="cannot be reached from its peers"),
}


def double(x):
    return 2 * x


async def by_submit(client):
    return [client.submit(double, i, pure=False) for i in range(3)]


async def by_map(client):
    return client.map(double, range(40))


async def by_delayed(client):
    leaves = [dask.delayed(double)(i) for i in range(20)]
    return [client.compute(dask.delayed(sum)(leaves))]


async def by_array(client):
    return [client.compute((da.ones((400, 400), chunks=(50, 50)) + 1).sum())]


async def by_dataframe(client):
    frame = dd.from_pandas(pd.DataFrame({"a": range(200), "b": [0, 1] * 100}), npartitions=20)
    return [client.compute(frame.groupby("b").a.sum())]


async def by_bag(client):
    return [client.compute(db.from_sequence(range(100), npartitions=20).map(double).sum())]


async def by_scatter(client):
    return list(await client.scatter(list(range(10))))


SUBMIT_METHODS = [by_submit, by_map, by_delayed, by_array, by_dataframe, by_bag, by_scatter]


@pytest.mark.parametrize("submit", SUBMIT_METHODS)
async def test_unschedulable_node_gets_no_work(submit, saturation):
    async with mesh(
        "desk",
        "laptop",
        nodes=(SCHEDULABLE, UNSCHEDULABLE["owner"]),
        distributed__scheduler__worker_saturation=saturation,
    ) as cluster:
        futures = await submit(cluster.client)
        await cluster.client.gather(futures)
        assert not cluster.workers["laptop"].data
        assert not [
            t
            for t in cluster.scheduler.transition_log
            if t.finish == "processing" and _get_placed_node(cluster, t.key) == "laptop"
        ]


def _get_placed_node(cluster, key):
    placement = cluster.plugin.placement.history.get(key)
    return placement[0] if placement else None


@pytest.mark.parametrize("reason", UNSCHEDULABLE)
async def test_task_waits_until_schedulable(reason):
    async with mesh("laptop", nodes=(UNSCHEDULABLE[reason],)) as cluster:
        future = cluster.client.submit(double, 1)
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        assert cluster.why(future)["excluded"][0]["node"] == "laptop"
        cluster.plugin.set_nodes([node("laptop")])
        assert await future == 2


async def test_worker_cannot_override_pause():
    async with mesh("desk", "laptop", nodes=(SCHEDULABLE, UNSCHEDULABLE["owner"])) as cluster:
        laptop = cluster.scheduler.workers[cluster.workers["laptop"].address]
        cluster.workers["laptop"].status = type(laptop.status).paused
        await async_wait_for(lambda: cluster.plugin.registry.workers[laptop.address].reported_status == "paused")
        cluster.workers["laptop"].status = type(laptop.status).running
        await async_wait_for(lambda: cluster.plugin.registry.workers[laptop.address].reported_status == "running")
        assert laptop.status.name == "paused"
        assert laptop not in cluster.scheduler.running


async def test_self_paused_worker_stays_paused():
    async with mesh("desk", "laptop", nodes=(SCHEDULABLE, UNSCHEDULABLE["owner"])) as cluster:
        laptop = cluster.scheduler.workers[cluster.workers["laptop"].address]
        cluster.workers["laptop"].status = type(laptop.status).paused
        await async_wait_for(lambda: cluster.plugin.registry.workers[laptop.address].reported_status == "paused")
        cluster.plugin.set_nodes([SCHEDULABLE, node("laptop")])
        assert laptop.status.name == "paused"
        cluster.workers["laptop"].status = type(laptop.status).running
        await async_wait_for(lambda: laptop.status.name == "running")


async def test_unschedulable_node_does_not_steal():
    async with mesh(("desk", 1), ("laptop", 1), nodes=(SCHEDULABLE, UNSCHEDULABLE["owner"])) as cluster:
        release = latch("release")
        desk = cluster.workers["desk"].address
        futures = cluster.client.map(held, range(30), name="release", workers=[desk], allow_other_workers=True)
        await async_wait_for(lambda: len(cluster.scheduler.workers[desk].processing) == 30)
        cluster.scheduler.extensions["stealing"].balance()
        assert not cluster.scheduler.extensions["stealing"].in_flight
        release.set()
        await cluster.client.gather(futures)
        assert cluster.count_results(futures) == {"desk": 30}


async def test_unschedulable_node_gets_no_replicas():
    async with mesh("desk", "lab", "laptop", nodes=(SCHEDULABLE, node("lab"), UNSCHEDULABLE["owner"])) as cluster:
        futures = await cluster.client.scatter({f"x{i}": bytes(1000) for i in range(8)})
        await cluster.client.replicate(list(futures.values()))
        await cluster.client.rebalance()
        await cluster.client.rebalance(list(futures.values()), workers=[w.address for w in cluster.workers.values()])
        assert not cluster.workers["laptop"].data
        assert set(cluster.count_results(futures.values())) <= {"desk", "lab"}


@pytest.mark.parametrize("stealing", [True, False])
async def test_queued_tasks_move_when_owner_returns(stealing):
    setting = {"distributed__scheduler__work_stealing": stealing}
    async with mesh(("desk", 1), ("laptop", 1), nodes=(SCHEDULABLE, node("laptop")), **setting) as cluster:
        release = latch("release")
        laptop = cluster.scheduler.workers[cluster.workers["laptop"].address]
        cluster.plugin.set_nodes([node("desk", harvest=HarvestState.IN_USE), node("laptop")])
        futures = cluster.client.map(held, range(10), name="release", workers=["desk", "laptop"])
        await async_wait_for(
            lambda: len(cluster.workers["laptop"].state.executing) == 1 and len(laptop.processing) == 10
        )
        cluster.plugin.set_nodes([SCHEDULABLE, node("laptop")])
        cluster.plugin.set_nodes([SCHEDULABLE, node("laptop", harvest=HarvestState.IN_USE)])
        await async_wait_for(lambda: len(laptop.processing) == 1)
        release.set()
        assert await cluster.client.gather(futures) == list(range(10))
        assert cluster.count_results(futures) == {"desk": 9, "laptop": 1}
