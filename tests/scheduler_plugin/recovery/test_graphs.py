"""Merging the graphs of a previous scheduler."""

from __future__ import annotations

from dask._task_spec import Alias, Task, TaskRef

from computemesh.protocol.failover import GENERATIONS_FIELD
from computemesh.scheduler_plugin.recovery.graphs import (
    Graph,
    drop_outdated,
    find_generations,
    find_needed,
    find_shuffles,
    merge_graphs,
)


def make_graph(outputs: str, generations: tuple[int, dict[str, int]] | None = None, **dependencies: str) -> Graph:
    tasks = {key: Task(key, max, *map(TaskRef, inputs)) for key, inputs in dependencies.items()}
    return Graph({"keys": list(outputs), GENERATIONS_FIELD: generations}, tasks, {})


def test_merge_drops_unrelated_tasks():
    graphs = [make_graph("bx", a="", b="a", x=""), make_graph("c", a="", c="ab")]
    tasks, owned = merge_graphs(graphs, "c")
    assert set(tasks) == set("abc")
    assert list(map(set, owned)) == [set("ab"), set("c")]


def test_later_output_replaces_definition():
    graphs = [make_graph("b", a="", b=""), make_graph("a", a="b")]
    assert merge_graphs(graphs, "a")[0]["a"] is graphs[1].tasks["a"]


def test_released_definition_does_not_count():
    graphs = [make_graph("k", a="", b="a", k=""), make_graph("c", a="s", c="a")]
    assert merge_graphs(graphs, "kc")[0]["a"] is graphs[1].tasks["a"]


def test_generation_comes_from_defining_graph():
    graphs = [make_graph("b", (1, {}), a="", b="a"), make_graph("c", (5, {"u": 2, "s": 3}), a="s", u="", c="au")]
    assert find_generations(graphs, merge_graphs(graphs, "c")[1], {}) == {"a": 5, "c": 5, "u": 2, "s": 3}


def test_input_that_was_scattered_again_has_latest_generation():
    assert find_generations([make_graph("c", (2, {"s": 1}), c="s")], [["c"]], {"s": 3}) == {"c": 2, "s": 3}


def test_unaccepted_graph_has_no_generations():
    graphs = [make_graph("x", (1, {}), x=""), make_graph("c", a="sx", c="a")]
    assert find_generations(graphs, merge_graphs(graphs, "c")[1], {"s": 2, "t": None}) == {"x": 1, "s": 2}


def test_released_value_has_no_generation_in_new_graph():
    graphs = [make_graph("c", a="", c="a")]
    assert find_generations(graphs, merge_graphs(graphs, "c")[1], {"a": 2}) == {}


def test_wanted_value_keeps_its_generation():
    graphs = [make_graph("c", a="", c="a")]
    assert find_generations(graphs, merge_graphs(graphs, "ac")[1], {"a": 2}, "ac") == {"a": 2}


def test_output_without_task_has_generation():
    assert find_generations([make_graph("s", (5, {"s": 3}))], [[]], {}) == {"s": 3}


def test_later_value_replaces_definition():
    (graph,) = drop_outdated([make_graph("d", (5, {}), a="", b="", c="", d="")], {"a": 6, "b": 5, "c": None}, "c")
    assert set(graph.tasks) == set("bd")


def test_dropped_value_replaces_definition_only_as_input():
    graphs = [make_graph("k", (1, {}), cancelled="", a="", k=""), make_graph("c", c="a")]
    assert set(drop_outdated(graphs, {"cancelled": None, "a": None})[0].tasks) == {"cancelled", "k"}


def test_inputs_of_available_keys_are_not_needed():
    tasks = make_graph("", a="", b="a", c="bs").tasks
    assert find_needed(tasks, "c", lambda key: key == "b") == set("cs")


def test_shuffle_includes_fused_transfers():
    barrier = "shuffle-barrier-1"
    tasks = {
        **make_graph("", a="", f="a").tasks,
        "t": Alias("t", "f"),
        barrier: Task(barrier, max, TaskRef("t")),
        "o": Task("o", max, TaskRef(barrier)),
    }
    assert find_shuffles(tasks) == {barrier: ({"t", "f"}, {"o"})}


def test_input_of_later_graph_replaces_definition():
    graphs = drop_outdated([make_graph("k", (1, {}), a="", k=""), make_graph("c", (5, {"a": 3}), c="a")], {})
    assert set(merge_graphs(graphs, "kc")[0]) == set("kc")
