"""Output of duplicate attempts is shown exactly once."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.kernel.display.stream import LiveOutput
from tests.kernel.remote.test_cell_output import RecordingRenderer


def text_message(text: str, duplicate: str = "", stream: str = "stdout") -> dict[str, Any]:
    extra = {"duplicate_node": duplicate} if duplicate else {}
    return {"index": 0, "kind": "text", "stream": stream, "text": text, **extra}


def start_message(node: str, duplicate: bool = False) -> dict[str, Any]:
    return {"index": 0, "kind": "start", "node": node, **({"duplicate_node": node} if duplicate else {})}


def render(primary: list[str], duplicate: list[str], winner: str) -> str:
    renderer = RecordingRenderer()
    output = LiveOutput(renderer, False)
    for message in (start_message("a"), start_message("b", duplicate=True)):
        output.show(message)
    for text in primary:
        output.show(text_message(text))
    for text in duplicate:
        output.show(text_message(text, "b"))
    assert output.count_received(0, "a") == 1 + len(primary)
    assert output.count_received(0, "b") == 1 + len(duplicate)
    output.accept_attempt(0, winner)
    return renderer.out


@pytest.mark.parametrize(
    ("primary", "duplicate", "winner", "expected"),
    [
        (["one\n", "two\n"], ["one\n"], "a", "one\ntwo\n"),
        (["one\n"], ["one\ntwo\n", "three\n"], "b", "one\ntwo\nthree\n"),
        ([], ["one\n"], "b", "one\n"),
        (["on a\n"], ["on b\n"], "b", "on a\non b\n"),
    ],
)
def test_winner_adds_only_unseen_output(primary, duplicate, winner, expected):
    assert render(primary, duplicate, winner) == expected


@given(st.text(max_size=30), st.integers(0, 30), st.lists(st.integers(0, 30), max_size=4))
def test_any_split_is_shown_once(text, until, cuts):
    edges = [0, *sorted(min(cut, len(text)) for cut in cuts), len(text)]
    pieces = [text[start:end] for start, end in itertools.pairwise(edges)]
    assert render([text[:until]], pieces, "b") == text
