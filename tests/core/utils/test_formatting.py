"""Formatting of task attempts and sizes."""

from __future__ import annotations

from typing import Any

import pytest

from computemesh.kernel.display.reports import parse_executions
from computemesh.utils.formatting import ATTEMPT_COLUMNS, format_attempt, format_outcome, format_size

LOST: dict[str, Any] = {
    "node": "laptop",
    "start_time": 0.0,
    "seconds": 12.0,
    "cpu": 11.5,
    "peak_memory": 2 * 10**9,
    "outcome": "lost",
    "reason": "its worker died",
    "time_lost": 3.0,
    "recovery_node": "desk",
    "recovery_delay": 0.1,
    "recovery": "resumed from a checkpoint",
    "checkpoint": None,
}
SUCCEEDED = {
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
    ("changes", "expected"),
    [
        ({}, "lost: its worker died; resumed from a checkpoint on desk after 0.1 s"),
        ({"recovery_node": "", "recovery": ""}, "lost: its worker died; not restarted"),
        ({"recovery_node": "", "recovery": "the task failed"}, "lost: its worker died; the task failed"),
        ({"outcome": "erred", "reason": "ValueError('x')"}, "raised ValueError('x')"),
        ({"outcome": "superseded", "reason": ""}, "superseded by a faster attempt"),
        ({"outcome": "something new", "reason": ""}, "something new"),
    ],
)
def test_format_outcome(changes, expected):
    assert format_outcome({**LOST, **changes}) == expected


def test_missing_measurement_is_dash():
    row = dict(zip(ATTEMPT_COLUMNS, format_attempt(SUCCEEDED), strict=True))
    assert (row["CPU"], row["peak memory"], row["time lost"], row["duration"]) == ("-", "-", "-", "12.0 s")


def test_notebook_table_shows_time_lost():
    response = {
        "key": "fit-1",
        "message": "fit-1 ran on <desk>",
        "time_lost": 3.0,
        "attempts": [LOST, SUCCEEDED],
        "newer": 1,
    }
    report = parse_executions(response)
    assert [attempt.node for attempt in report] == ["laptop", "desk"]
    assert repr(report).splitlines()[0] == "fit-1 ran on <desk>"
    assert repr(report).endswith("3.0 s lost in total")
    assert "&lt;desk&gt;" in report._repr_html_()
    assert report._repr_html_().count("<tr>") == 3
    assert repr(parse_executions({**response, "time_lost": 0.0, "attempts": []})) == "fit-1 ran on <desk>"


def test_size_has_no_exponent():
    assert [format_size(size) for size in (999_400_000, 999_600_000, 2e15)] == ["999 MB", "1 GB", "2000 TB"]
