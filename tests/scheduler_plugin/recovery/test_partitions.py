"""Two workers that cannot reach one another end in progress, not in a hang."""

from __future__ import annotations

from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import mesh, node


def doubled(value):
    return 2 * value


async def test_a_task_whose_worker_cannot_reach_its_data_runs_where_it_can(monkeypatch):
    async with mesh("desk", "laptop", nodes=(node("desk"), node("laptop"))) as m:
        desk, laptop = m.workers["desk"], m.workers["laptop"]
        reach = laptop.rpc.connect

        async def connect(address, *args, **about):
            if address == desk.address:
                raise OSError("no route to host")
            return await reach(address, *args, **about)

        monkeypatch.setattr(laptop.rpc, "connect", connect)
        (data,) = await m.client.scatter([21], workers=["desk"])
        # It prefers the worker that cannot have its data.
        future = m.client.submit(doubled, data, workers=["laptop"], allow_other_workers=True)
        assert await future == 42
        assert m.ran([future]) == {"desk": 1}


async def test_a_result_that_is_merely_late_moves_nothing(monkeypatch):
    async with mesh("desk", "laptop", nodes=(node("desk"), node("laptop"))) as m:
        (data,) = await m.client.scatter([21], workers=["desk"])
        moved = []
        monkeypatch.setattr(m.plugin.lifecycle.drainer, "move", lambda place, tasks: moved.extend(tasks))
        future = m.client.submit(doubled, data, workers=["laptop"])
        assert await future == 42
        m.scheduler.stream_handlers["request-refresh-who-has"](
            keys=[data.key], worker=m.workers["laptop"].address, stimulus_id="find-missing-1"
        )
        await async_wait_for(lambda: not m.plugin.lifecycle.partitions.pending_fetches)
        assert not moved
