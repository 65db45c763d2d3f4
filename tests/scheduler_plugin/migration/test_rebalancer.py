"""Running tasks make room for those that wait, and leave slow machines for fast ones that are idle."""

from __future__ import annotations

import itertools
from typing import Any

import dask
import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import Health, NodeInfo
from computemesh.models.requirements import Requirement
from computemesh.protocol.scheduler import MigrationRequest
from computemesh.scheduler_plugin.migration import coordinator as moving
from computemesh.scheduler_plugin.migration import rebalancer as rebalancing
from computemesh.scheduler_plugin.migration.rebalancer import estimate_gain, find_blocking_tasks
from computemesh.scheduler_plugin.placement.resources import Reservation, compute_free_resources, try_reserve
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.migration.test_coordinator import begun, both, carrying
from tests.scheduler_plugin.real_mesh import GB, latch, mesh

# ---------------------------------------------------------------- decisions

NODE = NodeInfo(name="a", cores=8.0, ram=16 * GB)


def test_a_task_gains_what_the_other_machine_is_faster():
    assert estimate_gain(100.0, source_slowness=2.0, target_slowness=1.0) == 50.0
    assert estimate_gain(100.0, source_slowness=1.0, target_slowness=1.0) == 0.0


@pytest.mark.parametrize(
    ("wanted", "gone"),
    [
        (Requirement(ram=2 * GB), ["small"]),
        (Requirement(ram=5 * GB), ["large"]),
        (Requirement(ram=7 * GB), ["small", "large"]),
        (Requirement(ram=12 * GB), []),
        (Requirement(cpu=16), []),
    ],
)
def test_as_few_leave_as_are_in_the_way(wanted: Requirement, gone: list[str]):
    holds = {
        name: Reservation(Requirement(ram=size * GB)) for name, size in {"large": 5, "small": 3, "stays": 8}.items()
    }
    assert find_blocking_tasks(wanted, NODE, holds, ["large", "small"]) == gone


@given(
    st.lists(st.tuples(st.integers(1, 8), st.integers(1, 16), st.booleans()), max_size=6),
    st.integers(1, 8),
    st.integers(1, 16),
)
def test_who_leaves_is_enough_and_nobody_leaves_in_vain(tasks: list[tuple[int, int, bool]], cpu: int, ram: int):
    wanted = Requirement(cpu=cpu, ram=ram * GB)
    holds = {
        number: Reservation(Requirement(cpu=cores, ram=size * GB)) for number, (cores, size, _) in enumerate(tasks)
    }
    movable = [number for number, (_, _, moves) in enumerate(tasks) if moves]

    def fits(gone: Any) -> bool:
        left = [hold for key, hold in holds.items() if key not in gone]
        return try_reserve(wanted, compute_free_resources(NODE, left)) is not None

    gone = find_blocking_tasks(wanted, NODE, holds, movable)
    assert set(gone) <= set(movable)
    if gone:
        assert fits(gone)
        assert not any(fits(fewer) for fewer in itertools.combinations(gone, len(gone) - 1) if fewer)
    else:
        assert fits([]) or not fits(movable)


# ---------------------------------------------------------------- on a real scheduler


async def test_a_small_task_makes_room_for_a_large_one_that_waits(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(rebalancing, "MIN_WAIT", 0.1)
    home, there = latch("home"), latch("b")
    async with mesh("a", nodes=(carrying("a", ram=16 * GB), carrying("b", ram=4 * GB))) as m:
        future, carriers = await begun(m, migrate=True, ram="2GB")
        with dask.annotate(mesh={"ram": "15GB"}):
            large = m.client.submit(str, "large", pure=False)
        await async_wait_for(carriers.wanted)
        assert (carriers.wanted().source, carriers.wanted().target) == ("a", "b")
        carriers.say("b", "arrived")
        assert await large == "large", "it runs while the other one does"
        assert m.ran([large]) == {"a": 1}
        (text,) = [text for kind, text, _ in carriers.events if kind == "migration-completed"]
        assert "a waiting task needs the capacity on a" in text
        there.set()
        assert await future == "b"
        home.set()


async def test_a_long_task_goes_to_an_idle_machine_that_is_much_faster(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(rebalancing, "MIN_GAIN", 0.0)
    home, there = latch("home"), latch("b")
    async with mesh("a", nodes=(carrying("a", speed=1.0), carrying("b", speed=4.0))) as m:
        future, carriers = await begun(m)
        await async_wait_for(carriers.wanted)
        carriers.say("b", "arrived")
        there.set()
        assert await future == "b"
        (text,) = [text for kind, text, _ in carriers.events if kind == "migration-completed"]
        assert "b is 4.0 times as fast and idle" in text
        home.set()


async def test_without_a_gain_everybody_stays():
    home = latch("home")
    async with both() as m:
        future, carriers = await begun(m)
        for _ in range(3):
            m.plugin.lifecycle.migration.reconcile()
        assert carriers.wanted() is None
        home.set()
        assert await future == "a"


@pytest.mark.parametrize("answers", [True, False])
async def test_a_running_task_leaves_a_machine_that_fell_silent_and_is_doubled_only_if_it_cannot(
    monkeypatch: pytest.MonkeyPatch, answers: bool
):
    monkeypatch.setattr(moving, "ACK_TIMEOUT", 0.1)
    home, there = latch("home"), latch("b")
    async with both() as m:
        future, carriers = await begun(m)
        m.plugin.set_nodes((carrying("a", health=Health.SUSPECTED), carrying("b")))
        wanted = carriers.wanted()
        assert isinstance(wanted, MigrationRequest)
        assert not wanted.post_copy, "it takes its memory along"
        assert m.plugin.recovery.duplicates.by_key == {}
        if answers:
            carriers.say("a", "started")
            monkeypatch.setattr(moving, "ACK_TIMEOUT", 0.0)
            m.plugin.lifecycle.migration.reconcile()
            assert m.plugin.lifecycle.migration.in_progress
            carriers.say("a", "failed", "a is not connected")
        await async_wait_for(lambda: m.plugin.recovery.duplicates.by_key)
        home.set()
        there.set()
        await future
