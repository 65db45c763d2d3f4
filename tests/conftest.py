"""Options, markers and fixtures for all tests. docs/testing.md describes the tiers."""

from __future__ import annotations

import gc
import logging
import os
import signal
import tempfile
from collections.abc import Generator, Iterator
from contextlib import nullcontext
from pathlib import Path

import dask
import pytest
from hypothesis import settings

from computemesh.sandbox.scheduler import ISOLATING_LAYERS
from computemesh.testing.engines import Engines, install_engines
from computemesh.testing.migration_service import private_migration_service
from tests.sandboxes import available_sandboxes

# Parallel test workers may ignore SIGINT, but some tests send it to their own process.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Tests run in the repository, which their tasks must not see or change. The tests of workspaces turn this on again.
os.environ["DASK_COMPUTEMESH__WORKSPACE__ENABLED"] = "False"
dask.config.set({"computemesh.workspace.enabled": False})

# Hypothesis deadlines fail at random on a busy machine.
settings.register_profile("computemesh", deadline=None)
settings.load_profile("computemesh")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="Fail a test that would be skipped.")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("sandbox") and not set(ISOLATING_LAYERS) & set(available_sandboxes()):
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
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, pytest.MonkeyPatch.context() as patch:
        Path(directory).chmod(0o1777)  # Sandboxed processes may have another user ID.
        patch.setenv("TMPDIR", directory)
        patch.setattr(tempfile, "tempdir", directory)
        yield


@pytest.fixture(autouse=True, scope="session")
def migration_service(request: pytest.FixtureRequest, temporary_directory: None) -> Iterator[None]:
    """Start a private migration service before any shared cluster, if a selected test needs CRIU."""
    needed = any(item.get_closest_marker("criu") for item in request.session.items)
    with private_migration_service() if needed else nullcontext():
        yield


@pytest.fixture(scope="session")
def engines() -> Engines:
    """Ollama, llama.cpp and the test models, for tests of the ``models`` tier."""
    return install_engines()


@pytest.fixture(autouse=True, scope="module")
def freeze_gc() -> None:
    """Exclude imported objects from garbage collection, which IPython forces twice per test with a shell."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Undo the ``silence_logs`` of a shared `LocalCluster`, which also raises the level of pytest's handler."""
    caplog.handler.setLevel(logging.NOTSET)
    return caplog


@pytest.fixture(autouse=True)
def check_default_scheduler() -> Iterator[None]:
    """Fail a test that leaves Dask's default scheduler changed, which would affect later tests."""
    before = dask.config.get("scheduler", None)
    yield
    after = dask.config.get("scheduler", None)
    dask.config.set(scheduler=before)
    assert after == before


@pytest.fixture(scope="session")
def postgres():
    """A PostgreSQL server for tests in the tier `ha`. A test that stops it must start it again."""
    from computemesh.testing.services import PostgresServer, find_postgres

    if find_postgres() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server
