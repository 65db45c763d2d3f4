"""What a cell prints on two machines at once is shown once, and whole."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.kernel.display.stream import LiveOutput
from tests.kernel.remote.test_cell_output import Page


def said(text: str, shadow: str = "", stream: str = "stdout") -> dict[str, Any]:
    about = {"duplicate_node": shadow} if shadow else {}
    return {"index": 0, "kind": "text", "stream": stream, "text": text, **about}


def begun(node: str, shadow: bool = False) -> dict[str, Any]:
    return {"index": 0, "kind": "start", "node": node, **({"duplicate_node": node} if shadow else {})}


def shown(official: list[str], shadow: list[str], winner: str) -> str:
    page = Page()
    output = LiveOutput(page, False)
    for message in (begun("a"), begun("b", shadow=True)):
        output.show(message)
    for text in official:
        output.show(said(text))
    for text in shadow:
        output.show(said(text, "b"))
    assert output.count_received(0, "a") == 1 + len(official)
    assert output.count_received(0, "b") == 1 + len(shadow)
    output.accept_attempt(0, winner)
    return page.out


@pytest.mark.parametrize(
    ("official", "shadow", "winner", "expected"),
    [
        (["one\n", "two\n"], ["one\n"], "a", "one\ntwo\n"),
        (["one\n"], ["one\ntwo\n", "three\n"], "b", "one\ntwo\nthree\n"),
        ([], ["one\n"], "b", "one\n"),
        (["on a\n"], ["on b\n"], "b", "on a\non b\n"),
    ],
)
def test_the_winner_adds_only_what_is_new(official, shadow, winner, expected):
    assert shown(official, shadow, winner) == expected


@given(st.text(max_size=30), st.integers(0, 30), st.lists(st.integers(0, 30), max_size=4))
def test_a_text_that_both_say_is_shown_once_however_it_is_cut(text, until, cuts):
    edges = [0, *sorted(min(cut, len(text)) for cut in cuts), len(text)]
    pieces = [text[start:end] for start, end in itertools.pairwise(edges)]
    assert shown([text[:until]], pieces, "b") == text
