"""The client's journal of graphs, and its count of scheduler crashes."""

from __future__ import annotations

import pytest
from distributed.protocol import Serialized

from computemesh.net.failover import IDLE_UPTIME, STABLE_UPTIME, CrashCounter
from computemesh.net.journal import GraphJournal
from computemesh.protocol.failover import GENERATIONS_FIELD, GraphGenerations


def submit(journal: GraphJournal, *keys: str, frame: bytes | bytearray = b"") -> None:
    journal.add_graph({"keys": set(keys), "expr_ser": Serialized({}, [frame])})


def probe(journal: GraphJournal, known: str = "", generation: int = 0) -> None:
    number, keys, values = journal.start_probe()
    journal.confirm(number, [key for key in keys if key not in known], dict.fromkeys(values, generation))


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
    number, keys, _ = journal.start_probe()
    submit(journal, "a", frame=b"new")
    journal.release("a")
    journal.confirm(number, keys, {})
    assert [graph["expr_ser"].frames for graph in journal.get_graphs()] == [[b"new"]]


def get_generations(journal: GraphJournal) -> list[object]:
    return [graph[GENERATIONS_FIELD] for graph in journal.get_graphs()]


def test_late_acceptance_does_not_apply_to_reused_key():
    journal = GraphJournal()
    submit(journal, "a")
    journal.release("a")
    submit(journal, "a")
    journal.accept(1, GraphGenerations(5, {}))
    assert get_generations(journal) == [None]


def test_restore_accepts_only_restored_graphs():
    journal = GraphJournal()
    for key in "abc":
        submit(journal, key)
    journal.accept(1, GraphGenerations(5, {"x": 1}))
    journal.accept_restored(2, GraphGenerations(9, {}))
    assert get_generations(journal) == [(5, {"x": 1}), (9, {}), None]


def test_value_replaces_only_released_graph():
    journal = GraphJournal()
    submit(journal, "a", "b")
    journal.release("a")
    journal.add_values("ab")
    probe(journal, known="a", generation=7)
    assert ([graph["keys"] for graph in journal.get_graphs()], journal.get_values()) == ([["b"]], {"a": 7})


@pytest.mark.parametrize(("generation", "graphs", "values"), [(5, 1, {}), (7, 0, {"a": 7})])
def test_regained_future_keeps_current_graph(generation, graphs, values):
    journal = GraphJournal()
    submit(journal, "a")
    journal.accept(1, GraphGenerations(5, {}))
    journal.release("a")
    journal.add_values("a")
    assert journal.get_values() == {"a": None}
    probe(journal, known="a", generation=generation)
    assert (len(journal), journal.get_values()) == (graphs, values)


@pytest.mark.parametrize(("is_accepted", "values"), [(False, {"input": None}), (True, {})])
def test_dropped_future_is_a_value_of_unaccepted_graph(is_accepted, values):
    journal = GraphJournal()
    submit(journal, "own")
    submit(journal, "output")
    journal.accept(1, GraphGenerations(5, {}))
    if is_accepted:
        journal.accept(2, GraphGenerations(6, {"input": 3}))
    journal.drop_futures(["own", "input"])
    assert (journal.get_values(), journal.count_wanted()) == (values, 1)


def test_old_probe_does_not_describe_new_value():
    journal = GraphJournal()
    journal.add_values("a")
    number, _, _ = journal.start_probe()
    journal.release("a")
    journal.add_values("a")
    journal.confirm(number, [], {"a": 1})
    assert journal.get_values() == {"a": None}


def test_abandoned_keys_keep_their_generation():
    journal = GraphJournal()
    submit(journal, "a", "b")
    journal.accept(1, GraphGenerations(5, {"b": 2}))
    journal.abandon("a", unconfirmed_only=False)
    assert (journal.get_graphs(), journal.get_values()) == ([], {"a": 5, "b": 2})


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
