"""Properties of the fault schedule."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.chaos.schedule import FAULT_SPECS, RECOVERY_TIME, Fault, Injection, build_schedule

SEEDS = st.integers(-(2**40), 2**40)
NODES = st.integers(2, 12)
SECONDS = st.floats(0, 2000)
FAULTS = st.sets(st.sampled_from(list(Fault)), min_size=1)


def faulty_nodes(injections: tuple[Injection, ...], time: float) -> list[int]:
    """Return the nodes that have a fault or are recovering at `time`."""
    return [
        injection.node
        for injection in injections
        if injection.start <= time < injection.start + injection.duration + RECOVERY_TIME - 0.2
    ]


@given(SEEDS, NODES, SECONDS, FAULTS, st.data())
def test_min_healthy_and_no_overlap(seed, nodes, seconds, faults, data):
    min_healthy = data.draw(st.integers(0, nodes - 1))
    injections = build_schedule(seed, nodes, seconds, faults, min_healthy)
    for injection in injections:
        down = faulty_nodes(injections, injection.start)
        assert len(down) == len(set(down)) <= nodes - min_healthy


@given(SEEDS, NODES, SECONDS, SECONDS, FAULTS)
def test_shorter_schedule_is_prefix(seed, nodes, one, other, faults):
    shorter, longer = (build_schedule(seed, nodes, seconds, faults) for seconds in sorted((one, other)))
    assert longer[: len(shorter)] == shorter


@given(SEEDS, NODES, SECONDS, FAULTS)
def test_injections_match_parameters(seed, nodes, seconds, faults):
    injections = build_schedule(seed, nodes, seconds, faults)
    assert all(before.start <= after.start for before, after in pairwise(injections))
    for injection in injections:
        spec = FAULT_SPECS[injection.fault]
        assert injection.fault in faults
        assert injection.variant in spec.variants
        assert spec.min_duration <= injection.duration <= spec.max_duration
        assert injection.start + injection.duration <= seconds
        assert 0 <= injection.node < nodes


@given(SEEDS, NODES, FAULTS)
def test_all_faults_before_repeat(seed, nodes, faults):
    first = [injection.fault for injection in build_schedule(seed, nodes, 10_000, faults)][: len(faults)]
    assert set(first) == faults


@pytest.mark.parametrize(
    ("nodes", "faults", "min_healthy"), [(3, (), 1), (3, (Fault.KILL,), 3), (3, (Fault.KILL,), -1)]
)
def test_invalid_parameters(nodes, faults, min_healthy):
    with pytest.raises(ValueError, match="min_healthy"):
        build_schedule(1, nodes, 60, faults, min_healthy)


@given(SEEDS, st.sampled_from(list(Fault)))
def test_all_variants_before_repeat(seed, fault):
    variants = FAULT_SPECS[fault].variants
    assert {injection.variant for injection in build_schedule(seed, 3, 300, [fault])[: len(variants)]} == set(variants)


@given(SEEDS, NODES, FAULTS)
def test_groups_overlap_only_in_pairs(seed, nodes, faults):
    injections = build_schedule(seed, nodes, 300, faults, grouped=True)
    for index, (before, after) in enumerate(pairwise(injections), 1):
        if after.starts_group:
            assert all(earlier.start + earlier.duration < after.start for earlier in injections[:index])
        else:
            assert before.starts_group
            assert before.node != after.node
            assert after.start <= before.start + before.duration + 0.2
