"""A task that ends its workers is given up, with the nodes and how each worker ended; a machine's end is not its."""

from __future__ import annotations

import pytest
from distributed import KilledWorker

from computemesh.models.node import Health
from computemesh.scheduler_plugin.recovery import failure_attribution as blame
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

NODES = (node("desk"), node("rack"))
ONCE_MORE = {"distributed__scheduler__allowed_failures": 1}


@pytest.fixture(autouse=True)
def _no_timeouts(monkeypatch):
    """Each decision in these tests must follow from an event."""
    monkeypatch.setattr(blame, "LAST_WORD_SECONDS", 3600.0)
    monkeypatch.setattr(blame, "VERDICT_SECONDS", 3600.0)


async def dies(m, name):
    """Take the worker of a node away as its process's end does; return its address."""
    address = m.workers[name].address
    await m.scheduler.remove_worker(address, stimulus_id="test")
    return address


async def runs_on(m, future, name):
    await async_wait_for(lambda: future.key in {ts.key for ts in m.plugin.registry.get_by_name(name).worker.processing})


async def test_a_task_that_is_given_up_names_its_nodes_and_how_their_workers_ended():
    gate = latch("latch")
    async with mesh("desk", nodes=NODES, **ONCE_MORE) as m:
        m.plugin.recovery.attribution.has_driver = True
        future = m.client.submit(held, 5, key="killer")
        await runs_on(m, future, "desk")
        await m.join("rack")
        first = await dies(m, "desk")
        m.plugin.recovery.attribution.record_exit_reason("desk", first, "was killed by SIGSEGV")
        await runs_on(m, future, "rack")
        await m.join("spare")
        last = await dies(m, "rack")
        await async_wait_for(lambda: m.state(future) == "no-worker")
        assert "waits until it is known" in m.why(future)["message"]
        assert await m.client.submit(int, 7) == 7, "nothing else waits for it"
        m.plugin.recovery.attribution.record_exit_reason("desk", last, "was killed by nobody")
        m.plugin.recovery.attribution.record_exit_reason("rack", last, "ended with exit code 3")
        with pytest.raises(KilledWorker) as caught:
            await future
        (note,) = caught.value.__notes__
        assert "the worker of desk was killed by SIGSEGV, then the worker of rack ended with exit code 3" in note
        causes = [loss["cause"] for loss in m.plugin.recovery.failures.newest(2)]
        assert causes == ["its worker was killed by SIGSEGV", "its worker ended with exit code 3"]

        gate.set()
        await future.retry()
        assert await future == 5, "whoever wants to may try it again, as ever with Dask"


async def test_the_word_on_a_workers_end_may_come_first():
    latch("latch")
    async with mesh("desk", nodes=NODES, distributed__scheduler__allowed_failures=0) as m:
        m.plugin.recovery.attribution.has_driver = True
        future = m.client.submit(held, 5)
        await runs_on(m, future, "desk")
        m.plugin.recovery.attribution.record_exit_reason("desk", m.workers["desk"].address, "was killed by SIGBUS")
        await dies(m, "desk")
        with pytest.raises(KilledWorker) as caught:
            await future
        assert "desk was killed by SIGBUS" in caught.value.__notes__[0]


async def test_a_task_whose_last_worker_went_with_its_machine_is_not_given_up():
    gate = latch("latch")
    async with mesh("desk", nodes=NODES, distributed__scheduler__allowed_failures=0) as m:
        m.plugin.recovery.attribution.has_driver = True
        future = m.client.submit(held, 5)
        await runs_on(m, future, "desk")
        await dies(m, "desk")
        await m.join("rack")
        m.plugin.set_nodes((node("desk", health=Health.SUSPECTED), node("rack")))
        gate.set()
        assert await future == 5
        assert m.scheduler.tasks[future.key].suspicious == 0
        assert not m.plugin.recovery.attribution.blocked


async def test_without_a_driver_nobody_is_waited_for():
    latch("latch")
    async with mesh("desk", nodes=NODES, distributed__scheduler__allowed_failures=0) as m:
        future = m.client.submit(held, 5)
        after = m.client.submit(int, future)
        await runs_on(m, future, "desk")
        await dies(m, "desk")
        await async_wait_for(lambda: m.state(future) == "erred")
        with pytest.raises(KilledWorker) as caught:
            await future
        with pytest.raises(KilledWorker):
            await after
        assert caught.value.__notes__ == ["How they ended: the worker of desk vanished."]
