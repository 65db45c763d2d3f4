"""An execution reads the same in a terminal and in a notebook."""

from __future__ import annotations

from typing import Any

import pytest

from computemesh.kernel.display.reports import executions_of
from computemesh.utils.formatting import COLUMNS, cells_of, end_in_words

LOST: dict[str, Any] = {
    "node": "laptop", "start_time": 0.0, "seconds": 12.0, "cpu": 11.5, "peak_memory": 2 * 10**9, "outcome": "lost",
    "reason": "its worker died", "time_lost": 3.0, "recovery_node": "desk", "recovery_delay": 0.1, "recovery": "went on from a checkpoint",
    "checkpoint": None,
}  # fmt: skip
WON = {
    **LOST,
    "node": "desk",
    "cpu": None,
    "peak_memory": None,
    "outcome": "succeeded",
    "reason": "",
    "time_lost": 0.0,
    "recovery_node": "",
    "recovery_delay": 0.0,
}


@pytest.mark.parametrize(
    ("about", "words"),
    [
        ({}, "lost: its worker died; went on from a checkpoint at desk after 0.1 s"),
        ({"recovery_node": "", "recovery": ""}, "lost: its worker died; not begun again"),
        ({"recovery_node": "", "recovery": "the task failed"}, "lost: its worker died; the task failed"),
        ({"outcome": "erred", "reason": "ValueError('x')"}, "raised ValueError('x')"),
        ({"outcome": "superseded", "reason": ""}, "another was first"),
        ({"outcome": "something new", "reason": ""}, "something new"),
    ],
)
def test_how_an_execution_ended_in_words(about, words):
    assert end_in_words({**LOST, **about}) == words


def test_what_nobody_measured_is_a_dash():
    row = dict(zip(COLUMNS, cells_of(WON), strict=True))
    assert (row["CPU"], row["peak memory"], row["lost"], row["ran"]) == ("-", "-", "-", "12.0 s")


def test_the_notebook_shows_a_table_with_the_time_lost():
    answer = {"key": "fit-1", "message": "fit-1 ran on <desk>", "time_lost": 3.0, "attempts": [LOST, WON], "newer": 1}
    found = executions_of(answer)
    assert [each.node for each in found] == ["laptop", "desk"]
    assert repr(found).splitlines()[0] == "fit-1 ran on <desk>"
    assert repr(found).endswith("3.0 s lost in all")
    assert "&lt;desk&gt;" in found._repr_html_()
    assert found._repr_html_().count("<tr>") == 3
    assert repr(executions_of({**answer, "time_lost": 0.0, "attempts": []})) == "fit-1 ran on <desk>"
