"""Fixtures of the scheduler plugin's tests."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
from distributed import Worker


@pytest.fixture(autouse=True)
def _no_swallowed_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail the test on plugin exceptions, which Dask only logs at INFO level."""
    with caplog.at_level(logging.INFO, logger="distributed.scheduler"):
        yield
    errors = [
        record for record in caplog.records if "Plugin failed" in record.message or "AssertionError" in record.message
    ]
    assert not errors, [record.exc_info for record in errors]
    for record in caplog.records:
        if record.levelno >= logging.ERROR and record.exc_info and record.name.startswith("distributed"):
            raise record.exc_info[1]


@pytest.fixture(autouse=True)
def _no_clock_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    """In-process workers share the scheduler's clock. Dask's estimate of the offset would only measure load."""
    monkeypatch.setattr(Worker, "scheduler_delay", property(lambda _: 0.0, lambda _, _value: None), raising=False)


@pytest.fixture(params=[1.1, float("inf")], ids=["queueing", "no-queueing"])
def saturation(request: pytest.FixtureRequest) -> float:
    """Run the test with and without scheduler-side queuing."""
    return request.param
