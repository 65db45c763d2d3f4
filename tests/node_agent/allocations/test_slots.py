"""The handover of slots, and the shares of CPU and memory."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.allocations.slots import SlotClaim, get_usable_slots, select_blockers
from computemesh.node_agent.resources.shares import CPU_TOLERANCE, Consumer, CpuBudget, select_victim, update_budget
from computemesh.sandbox import layers
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits

CAPACITY = 8
owners = st.lists(st.sampled_from("abc-"), min_size=CAPACITY, max_size=CAPACITY)


@given(owners, owners)
def test_handover_never_overcommits(granted: list[str], occupied: list[str]) -> None:
    claims = {name: SlotClaim(granted.count(name), occupied.count(name)) for name in "abc"}
    usable = get_usable_slots(CAPACITY, claims)
    total = sum(max(usable[name], claim.occupied) for name, claim in claims.items())
    assert all(usable[name] <= claim.granted for name, claim in claims.items())
    assert total <= CAPACITY
    assert total == CAPACITY or all(usable[name] == claim.granted for name, claim in claims.items())


@given(owners, owners)
def test_preempting_blockers_frees_all_grants(granted: list[str], occupied: list[str]) -> None:
    claims = {name: SlotClaim(granted.count(name), occupied.count(name)) for name in "abc"}
    grants = {name: claim.granted for name, claim in claims.items()}
    blockers = select_blockers(CAPACITY, claims)
    assert bool(blockers) == (get_usable_slots(CAPACITY, claims) != grants)
    assert select_blockers(CAPACITY, claims, retiring=blockers) == []
    claims |= {name: SlotClaim(grants[name], grants[name]) for name in blockers}
    assert get_usable_slots(CAPACITY, claims) == grants


def simulate(demands: list[float], allowed: float) -> list[float]:
    """Return the cores that a tree gets in each second."""
    budget, used = CpuBudget(), []
    for demand in demands:
        used.append(demand * budget.duty_cycle)
        budget = update_budget(budget, used[-1], allowed, 1.0)
    return used


@pytest.mark.parametrize("pattern", [[16.0], [3.0], [16.0, 0.0], [0.0, 0.0, 0.0, 32.0]])
def test_greedy_tree_gets_its_share(pattern: list[float]) -> None:
    used = simulate(pattern * 600, allowed=2.0)
    assert sum(used) / len(used) < 2.0 * CPU_TOLERANCE * 1.05


def test_throttle_ends_with_excess() -> None:
    assert simulate([16.0] * 30 + [2.0] * 60, allowed=2.0)[-1] == 2.0


@pytest.mark.parametrize(
    ("consumers", "victim"),
    [
        ([Consumer(100, slots=1)], None),
        ([Consumer(101, slots=4)], 0),
        ([Consumer(70, slots=3), Consumer(40, slots=1)], 1),
        ([Consumer(95, slots=4), Consumer(10, slots=0, idle=True)], 1),
        ([Consumer(150, slots=4), Consumer(10, slots=0, idle=True)], 0),
    ],
)
def test_select_victim(consumers: list[Consumer], victim: int | None) -> None:
    assert select_victim(consumers, limit=100, capacity=4) == victim


def test_user_ids_are_distinct_and_stable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layers, "DYNAMIC_UIDS", range(61184, 61188))
    template = Sandbox(Layer.BUBBLEWRAP, tmp_path, SandboxLimits(1, 1, 1, 1), user=61184)
    factory = SandboxFactory(template, tmp_path / "ids.json")
    uids = {user: factory.create(user).user for user in ("ada", "bob", "eve")}
    assert set(uids.values()) == {61185, 61186, 61187}
    restarted = SandboxFactory(template, tmp_path / "ids.json")
    assert {user: restarted.create(user).user for user in reversed(uids)} == uids
    with pytest.raises(OSError, match="are in use"):
        restarted.create("fourth")
    assert SandboxFactory(replace(template, user=None), tmp_path / "ids.json").create("ada").user is None


def test_surplus_at_quota_blocks_on_idle_node():
    assert select_blockers(8, {"a": SlotClaim(1, 2), "b": SlotClaim(1, 2, True), "c": SlotClaim(2, 2, True)}) == ["b"]
