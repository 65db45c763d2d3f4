"""Migration options, warnings and output deduplication on the client."""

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


def test_migration_options():
    migratable = mesh.task(migrate=True)(lambda: 1)
    assert migratable.__mesh__ == {"migrate": True, "executor": "process"}
    assert migratable.options(migrate=None).__mesh__ == {}
    assert parse_line("for x in items --migrate").migrate
    assert not parse_line("for x in items").migrate
    assert _build_annotation(CellOptions(migrate=True)) == {"migrate": True, "executor": "process"}
    snapshotted = mesh.task(checkpoint="5 min")(lambda: 1)
    assert snapshotted.__mesh__ == {"checkpoint": 300.0, "executor": "process"}
    assert snapshotted.options(checkpoint=None).__mesh__ == {}
    for options in ({"migrate": "yes"}, {"migrate": True, "executor": "thread"}):
        with pytest.raises(InvalidRequirementError, match="migrate="):
            mesh.task(**options)


@pytest.mark.parametrize(
    ("capable", "expected"),
    [([], "no node supports"), (["a"], "only a supports"), (["a", "b"], "")],
)
def test_migration_warning(capable: list[str], expected: str):
    warning = migration_warning(capable)
    assert expected in warning
    assert bool(warning) is bool(expected)


class MeshWithoutMigration:
    """A connection whose only worker does not support migration."""

    local = warned_no_migration = False
    cluster = None

    def call_plugin(self, operation: str) -> list[dict[str, Any]]:
        return [{"node": "a", "executors": ["process"]}]


def test_migration_warning_printed_once(capsys: pytest.CaptureFixture[str]):
    connection: Any = MeshWithoutMigration()
    warn_if_cannot_migrate(connection)
    warn_if_cannot_migrate(connection)
    assert capsys.readouterr().err.count("Tasks cannot be migrated") == 1


class FakeClient:
    """The part of a Dask client that the router uses."""

    def __init__(self) -> None:
        self.id, self._event_handlers = "c", dict[str, Any]()

    def subscribe_topic(self, topic: str, handler: Any) -> None:
        pass


def test_output_prefix_follows_migration():
    renderer = RecordingRenderer()
    output = LiveOutput(renderer, prefixed=True)
    output.show({"index": 0, "kind": "start", "node": "a", "position": ["m-1", 1, "a"]})
    for number, node in enumerate(("a", "b"), start=2):
        message = {"index": 0, "kind": "text", "stream": "stdout", "text": f"{number}\n"}
        output.show({**message, "position": ["m-1", number, node]})
    assert renderer.out == "[a] 2\n[b] 3\n"
    assert output.count_received(0, "a") == 3


@given(st.text(max_size=30), st.data())
def test_text_deduplicated_after_restore(text: str, data: st.DataObject) -> None:
    failure, snapshot = sorted(data.draw(st.tuples(*[st.integers(0, len(text))] * 2)), reverse=True)
    renderer = RecordingRenderer()
    output = LiveOutput(renderer, prefixed=False)
    output.show({"index": 0, "kind": "start", "node": "a", "number": 0})
    for start, end in ((0, failure), (snapshot, len(text))):
        edges = [start, *sorted(data.draw(st.lists(st.integers(start, end), max_size=3))), end]
        for number, (first, last) in enumerate(itertools.pairwise(edges), start=1):
            message = {"index": 0, "kind": "text", "stream": "stdout", "text": text[first:last], "offset": first}
            output.show({**message, "number": number})
    assert renderer.out == text
    assert output.count_received(0, "a") == len(edges), "the count continues from the snapshot"


def test_display_deduplicated_after_restore():
    renderer = RecordingRenderer()
    output = LiveOutput(renderer, prefixed=False)
    for offset in (0, 1, 0, 1, 2):
        output.show(
            {"index": 0, "kind": "display", "data": {"text/plain": str(offset)}, "metadata": {}, "offset": offset}
        )
    assert [data["text/plain"] for data, _, _ in renderer.shown] == ["0", "1", "2"]


def test_output_deduplicated_after_migration():
    router = OutputRouter()

    def receive(text: str, position: int, process_id: str = "m-1") -> None:
        router.receive((0.0, {"run": "r", "text": text, "position": [process_id, position, "b"]}))

    with router.subscribe(FakeClient(), "r") as messages:
        for text, position in [("a", 10), ("b", 20), ("c", 30)]:
            receive(text, position)
        for text, position in [("b", 20), ("c", 30), ("d", 40)]:
            receive(text, position)
        receive("c", 30)
        receive("a", 10, "m-2")
        router.receive((0.0, {"run": "r", "text": "e"}))
        router.receive((0.0, {"task_key": "cell_1-r-0", "text": "f"}))
        assert [messages.get_nowait()["text"] for _ in range(messages.qsize())] == ["a", "b", "c", "d", "a", "e", "f"]
