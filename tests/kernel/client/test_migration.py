"""Tasks that may move: how they are asked for, what is said where they cannot, and that nothing is shown twice."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import computemesh as mesh
from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.client.submit import migration_warning, warn_if_cannot_migrate
from computemesh.kernel.display.stream import LiveOutput, OutputRouter
from computemesh.kernel.magics.arguments import parse_line
from computemesh.kernel.magics.graph import CellOptions, _build_annotation
from tests.kernel.remote.test_cell_output import RecordingRenderer


def test_it_is_asked_for_on_functions_and_cells():
    moving = mesh.task(migrate=True)(lambda: 1)
    assert moving.__mesh__ == {"migrate": True, "executor": "process"}
    assert moving.options(migrate=None).__mesh__ == {}
    assert parse_line("for x in items --migrate").migrate
    assert not parse_line("for x in items").migrate
    assert _build_annotation(CellOptions(migrate=True)) == {"migrate": True, "executor": "process"}
    saved = mesh.task(checkpoint="5 min")(lambda: 1)
    assert saved.__mesh__ == {"checkpoint": 300.0, "executor": "process"}
    assert saved.options(checkpoint=None).__mesh__ == {}
    for wrong in ({"migrate": "yes"}, {"migrate": True, "executor": "thread"}):
        with pytest.raises(InvalidRequirementError, match="migrate="):
            mesh.task(**wrong)


@pytest.mark.parametrize(
    ("able", "said"),
    [([], "no node supports"), (["a"], "only a supports"), (["a", "b"], ""), (None, "no node supports")],
)
def test_where_tasks_cannot_move_the_user_is_told(able: list[str] | None, said: str):
    places = None if able is None else [{"node": name, "executors": ["process", "migratable"]} for name in able]
    told = migration_warning(None if places is None else [*places, {"node": "c", "executors": ["process"]}])
    assert said in told
    assert bool(told) is bool(said)


class Fixed:
    """A mesh whose nodes carry nothing."""

    local = warned_no_migration = False

    def call_plugin(self, question: str) -> list[dict[str, Any]]:
        return [{"node": "a", "executors": ["process"]}]


def test_the_user_is_told_once(capsys: pytest.CaptureFixture[str]):
    where: Any = Fixed()
    warn_if_cannot_migrate(where)
    warn_if_cannot_migrate(where)
    assert capsys.readouterr().err.count("Tasks cannot be migrated") == 1


class Topics:
    """As much of a client as the router needs."""

    def __init__(self) -> None:
        self.id, self._event_handlers = "c", dict[str, Any]()

    def subscribe_topic(self, topic: str, handler: Any) -> None:
        pass


def test_each_line_names_the_node_that_it_came_from():
    page = RecordingRenderer()
    output = LiveOutput(page, prefixed=True)
    output.show({"index": 0, "kind": "start", "node": "a", "position": ["m-1", 1, "a"]})
    for number, node in enumerate(("a", "b"), start=2):
        said = {"index": 0, "kind": "text", "stream": "stdout", "text": f"{number}\n"}
        output.show({**said, "position": ["m-1", number, node]})
    assert page.out == "[a] 2\n[b] 3\n"
    assert output.count_received(0, "a") == 3


@given(st.text(max_size=30), st.data())
def test_what_a_task_says_again_that_went_on_from_an_image_is_shown_once(text: str, data: st.DataObject) -> None:
    until, image = sorted(data.draw(st.tuples(*[st.integers(0, len(text))] * 2)), reverse=True)
    page = RecordingRenderer()
    output = LiveOutput(page, prefixed=False)
    output.show({"index": 0, "kind": "start", "node": "a", "number": 0})
    for start, end in ((0, until), (image, len(text))):
        edges = [start, *sorted(data.draw(st.lists(st.integers(start, end), max_size=3))), end]
        for number, (first, last) in enumerate(itertools.pairwise(edges), start=1):
            said = {"index": 0, "kind": "text", "stream": "stdout", "text": text[first:last], "offset": first}
            output.show({**said, "number": number})
    assert page.out == text
    assert output.count_received(0, "a") == len(edges), "it counts on from the image, as its process does"


def test_a_figure_that_is_shown_again_is_shown_once():
    page = RecordingRenderer()
    output = LiveOutput(page, prefixed=False)
    for at in (0, 1, 0, 1, 2):
        output.show({"index": 0, "kind": "display", "data": {"text/plain": str(at)}, "metadata": {}, "offset": at})
    assert [data["text/plain"] for data, _, _ in page.shown] == ["0", "1", "2"]


def test_what_comes_again_after_a_move_is_shown_once():
    router = OutputRouter()

    def said(text: str, place: int, capsule: str = "m-1") -> None:
        router.receive((0.0, {"run": "r", "text": text, "position": [capsule, place, "b"]}))

    with router.subscribe(Topics(), "r") as messages:
        for text, place in [("a", 10), ("b", 20), ("c", 30)]:
            said(text, place)
        for text, place in [("b", 20), ("c", 30), ("d", 40)]:
            said(text, place)
        said("c", 30)
        said("a", 10, "m-2")
        router.receive((0.0, {"run": "r", "text": "e"}))
        router.receive((0.0, {"task_key": "cell_1-r-0", "text": "f"}))
        assert [messages.get_nowait()["text"] for _ in range(messages.qsize())] == ["a", "b", "c", "d", "a", "e", "f"]
