"""Journal replay, snapshots and retention."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.driver.state.sqlite import Journal
from computemesh.exceptions import ConfigurationError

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
    journal, state = Journal(file), ClusterState()
    for index, (kind, node, data) in enumerate(history):
        state.apply(journal.append(1, float(index * 40), kind, "", node, data))
        if index == snapshot_index:
            journal.save_snapshot(journal.newest(1)[0].sequence, state.snapshot())
    journal.close()

    reopened, replayed = Journal(file), ClusterState()
    since = 0
    if snapshot := reopened.load_snapshot():
        since, data = snapshot
        replayed.restore(data)
    for record in reopened.read(since):
        replayed.apply(record)
    reopened.close()
    assert json.dumps(replayed.snapshot(), sort_keys=True) == json.dumps(state.snapshot(), sort_keys=True)


def test_snapshot_bounds_journal(tmp_path):
    journal, state = Journal(tmp_path / "j.sqlite", max_records=100), ClusterState()
    for index in range(1000):
        state.apply(journal.append(1, float(index), "node-cordoned", "", "a", {}))
        if journal.snapshot_due():
            journal.save_snapshot(journal.newest(1)[0].sequence, state.snapshot())
    assert 100 <= len(list(journal.read())) <= 110


def test_prune_requires_snapshot(tmp_path):
    journal, state = Journal(tmp_path / "j.sqlite"), ClusterState()
    for index in range(10):
        state.apply(journal.append(1, float(index), "node-enrolled", "", f"n{index}", {}))
    journal.prune(5.0)
    assert len(list(journal.read())) == 10, "no snapshot covers these records"
    journal.save_snapshot(8, state.snapshot())
    journal.prune(5.0)
    assert [record.time for record in journal.read()] == [5.0, 6.0, 7.0, 8.0, 9.0]
    journal.prune(100.0)
    assert [record.sequence for record in journal.read()] == [9, 10]


def test_each_start_increments_term(tmp_path):
    assert [Journal(tmp_path / "j.sqlite").start_term() for _ in range(3)] == [1, 2, 3]


def test_invalid_file_is_reported(tmp_path):
    (tmp_path / "j.sqlite").write_bytes(b"this is not a database file" * 100)
    with pytest.raises(ConfigurationError, match=r"j\.sqlite cannot be used"):
        Journal(tmp_path / "j.sqlite")


def test_reliability_decays():
    state = ClusterState()
    state.apply(JournalRecord(1, 0.0, "node-enrolled", "", "a", {"address": ""}))
    state.apply(JournalRecord(2, 1.0, "node-availability-ended", "", "a", {"graceful": False}))
    state.apply(JournalRecord(3, 1.0 + 30 * 86400, "node-availability-ended", "", "a", {"graceful": True}))
    reliability = state.nodes["a"].reliability
    assert (reliability.clean_exits, reliability.failures) == (1.0, 0.5)


def test_quorum_mismatch_lowers_reliability():
    state = ClusterState()
    state.apply(JournalRecord(1, 0.0, "node-enrolled", "", "a"))
    state.apply(JournalRecord(2, 1.0, "quorum-mismatch", "", "a", {"key": "x"}))
    assert (state.nodes["a"].reliability.clean_exits, state.nodes["a"].reliability.failures) == (0.0, 1.0)
