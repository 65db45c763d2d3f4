"""Worker replacement after an address change, and the demand summary for waking nodes."""

from __future__ import annotations

import dask

from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


async def test_new_worker_replaces_stale_one():
    release = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"),)) as cluster:
        ReconnectHandler(cluster.plugin.adapter, cluster.plugin.lifecycle.reattachment.can_reattach_any)
        task = cluster.client.submit(held, 7, key="work")
        await async_wait_for(lambda: cluster.state(task) == "processing")
        old_worker = cluster.workers["laptop"]
        new_worker = await cluster.join("laptop")
        assert list(cluster.scheduler.workers) == [new_worker.address] != [old_worker.address]
        release.set()
        assert await task == 7
        assert cluster.scheduler.tasks["work"].suspicious == 0


async def test_demand_is_grouped_by_requirement(saturation):
    release = latch("latch")
    async with mesh("desk", nodes=(node("desk"),), distributed__scheduler__worker_saturation=saturation) as cluster:
        assert cluster.plugin.diagnostics.queries.demand() == []
        busy = cluster.client.map(held, range(10))
        with dask.annotate(mesh={"gpu": 1}):
            impossible = cluster.client.map(held, range(3), pure=False)
        await async_wait_for(
            lambda: cluster.state(impossible[2]) == "no-worker" and cluster.state(busy[9]) != "waiting"
        )
        demand = {str(entry["requirement"]): entry["tasks"] for entry in cluster.plugin.diagnostics.queries.demand()}
        assert demand == {"{'gpu': 1.0}": 3, "{}": 8}
        release.set()
        await cluster.client.gather(busy)
