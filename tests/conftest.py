"""Options, markers and fixtures for all tests. docs/testing.md describes the tiers."""

from __future__ import annotations

import gc
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import dask
import pytest
from hypothesis import settings

from computemesh.sandbox.scheduler import ISOLATING, available_sandboxes

# Where tests run side by side their processes are deaf to interrupts, which some tests send themselves.
signal.signal(signal.SIGINT, signal.default_int_handler)

# How long an example takes says something of the machine, not of the code.
settings.register_profile("house", deadline=None)
settings.load_profile("house")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="Fail a test that would be skipped.")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("sandbox") and not set(ISOLATING) & set(available_sandboxes()):
        pytest.skip("neither bubblewrap nor Landlock works on this machine")


def forbid_skip(report: pytest.TestReport | pytest.CollectReport, config: pytest.Config) -> None:
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("--no-skips"):
        report.outcome, report.longrepr = "failed", f"--no-skips is set. {report.longrepr[2]}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    forbid_skip(report, item.config)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, pytest.CollectReport, object]:
    report = yield
    forbid_skip(report, collector.config)
    return report


@pytest.fixture(autouse=True, scope="session")
def temporary_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give the run its own TMPDIR, because the processes that tests kill cannot remove their temporary files."""
    tmp_path_factory.getbasetemp()  # pytest's directories stay outside, so that logs outlive the run.
    # The name is short because the path of a Unix socket is limited to about 100 bytes.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, pytest.MonkeyPatch.context() as patch:
        Path(folder).chmod(0o1777)  # Sandboxed processes may have another user ID.
        patch.setenv("TMPDIR", folder)
        patch.setattr(tempfile, "tempdir", folder)
        yield


@pytest.fixture(autouse=True, scope="module")
def imports_are_no_garbage() -> None:
    """Keep what is imported out of garbage collections, of which IPython forces two for each test with a shell."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def dask_is_left_as_it_was() -> Iterator[None]:
    """A client that leaves Dask's default scheduler set spoils whatever computes after it."""
    before = dask.config.get("scheduler", None)
    yield
    after = dask.config.get("scheduler", None)
    dask.config.set(scheduler=before)
    assert after == before
