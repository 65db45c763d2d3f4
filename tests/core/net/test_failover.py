"""The client's journal of graphs, and its count of scheduler crashes."""

from __future__ import annotations

import pytest
from distributed.protocol import Serialized

from computemesh.net.failover import IDLE_UPTIME, STABLE_UPTIME, CrashCounter
from computemesh.net.journal import GraphJournal
from computemesh.protocol.failover import EPOCH_FIELD


def submit(journal: GraphJournal, *keys: str, frame: bytes | bytearray = b"") -> None:
    journal.add_graph({"keys": set(keys), "expr_ser": Serialized({}, [frame])})


def probe(journal: GraphJournal, known: str = "", epoch: int = 0) -> None:
    number, keys = journal.start_probe()
    journal.confirm(number, [key for key in keys if key not in known], epoch)


def test_graph_is_kept_while_scheduler_knows_an_output():
    journal = GraphJournal()
    submit(journal, "a", "b")
    journal.release("ab")
    probe(journal, known="b")
    assert [graph["keys"] for graph in journal.get_graphs()] == [["b"]]
    probe(journal)
    assert not journal.get_graphs()


def test_old_probe_does_not_forget_new_graph():
    journal = GraphJournal()
    submit(journal, "a")
    journal.release("a")
    number, keys = journal.start_probe()
    submit(journal, "a", frame=b"new")
    journal.release("a")
    journal.confirm(number, keys, 0)
    assert [graph["expr_ser"].frames for graph in journal.get_graphs()] == [[b"new"]]


def test_key_is_reused_until_confirmed():
    journal = GraphJournal()
    submit(journal, "a", "b")
    journal.release("a")
    submit(journal, "a", "b")
    assert journal.get_reused() == ["a"]
    probe(journal)
    assert journal.get_reused() == []


def test_graph_has_epoch_after_release_of_its_keys():
    journal = GraphJournal()
    probe(journal, epoch=1)
    submit(journal, "a", "b")
    journal.release("a")
    submit(journal, "a")
    probe(journal, known="a", epoch=2)
    assert [graph[EPOCH_FIELD] for graph in journal.get_graphs()] == [1, 2]


def test_frames_are_copied():
    journal, frame = GraphJournal(), bytearray(b"before")
    submit(journal, "a", frame=frame)
    frame[:] = b"after!"
    assert journal.get_graphs()[0]["expr_ser"].frames == [b"before"]


def test_unconfirmed_graphs_are_abandoned_first():
    journal = GraphJournal()
    submit(journal, "a")
    submit(journal, "b")
    probe(journal)
    submit(journal, "c")
    assert journal.abandon({"b", "c"}, unconfirmed_only=True) == {"c"}
    assert journal.abandon({"b", "c"}, unconfirmed_only=False) == {"b"}


@pytest.mark.parametrize(
    ("remaining", "is_busy", "has_finished", "uptime", "count"),
    [
        (10, True, False, 1, 3),
        (9, True, False, 1, 1),
        (10, True, True, 1, 1),
        (10, True, False, STABLE_UPTIME + 1, 1),
        (10, False, False, STABLE_UPTIME + 1, 3),
        (10, False, False, IDLE_UPTIME + 1, 1),
    ],
)
def test_progress_resets_crash_count(remaining, is_busy, has_finished, uptime, count):
    counter = CrashCounter()
    counter.record_crash(False, 0)
    counter.record_restore(10, True, 0)
    counter.record_crash(False, 1)
    counter.record_restore(remaining, is_busy, 1)
    counter.record_crash(has_finished, 1 + uptime)
    assert counter.count == count
