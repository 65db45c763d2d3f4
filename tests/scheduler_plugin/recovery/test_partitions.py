"""Network partitions between workers."""

from __future__ import annotations

from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import mesh, node


def double(value):
    return 2 * value


async def test_unreachable_dependency_moves_task(monkeypatch):
    async with mesh("desk", "laptop", nodes=(node("desk"), node("laptop"))) as cluster:
        desk, laptop = cluster.workers["desk"], cluster.workers["laptop"]
        original_connect = laptop.rpc.connect

        async def connect(address, *args, **kwargs):
            if address == desk.address:
                raise OSError("no route to host")
            return await original_connect(address, *args, **kwargs)

        monkeypatch.setattr(laptop.rpc, "connect", connect)
        (data,) = await cluster.client.scatter([21], workers=["desk"])
        # Prefer the worker that cannot fetch the dependency.
        future = cluster.client.submit(double, data, workers=["laptop"], allow_other_workers=True)
        assert await future == 42
        assert cluster.count_results([future]) == {"desk": 1}


async def test_late_dependency_does_not_move_task(monkeypatch):
    async with mesh("desk", "laptop", nodes=(node("desk"), node("laptop"))) as cluster:
        (data,) = await cluster.client.scatter([21], workers=["desk"])
        moved = []
        monkeypatch.setattr(cluster.plugin.lifecycle.drainer, "move", lambda info, tasks: moved.extend(tasks))
        future = cluster.client.submit(double, data, workers=["laptop"])
        assert await future == 42
        cluster.scheduler.stream_handlers["request-refresh-who-has"](
            keys=[data.key], worker=cluster.workers["laptop"].address, stimulus_id="find-missing-1"
        )
        await async_wait_for(lambda: not cluster.plugin.lifecycle.partitions.pending_fetches)
        assert not moved
