"""Node health, metrics history and caching in the node registry."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.driver.nodes.history import HistoryPoint, SampleHistory
from computemesh.driver.nodes.registry import HeartbeatConfig, NodeRegistry, compute_health
from computemesh.driver.state.model import EnrolledNode
from computemesh.models.node import GpuSample, HarvestState, Health, NetworkStats, Sample, TaskAllowlist
from computemesh.protocol.agent import Heartbeat

NOW = 1_800_000_000.0


@pytest.mark.parametrize(
    ("heartbeat_age", "health"),
    [(0, Health.ALIVE), (5.9, Health.ALIVE), (6, Health.SUSPECTED), (9.9, Health.SUSPECTED), (10, Health.DEAD)],
)
def test_health_thresholds(heartbeat_age, health):
    assert compute_health(heartbeat_age, HeartbeatConfig()) is health


def connect(registry, name, now):
    registry.mark_connected(name, 1, now)
    registry.record_heartbeat(name, now, Heartbeat(sequence=1))


def test_driver_suspend_does_not_fail_nodes():
    registry = NodeRegistry(HeartbeatConfig(), 10)
    connect(registry, "a", 100.0)
    registry.check(100.5, 0.5)
    assert registry.check(4000.0, 0.5) == []
    assert [change.after for change in registry.check(4000.5, 0.5)] == []


@given(st.lists(st.floats(0.4, 0.6), min_size=30, max_size=60))
def test_node_is_suspected_before_dead(intervals):
    registry = NodeRegistry(HeartbeatConfig(), 10)
    connect(registry, "a", 0.0)
    now, transitions = 0.0, []
    for interval in intervals:
        now += interval
        transitions += [change.after for change in registry.check(now, 0.5)]
    assert transitions == [Health.ALIVE, Health.SUSPECTED, Health.DEAD][: len(transitions)]
    assert (Health.DEAD in transitions) == (now >= 10)


def test_disconnect_marks_node_suspected():
    registry = NodeRegistry(HeartbeatConfig(), 10)
    connect(registry, "a", 0.0)
    registry.check(0.5, 0.5)
    assert registry.mark_disconnected("a", 0) is None
    change = registry.mark_disconnected("a", 1)
    assert change is not None
    assert change.after is Health.SUSPECTED
    connect(registry, "a", 1.0)
    assert [change.after for change in registry.check(1.1, 0.5)] == [Health.ALIVE]


def make_history(*samples):
    history = SampleHistory(10)
    history.extend(samples)
    return history


def test_history_is_bounded():
    gpus = (GpuSample(0, 20.0), GpuSample(0, 70.0))
    history = make_history(*(Sample(float(second), sequence=second) for second in range(1, 12)))
    history.extend([Sample(12.5, 3.0, 2.0, 5 * 10**9, net_in=1.0, net_out=2.0, gpus=gpus, sequence=12, available=True)])
    *_, before, newest = history.points()
    assert newest == HistoryPoint(12.5, 12, 0.0, True, 3.0, 2.0, 70.0, 5e9, 3.0)
    assert (before.gpu, before.network) == (None, None)
    assert [past.sequence for past in history.points()] == list(range(3, 13))
    assert history.newest.gpus == gpus


@pytest.mark.parametrize(
    "changes",
    [
        {"harvest": HarvestState.IN_USE},
        {"harvest_reason": "Keyboard input"},
        {"task_allowlist": TaskAllowlist(users=("ann",))},
        {"health": Health.ALIVE},
        {"network": NetworkStats(0.1)},
        {"migration_address": "10.0.0.1:9001"},
        {"rejection_reason": "has left"},
        {"history": make_history(Sample(2.0, cpu=90))},
    ],
)
def test_node_is_cached_until_changed(changes):
    registry, enrolled = NodeRegistry(HeartbeatConfig(), 10), EnrolledNode("a", NOW)
    before = registry.node(enrolled)
    assert registry.node(replace(enrolled)) is before
    assert registry.node(replace(enrolled, cordoned=True)).cordoned
    assert registry.node(enrolled, frozenset({"night"})).info.pools == ("night",)
    vars(registry.runtime("a")).update(changes)
    assert registry.node(enrolled) != before
