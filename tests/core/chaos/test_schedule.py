"""The schedule of faults: the same seed, the same faults, and always somebody left to do the work."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.chaos.schedule import KINDS, RECOVERY, Fault, Strike, schedule

SEEDS = st.integers(-(2**40), 2**40)
NODES = st.integers(2, 12)
SECONDS = st.floats(0, 2000)
FAULTS = st.sets(st.sampled_from(list(Fault)), min_size=1)


def struck_at(strikes: tuple[Strike, ...], moment: float) -> list[int]:
    """Return the nodes that are struck or recover at that moment."""
    return [strike.node for strike in strikes if strike.at <= moment < strike.at + strike.lasts + RECOVERY - 0.2]


@given(SEEDS, NODES, SECONDS, FAULTS, st.data())
def test_somebody_is_always_left_and_no_node_is_struck_twice_at_once(seed, nodes, seconds, faults, data):
    spared = data.draw(st.integers(0, nodes - 1))
    strikes = schedule(seed, nodes, seconds, faults, spared)
    for strike in strikes:
        down = struck_at(strikes, strike.at)
        assert len(down) == len(set(down)) <= nodes - spared


@given(SEEDS, NODES, SECONDS, SECONDS, FAULTS)
def test_a_longer_run_begins_like_a_shorter_one(seed, nodes, one, other, faults):
    shorter, longer = (schedule(seed, nodes, seconds, faults) for seconds in sorted((one, other)))
    assert longer[: len(shorter)] == shorter


@given(SEEDS, NODES, SECONDS, FAULTS)
def test_what_is_asked_for_happens_in_its_time(seed, nodes, seconds, faults):
    strikes = schedule(seed, nodes, seconds, faults)
    assert all(before.at <= after.at for before, after in pairwise(strikes))
    for strike in strikes:
        kind = KINDS[strike.fault]
        assert strike.fault in faults
        assert strike.way in kind.ways
        assert kind.shortest <= strike.lasts <= kind.longest
        assert strike.at + strike.lasts <= seconds
        assert 0 <= strike.node < nodes


@given(SEEDS, NODES, FAULTS)
def test_each_fault_happens_before_any_happens_twice(seed, nodes, faults):
    first = [strike.fault for strike in schedule(seed, nodes, 10_000, faults)][: len(faults)]
    assert set(first) == faults


@pytest.mark.parametrize(("nodes", "faults", "spared"), [(3, (), 1), (3, (Fault.KILL,), 3), (3, (Fault.KILL,), -1)])
def test_what_could_strike_nobody_is_refused(nodes, faults, spared):
    with pytest.raises(ValueError, match="spared"):
        schedule(1, nodes, 60, faults, spared)
