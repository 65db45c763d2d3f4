"""Merging the graphs of a previous scheduler."""

from __future__ import annotations

from dask._task_spec import Alias, Task, TaskRef

from computemesh.scheduler_plugin.recovery.graphs import Graph, find_needed, find_reused, find_shuffles, merge_graphs


def make_graph(outputs: str, **dependencies: str) -> Graph:
    tasks = {key: Task(key, max, *map(TaskRef, inputs)) for key, inputs in dependencies.items()}
    return Graph({"keys": list(outputs)}, tasks, {})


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


def test_redefined_key_and_its_dependents_are_reused():
    graphs = [make_graph("b", a="", m="a", u="", b="mu"), make_graph("c", a="s", m="a", u="", c="mu")]
    assert find_reused(graphs, *merge_graphs(graphs, "c"), "c", "") == set("amc")


def test_inputs_of_reused_output_are_reused():
    graphs = [make_graph("x", x=""), make_graph("c", a="x", c="a")]
    assert find_reused(graphs, *merge_graphs(graphs, "c"), "c", "c") == set("ac")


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
