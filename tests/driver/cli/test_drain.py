"""`mesh drain` shows how far it is, and ends with an answer or a reason."""

from __future__ import annotations

import threading

import pytest

from computemesh.driver.cli import drain as draining
from computemesh.exceptions import DriverUnreachableError, RequestRejectedError
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draining, "POLL_INTERVAL", 0.001)


def test_what_is_left_is_told_when_it_changes_and_the_answer_is_returned():
    seen, told, done = iter(["3 left", "3 left", "1 left"]), list[str](), threading.Event()

    def look() -> str:
        news = next(seen, "")
        if not news:
            done.set()
            raise DriverUnreachableError("busy just now")
        return news

    assert draining.run_with_progress(lambda: done.wait(DEFAULT_TIMEOUT), look, told.append) is True
    assert told == ["3 left", "1 left"]


def test_a_refusal_is_raised_where_it_is_waited_for():
    def act() -> None:
        raise RequestRejectedError("desk still runs 2 tasks after 60 s", 504)

    with pytest.raises(RequestRejectedError, match="still runs 2 tasks"):
        draining.run_with_progress(act, lambda: "", print)


def test_progress_in_words():
    found = {"running": 1, "left": 12, "bytes": 2_500_000}
    assert draining.format_progress(found) == "1 task to finish or migrate, 12 results (2.5 MB) to copy"
