"""A machine that its owner takes back: its tasks run elsewhere, and nobody is blamed."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from distributed.core import Status

from computemesh.models.node import HarvestState, Health
from computemesh.node_agent.worker.preemption import pause_and_requeue, resume_worker
from computemesh.scheduler_plugin.recovery import failure_attribution as blame
from computemesh.scheduler_plugin.recovery.failure_attribution import is_exit_expected
from computemesh.scheduler_plugin.workers.preemption import is_evicted, is_lost
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

LENT = node("laptop", worker="tls://10.0.0.7:1")


def increment(x):
    return x + 1


@pytest.mark.parametrize(
    ("about", "gone", "expected"),
    [
        (LENT, False, False),
        (replace(LENT, harvest=HarvestState.SUSPENDED), False, True),
        (replace(LENT, harvest=HarvestState.EVICTING), False, True),
        (replace(LENT, harvest=HarvestState.EVICTING, worker=""), True, True),
        (replace(LENT, harvest=HarvestState.IN_USE, worker=""), True, True),
        (replace(LENT, worker=""), False, False),
        (None, False, False),
    ],
)
def test_which_workers_are_taken_away_and_whose_end_blames_nobody(about, gone, expected):
    assert is_evicted(about) is gone
    assert is_exit_expected(about) is expected


async def test_what_ran_on_a_machine_that_is_given_back_runs_elsewhere_and_is_not_suspicious():
    gate = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"), node("desk"))) as m:
        # More often than a task may see its worker die.
        for _ in range(5):
            future = m.client.submit(held, 5, pure=False, key="work")
            await async_wait_for(lambda future=future: m.state(future) == "processing")
            address = m.workers["laptop"].address
            m.plugin.set_nodes((node("laptop", worker=address), node("desk")))
            m.plugin.set_nodes((node("laptop", harvest=HarvestState.EVICTING), node("desk")))
            await async_wait_for(lambda address=address: address not in m.scheduler.workers)
            assert m.scheduler.tasks["work"].suspicious == 0
            await m.workers["laptop"].close(timeout=0, executor_wait=False)
            m.plugin.set_nodes((node("laptop"), node("desk")))
            await m.join("laptop")
        await m.join("desk")
        m.plugin.set_nodes((node("laptop", harvest=HarvestState.IN_USE), node("desk")))
        gate.set()
        assert await m.client.submit(increment, 1) == 2


@pytest.mark.parametrize(
    "after",
    [(node("laptop", health=Health.SUSPECTED),), (node("laptop", harvest=HarvestState.EVICTING),), ()],
    ids=["silent", "given back", "forgotten"],
)
async def test_the_end_of_a_whole_machine_or_loan_blames_no_task_once_it_shows(after):
    gate = latch("latch")
    async with mesh("laptop", "desk", nodes=(node("laptop"), node("desk"))) as m:
        future = m.client.submit(held, 5, pure=False, workers=["laptop"], allow_other_workers=True)
        await async_wait_for(lambda: m.state(future) == "processing")
        await m.scheduler.remove_worker(m.workers["laptop"].address, stimulus_id="test")
        ts = m.scheduler.tasks[future.key]
        assert ts.suspicious == 1, "so far its worker alone is gone"
        m.plugin.set_nodes((*after, node("desk")))
        await async_wait_for(lambda: ts.suspicious == 0)
        gate.set()
        assert await future == 5


async def test_a_task_whose_worker_dies_on_a_machine_that_is_well_stays_blamed(monkeypatch):
    monkeypatch.setattr(blame, "VERDICT_SECONDS", 0.0)
    gate = latch("latch")
    async with mesh("laptop", "desk", nodes=(node("laptop"), node("desk"))) as m:
        future = m.client.submit(held, 5, pure=False, workers=["laptop"], allow_other_workers=True)
        await async_wait_for(lambda: m.state(future) == "processing")
        await m.scheduler.remove_worker(m.workers["laptop"].address, stimulus_id="test")
        m.plugin.recovery.attribution.review_deaths()
        m.plugin.set_nodes((node("laptop", health=Health.DEAD), node("desk")))
        m.plugin.recovery.attribution.review_deaths()
        assert m.scheduler.tasks[future.key].suspicious == 1
        gate.set()
        assert await future == 5


async def test_a_frozen_worker_whose_connection_breaks_blames_no_task():
    latch("latch")
    async with mesh("laptop", nodes=(node("laptop"),)) as m:
        future = m.client.submit(held, 5, pure=False)
        await async_wait_for(lambda: m.state(future) == "processing")
        m.plugin.set_nodes((node("laptop", harvest=HarvestState.SUSPENDED),))
        worker = m.workers["laptop"]
        worker.batched_stream.comm.abort()
        await async_wait_for(lambda: worker.address not in m.scheduler.workers)
        assert m.scheduler.tasks[future.key].suspicious == 0


async def test_what_a_worker_had_queued_that_was_frozen_in_the_middle_of_a_word_runs_elsewhere():
    gate = latch("latch")
    async with mesh(
        ("laptop", 1), nodes=(node("laptop"), node("desk")), distributed__scheduler__worker_saturation="inf"
    ) as m:
        frozen = m.workers["laptop"]
        running = m.client.submit(held, 5, pure=False)
        await async_wait_for(lambda: frozen.state.executing)
        await async_wait_for(lambda: m.scheduler.workers[frozen.address].executing)
        queued = m.client.map(increment, range(5), pure=False)
        once = m.client.submit(increment, 5, pure=False)
        await async_wait_for(lambda: len(m.scheduler.workers[frozen.address].processing) == 7)
        # It answers nothing any more.
        frozen.stream_handlers["steal-request"] = frozen.stream_handlers["free-keys"] = lambda **_: None
        m.plugin.set_nodes((node("laptop", harvest=HarvestState.SUSPENDED), node("desk")))
        await m.join("desk")
        assert await m.client.gather([*queued, once]) == [1, 2, 3, 4, 5, 6]
        assert m.ran(queued) == {"desk": 5}
        assert m.state(running) == "processing"
        gate.set()
        assert await running == 5


async def test_silence_that_was_announced_is_no_end():
    async with mesh("laptop", nodes=(node("laptop", harvest=HarvestState.SUSPENDED),)) as m:
        (ws,) = m.scheduler.workers.values()
        ws.last_seen = 0.0
        await async_wait_for(lambda: time.time() - ws.last_seen < 60)
        assert ws.address in m.scheduler.workers


@pytest.mark.parametrize(
    ("health", "silence", "gone"),
    [
        (Health.DEAD, 20.0, True),
        (Health.DEAD, 2.0, False),
        (Health.SUSPECTED, 20.0, False),
        (Health.ALIVE, 20.0, False),
    ],
)
def test_a_machine_is_gone_when_neither_agent_nor_worker_speaks(health, silence, gone):
    assert is_lost(node("laptop", health=health), silence) is gone
    assert not is_lost(None, silence)


async def test_what_ran_on_a_machine_that_is_gone_runs_elsewhere_though_its_connection_stands():
    gate = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"), node("desk"))) as m:
        future = m.client.submit(held, 5, pure=False)
        await async_wait_for(lambda: m.state(future) == "processing")
        m.workers["laptop"].periodic_callbacks["heartbeat"].stop()
        (ws,) = m.scheduler.workers.values()
        await m.join("desk")
        m.plugin.set_nodes((node("laptop", health=Health.DEAD), node("desk")))
        ws.last_seen -= 60
        await async_wait_for(lambda: ws.address not in m.scheduler.workers)
        assert m.scheduler.tasks[future.key].suspicious == 0
        # Should it only have slept, it hears at once that it has to begin anew.
        await async_wait_for(lambda: m.workers["laptop"].status is not Status.running)
        gate.set()
        assert await future == 5


async def test_a_worker_that_is_held_hands_back_what_it_has_not_begun():
    gate = latch("latch")
    async with mesh("laptop", nodes=(node("laptop"),), distributed__scheduler__worker_saturation="inf") as m:
        running = [m.client.submit(held, number, pure=False) for number in range(2)]
        behind = [m.client.submit(increment, number, pure=False) for number in range(5)]
        waiting = m.client.submit(sum, behind)
        (ws,) = m.scheduler.workers.values()
        await async_wait_for(lambda: len(ws.processing) == 7)
        worker = m.workers["laptop"]
        await async_wait_for(lambda: len(worker.state.tasks) == 7)
        assert pause_and_requeue(worker) == 5
        assert pause_and_requeue(worker) == 0, "it is held already"
        await async_wait_for(lambda: len(ws.processing) == 2)
        await m.join("desk")
        m.plugin.set_nodes((node("laptop"), node("desk")))
        assert await waiting == sum(range(1, 6))
        gate.set()
        assert await m.client.gather(running) == [0, 1], "what ran ends where it is"
        resume_worker(worker)
        await async_wait_for(lambda: ws.status.name == "running")
        worker.validate_state()
