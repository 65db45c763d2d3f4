"""Progress output of ``mesh drain``."""

from __future__ import annotations

import threading
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from computemesh.driver.cli import drain
from computemesh.exceptions import DriverUnreachableError, RequestRejectedError
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.fixture(autouse=True)
def _fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain, "POLL_INTERVAL", 0.001)


def test_progress_is_reported_on_change():
    updates, reported, done = iter(["3 left", "3 left", "1 left"]), list[str](), threading.Event()

    def poll() -> str:
        update = next(updates, "")
        if not update:
            done.set()
            raise DriverUnreachableError("busy")
        return update

    assert drain.run_with_progress(lambda: done.wait(DEFAULT_TIMEOUT), poll, reported.append) is True
    assert reported == ["3 left", "1 left"]


def test_action_error_is_raised():
    def action() -> None:
        raise RequestRejectedError("desk still runs 2 tasks after 60 s", 504)

    with pytest.raises(RequestRejectedError, match="still runs 2 tasks"):
        drain.run_with_progress(action, lambda: "", print)


def test_format_progress():
    progress = {"running": 1, "unreplicated": 12, "bytes": 2_500_000}
    assert drain.format_progress(progress) == "1 task to finish or migrate, 12 results (2.5 MB) to copy"


def test_uncopied_results_are_reported(monkeypatch):
    client = Mock()
    client.get.return_value = client.post.return_value = {"running": 0, "unreplicated": 3, "bytes": 24, "empty": False}
    for name in ("connect", "connect_as_admin"):
        monkeypatch.setattr(drain, name, lambda _home: client)
    result = CliRunner().invoke(drain.drain, ["desk"])
    assert isinstance(result.exception, RequestRejectedError)
    assert "no other node could store 3 of its results" in str(result.exception)
    assert "is empty" not in result.output
