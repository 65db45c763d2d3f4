"""Each Dask name is patched once, and every route to it reaches all listeners."""

import pytest

from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


async def test_second_patch_is_rejected():
    async with mesh() as cluster:
        with pytest.raises(RuntimeError, match="'remove_worker' is already patched"):
            cluster.plugin.adapter.patches.patch_method(cluster.scheduler, "remove_worker", print)


async def test_unregister_calls_all_listeners():
    latch("latch")
    async with mesh("a", nodes=(node("a"),)) as cluster:
        future = cluster.client.submit(held)
        await async_wait_for(lambda: cluster.state(future) == "processing")
        await cluster.client.scheduler.unregister(address=cluster.workers["a"].address, stimulus_id="test", close=False)
        assert cluster.plugin.lifecycle.reattachment.can_reattach_any("a", [future.key])
        assert future.key in cluster.plugin.recovery.failures.unrecovered


async def test_duplicates_leave_handlers_unchanged():
    latch("latch")
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        handlers = dict(cluster.scheduler.stream_handlers)
        future = cluster.client.submit(held)
        await async_wait_for(lambda: cluster.state(future) == "processing")
        assert cluster.plugin.recovery.duplicates.add(cluster.scheduler.tasks[future.key])
        assert cluster.scheduler.stream_handlers == handlers
