"""A machine that comes back under another address, and machines that are missing."""

from __future__ import annotations

import dask

from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


async def test_a_nodes_new_worker_takes_the_place_of_one_whose_end_nobody_heard():
    go = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"),)) as m:
        ReconnectHandler(m.plugin.adapter, m.plugin.lifecycle.reattachment.can_reattach_any)
        task = m.client.submit(held, 7, key="work")
        await async_wait_for(lambda: m.state(task) == "processing")
        earlier = m.workers["laptop"]
        later = await m.join("laptop")
        assert list(m.scheduler.workers) == [later.address] != [earlier.address]
        go.set()
        assert await task == 7
        assert m.scheduler.tasks["work"].suspicious == 0


async def test_what_waits_is_summed_up_by_what_it_asks(saturation):
    go = latch("latch")
    async with mesh("desk", nodes=(node("desk"),), distributed__scheduler__worker_saturation=saturation) as m:
        assert m.plugin.diagnostics.queries.demand() == []
        busy = m.client.map(held, range(10))
        with dask.annotate(mesh={"gpu": 1}):
            impossible = m.client.map(held, range(3), pure=False)
        await async_wait_for(lambda: m.state(impossible[2]) == "no-worker" and m.state(busy[9]) != "waiting")
        kinds = {str(kind["requirement"]): kind["tasks"] for kind in m.plugin.diagnostics.queries.demand()}
        assert kinds == {"{'gpu': 1.0}": 3, "{}": 8}
        go.set()
        await m.client.gather(busy)
