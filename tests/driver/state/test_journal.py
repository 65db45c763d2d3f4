"""Journal replay, snapshots and retention."""

import json
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh.driver.state.journal import RecordFilter
from computemesh.driver.state.model import ClusterState, JournalRecord
from tests.driver.state.helpers import append, read_all, start_journal

names = st.sampled_from(["a", "b", "c"])
serials = st.integers(1, 5).map(str)
info = {"name": "a"}
records = st.one_of(
    st.tuples(st.just("node-enrolled"), names, st.fixed_dictionaries({"address": st.just("10.0.0.1")})),
    st.tuples(st.just("node-removed"), names, st.just({})),
    st.tuples(st.sampled_from(["node-cordoned", "node-uncordoned", "node-draining"]), names, st.just({})),
    st.tuples(st.just("node-info-updated"), names, st.just({"info": info})),
    st.tuples(st.just("node-availability-ended"), names, st.fixed_dictionaries({"graceful": st.booleans()})),
    st.tuples(
        st.just("certificate-issued"),
        names,
        st.fixed_dictionaries(
            {"serial": serials, "role": st.just("node"), "name": names, "expires": st.floats(0, 2000)}
        ),
    ),
    st.tuples(
        st.just("certificates-revoked"), names, st.fixed_dictionaries({"serials": st.lists(serials, max_size=2)})
    ),
    st.tuples(
        st.just("token-created"),
        st.just(""),
        st.fixed_dictionaries(
            {"token": st.fixed_dictionaries({"identifier": names, "digest": st.just("d"), "role": st.just("user"),
                                             "expires": st.floats(0, 1e6)})}
        ),
    ),
    st.tuples(st.just("token-used"), st.just(""), st.fixed_dictionaries({"identifier": names})),
    st.tuples(st.just("token-revoked"), st.just(""), st.fixed_dictionaries({"identifier": names})),
    st.tuples(
        st.just("session-created"),
        st.just(""),
        st.fixed_dictionaries(
            {"digest": names, "session": st.fixed_dictionaries({
                "peer": st.fixed_dictionaries({"role": st.just("user"), "name": names, "serial": st.just(2**158)}),
                "expires": st.floats(0, 2000)})}
        ),
    ),
    st.tuples(st.just("node-event"), names, st.just({"free": "form"})),
)  # fmt: skip


@settings(max_examples=40, deadline=None)
@given(st.lists(records, max_size=25), st.integers(0, 25))
def test_replay_restores_state(tmp_path_factory, history, snapshot_index):
    file = tmp_path_factory.mktemp("journal") / "journal.sqlite"
    journal, state = start_journal(file), ClusterState()
    for index, (kind, node, data) in enumerate(history):
        state.apply(append(journal, kind, node, data, time=index * 40.0))
        if index == snapshot_index:
            journal.save_snapshot(journal.last_sequence, state.snapshot())
    journal.close()

    with closing(start_journal(file)) as reopened:
        replayed = reopened.replay(ClusterState())
    assert json.dumps(replayed.snapshot(), sort_keys=True) == json.dumps(state.snapshot(), sort_keys=True)


@pytest.fixture
def journal(location):
    with closing(start_journal(location, max_records=100)) as journal:
        yield journal


def test_snapshot_bounds_journal(journal):
    for _ in range(300):
        append(journal, "node-cordoned", "a")
        if journal.snapshot_due():
            journal.save_snapshot(journal.last_sequence, ClusterState().snapshot())
    assert 100 <= len(read_all(journal)) <= 110


def test_flood_keeps_audit_records(journal):
    append(journal, "node-cordoned", "a")
    for _ in range(300):
        append(journal, "tasks-lost", "a")
    journal.save_snapshot(journal.last_sequence, ClusterState().snapshot())
    assert [record.kind for record in read_all(journal)] == ["node-cordoned", *100 * ["tasks-lost"]]


def test_flood_keeps_records_of_other_actors(journal):
    append(journal, "node-cordoned", "a", actor="ann")
    for _ in range(300):
        append(journal, "node-cordoned", "a", actor="bob")
    journal.save_snapshot(journal.last_sequence, ClusterState().snapshot())
    assert [record.sequence for record in read_all(journal)] == [1, *range(203, 302)]


def test_query_size_is_limited(journal, monkeypatch):
    monkeypatch.setattr("computemesh.driver.state.journal.MAX_QUERY_DATA", 150)
    data = {"user": "ann", "record": {"name": "x" * 100}}
    for _ in range(3):
        append(journal, "cluster-failed", data=data)
    assert [(record.sequence, record.data) for record in read_all(journal)] == [(2, data), (3, data)]


def test_prune_requires_snapshot(journal):
    state = ClusterState()
    for index in range(10):
        state.apply(append(journal, "node-enrolled", f"n{index}", time=index))
    journal.prune(5.0)
    assert len(read_all(journal)) == 10, "no snapshot covers these records"
    journal.save_snapshot(8, state.snapshot())
    journal.prune(5.0)
    assert [record.time for record in read_all(journal)] == [5.0, 6.0, 7.0, 8.0, 9.0]
    journal.prune(100.0)
    assert [record.sequence for record in read_all(journal)] == [9, 10]


def test_late_snapshot_is_discarded(journal):
    state = ClusterState()
    state.apply(append(journal, "node-enrolled", "a"))
    journal.save_snapshot(1, state.snapshot())
    journal.prune(100.0)
    journal.save_snapshot(0, ClusterState().snapshot())
    assert list(journal.replay(ClusterState()).nodes) == ["a"]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [2, 3, 4]),
        ({"actor": "alice"}, [1, 3]),
        ({"actor": "alice", "node": "a"}, [1]),
        ({"kind": "node-uncordoned"}, [2]),
        ({"since": 30.0}, [3, 4]),
        ({"before": 3}, [1, 2]),
    ],
)
def test_record_filter(journal, fields, expected):
    append(journal, "node-cordoned", "a", time=10, actor="alice")
    append(journal, "node-uncordoned", "a", time=20, actor="bob")
    append(journal, "node-cordoned", "b", time=30, actor="alice")
    append(journal, "driver-stopped", time=40)
    assert [record.sequence for record in journal.newest(3, RecordFilter(**fields))] == expected


def test_reliability_decays():
    state = ClusterState()
    state.apply(JournalRecord(1, 0.0, "node-enrolled", "", "a", {"address": ""}))
    state.apply(JournalRecord(2, 1.0, "node-availability-ended", "", "a", {"graceful": False}))
    state.apply(JournalRecord(3, 1.0 + 30 * 86400, "node-availability-ended", "", "a", {"graceful": True}))
    reliability = state.nodes["a"].reliability
    assert (reliability.clean_exits, reliability.failures) == (1.0, 0.5)


def test_scheduler_cannot_lower_reliability():
    state = ClusterState()
    state.apply(JournalRecord(1, 0.0, "node-enrolled", "", "a"))
    state.apply(JournalRecord(2, 1.0, "quorum-mismatch", "", "a", {"key": "x"}))
    assert state.nodes["a"].reliability.failures == 0.0


def test_nul_does_not_damage_journal(journal):
    append(journal, "node-event", "a\0", {"text": "\0"}, actor="b\0")
    journal.replay(ClusterState())
    assert [(record.node, record.data) for record in read_all(journal)] == [("a\ufffd", {"text": "\0"})]
