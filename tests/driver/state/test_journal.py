"""What was acknowledged is still true after a restart, and the journal stays bounded."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.driver.state.sqlite import Journal
from computemesh.exceptions import ConfigurationError

names = st.sampled_from(["a", "b", "c"])
serials = st.integers(1, 5).map(str)
facts = {"name": "a"}
steps = st.one_of(
    st.tuples(st.just("node-enrolled"), names, st.fixed_dictionaries({"address": st.just("10.0.0.1")})),
    st.tuples(st.just("node-removed"), names, st.just({})),
    st.tuples(st.sampled_from(["node-cordoned", "node-uncordoned", "node-draining"]), names, st.just({})),
    st.tuples(st.just("node-info-updated"), names, st.just({"info": facts})),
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
@given(st.lists(steps, max_size=25), st.integers(0, 25))
def test_reading_the_journal_again_gives_the_same_books(tmp_path_factory, history, cut):
    file = tmp_path_factory.mktemp("journal") / "journal.sqlite"
    journal, books = Journal(file), ClusterState()
    for number, (kind, node, data) in enumerate(history):
        books.apply(journal.append(1, float(number * 40), kind, "", node, data))
        if number == cut:
            journal.save_snapshot(journal.newest(1)[0].sequence, books.snapshot())
    journal.close()

    again, read = Journal(file), ClusterState()
    since = 0
    if snapshot := again.load_snapshot():
        since, kept = snapshot
        read.restore(kept)
    for record in again.read(since):
        read.apply(record)
    again.close()
    assert json.dumps(read.snapshot(), sort_keys=True) == json.dumps(books.snapshot(), sort_keys=True)


def test_a_snapshot_drops_what_is_neither_needed_nor_recent(tmp_path):
    journal, books = Journal(tmp_path / "j.sqlite", max_records=100), ClusterState()
    for number in range(1000):
        books.apply(journal.append(1, float(number), "node-cordoned", "", "a", {}))
        if journal.snapshot_due():
            journal.save_snapshot(journal.newest(1)[0].sequence, books.snapshot())
    assert 100 <= len(list(journal.read())) <= 110


def test_old_records_go_when_a_snapshot_has_what_they_add_up_to(tmp_path):
    journal, books = Journal(tmp_path / "j.sqlite"), ClusterState()
    for number in range(10):
        books.apply(journal.append(1, float(number), "node-enrolled", "", f"n{number}", {}))
    journal.prune(5.0)
    assert len(list(journal.read())) == 10, "nothing else knows what they say"
    journal.save_snapshot(8, books.snapshot())
    journal.prune(5.0)
    assert [record.time for record in journal.read()] == [5.0, 6.0, 7.0, 8.0, 9.0]
    journal.prune(100.0)
    assert [record.sequence for record in journal.read()] == [9, 10]


def test_each_start_begins_a_new_term(tmp_path):
    assert [Journal(tmp_path / "j.sqlite").start_term() for _ in range(3)] == [1, 2, 3]


def test_a_file_that_is_no_journal_is_named(tmp_path):
    (tmp_path / "j.sqlite").write_bytes(b"this is no database at all" * 100)
    with pytest.raises(ConfigurationError, match=r"j\.sqlite cannot be used"):
        Journal(tmp_path / "j.sqlite")


def test_old_loans_fade():
    books = ClusterState()
    books.apply(JournalRecord(1, 0.0, "node-enrolled", "", "a", {"address": ""}))
    books.apply(JournalRecord(2, 1.0, "node-availability-ended", "", "a", {"graceful": False}))
    books.apply(JournalRecord(3, 1.0 + 30 * 86400, "node-availability-ended", "", "a", {"graceful": True}))
    loans = books.nodes["a"].reliability
    assert (loans.clean_exits, loans.failures) == (1.0, 0.5)


def test_a_machine_that_a_quorum_found_odd_is_less_reliable():
    books = ClusterState()
    books.apply(JournalRecord(1, 0.0, "node-enrolled", "", "a"))
    books.apply(JournalRecord(2, 1.0, "quorum-mismatch", "a came to another result than the others", "a", {"key": "x"}))
    assert (books.nodes["a"].reliability.clean_exits, books.nodes["a"].reliability.failures) == (0.0, 1.0)
