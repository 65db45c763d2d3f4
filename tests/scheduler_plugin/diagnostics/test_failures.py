"""Each execution that a machine takes along is on record: why, how much work was lost, and where the task went on."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from computemesh.models.node import HarvestState, Health
from computemesh.scheduler_plugin.diagnostics.failures import describe_worker_loss, estimate_runtimes
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

LAPTOP = node("laptop")


@pytest.mark.parametrize(
    ("about", "expected", "cause"),
    [
        (LAPTOP, False, "its worker died"),
        (LAPTOP, True, "node left the mesh"),
        (replace(LAPTOP, harvest=HarvestState.EVICTING), True, "node reclaimed by its owner"),
        (replace(LAPTOP, harvest=HarvestState.SUSPENDED), False, "node reclaimed by its owner"),
        (replace(LAPTOP, health=Health.DEAD), True, "node became unresponsive"),
    ],
)
def test_the_cause_is_told_in_words(about, expected, cause):
    assert describe_worker_loss(about, expected) == cause


@pytest.mark.parametrize(
    ("processing", "executing", "silence", "threads", "lost"),
    [
        ([("a", 90.0), ("b", 90.0)], {"a": 8.0}, 2.0, 1, {"a": 10.0}),
        ([("a", 90.0), ("b", 99.5), ("c", 99.6)], {"a": 8.0}, 2.0, 2, {"a": 10.0, "b": 0.5}),
        ([("a", 97.0), ("b", 99.0), ("c", 99.0)], {}, 2.0, 2, {"a": 2.0, "b": 1.0}),
        ([], {}, 2.0, 2, {}),
    ],
    ids=["what queues has lost nothing", "given since its last word", "begun since it last spoke", "idle"],
)
def test_time_lost_is_what_its_tasks_had_run(processing, executing, silence, threads, lost):
    assert estimate_runtimes(processing, executing, silence, threads, 100.0) == lost


async def test_a_lost_task_is_on_record_with_its_next_machine_and_the_cause_that_shows_later():
    gate = latch("latch")
    # The task that queues there would be stolen now and then, before the machine dies.
    calm = {"distributed__scheduler__work_stealing": False}
    async with mesh(("laptop", 1), ("desk", 1), nodes=(LAPTOP, node("desk")), **calm) as m:
        there = {"workers": ["laptop"], "allow_other_workers": True}
        start = time.monotonic()
        futures = [m.client.submit(held, 0, key="work-0", **there)]
        await async_wait_for(lambda: m.workers["laptop"].state.executing_count == 1)
        futures.append(m.client.submit(held, 1, key="work-1", **there))
        await async_wait_for(lambda: len(m.plugin.registry.get_by_name("laptop").worker.processing) == 2)
        await m.scheduler.remove_worker(m.workers["laptop"].address, stimulus_id="test")
        (loss,) = m.plugin.recovery.failures.newest(10)
        assert (loss["key"], loss["node"], loss["recovery_node"], loss["cause"]) == (
            "work-0",
            "laptop",
            "desk",
            "its worker died",
        )
        assert 0 < loss["seconds"] < time.monotonic() - start + 1
        events = [event for _, event in m.scheduler.get_events("mesh") if event["kind"] == "tasks-lost"]
        assert [event["tasks"] for event in events] == [["work-0"]]
        m.plugin.set_nodes((replace(LAPTOP, health=Health.DEAD), node("desk")))
        await async_wait_for(lambda: m.plugin.recovery.failures.newest(1)[0]["cause"] == "its machine is gone")
        gate.set()
        assert await m.client.gather(futures) == [0, 1]
        assert "s lost on laptop (its machine is gone)" in m.why(futures[0])["message"]
        assert "lost" not in m.why(futures[1])["message"]
        assert not m.plugin.recovery.failures.unrecovered
