"""Dask clusters with two worker processes, and an IPython shell."""

from __future__ import annotations

import gc
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dask
import pytest
from distributed import Client, LocalCluster
from IPython.core.interactiveshell import InteractiveShell
from IPython.utils.capture import capture_output
from traitlets.config import Config

from computemesh import config
from computemesh.kernel.client import connection
from computemesh.kernel.magics.extension import load_ipython_extension, unload_ipython_extension
from computemesh.testing import wait_for
from computemesh.testing.dask_cluster import process_cluster
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@dataclass(frozen=True)
class CellResult:
    """The result and output of a cell."""

    result: Any
    error: BaseException | None
    out: str
    err: str
    shown: list[dict[str, Any]]


class Notebook:
    """Runs cells in an in-process IPython shell."""

    def __init__(self, shell: InteractiveShell) -> None:
        self.shell = shell

    @property
    def names(self) -> dict[str, Any]:
        return self.shell.user_ns

    def cell(self, text: str) -> CellResult:
        with capture_output() as captured:
            execution = self.shell.run_cell(text, store_history=True)
        error = execution.error_before_exec or execution.error_in_exec
        shown = [output.data for output in captured.outputs]
        return CellResult(execution.result, error, captured.stdout, captured.stderr, shown)

    def value(self, text: str) -> Any:
        cell = self.cell(text)
        assert cell.error is None, f"{cell.error!r}\n{cell.out}\n{cell.err}"
        return cell.result

    def running(self) -> int:
        """Return how many runs of the latest ``%%mesh`` cell the notebook shows as running."""
        job = self.names.get("_mesh")
        return len(job._execution.progress().running) if job is not None else 0


def blocked_on(file: Path) -> str:
    """Return cell code that runs until `file` exists."""
    return f"import os, time\nwhile not os.path.exists({str(file)!r}):\n    time.sleep(0.01)"


@pytest.fixture
def gate(tmp_path) -> Iterator[Path]:
    """A file that tasks wait for. It is created after the test, so that no task stays on a shared cluster."""
    path = tmp_path / "gate"
    yield path
    path.touch()


@pytest.fixture(autouse=True, scope="module")
def load_tolerant_config() -> Iterator[None]:
    """Lengthen two timers, here and in subprocesses: under load, connections would fail and cells show progress."""
    seconds = f"{DEFAULT_TIMEOUT} s"
    settings = {"computemesh.notebook.connect-timeout": seconds, "computemesh.notebook.progress-after": seconds}
    # Load the defaults first. Otherwise leaving `dask.config.set` would remove them.
    config.get("notebook")
    with pytest.MonkeyPatch.context() as patch, dask.config.set(settings):
        patch.setenv("DASK_COMPUTEMESH__NOTEBOOK__CONNECT_TIMEOUT", seconds)
        patch.setenv("DASK_COMPUTEMESH__NOTEBOOK__PROGRESS_AFTER", seconds)
        yield


@pytest.fixture(autouse=True)
def isolated_home(tmp_path, monkeypatch):
    monkeypatch.setenv("COMPUTEMESH_HOME", str(tmp_path / "home"))
    yield
    connection.disconnect()


@pytest.fixture(scope="session")
def session_cluster() -> Iterator[LocalCluster]:
    with process_cluster(2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster(session_cluster) -> LocalCluster:
    # An interrupted notebook leaves asyncio tasks behind. Their finalizers would log into a later cell's output.
    with Client(session_cluster, set_as_default=False) as client:
        client.run(gc.collect, on_error="ignore")
    return session_cluster


@pytest.fixture
def shell() -> Iterator[InteractiveShell]:
    # A history file would add two blocking writes to each test.
    shell = InteractiveShell.instance(config=Config({"HistoryManager": {"hist_file": ":memory:"}}))
    _reset(shell)
    load_ipython_extension(shell)
    yield shell
    unload_ipython_extension(shell)
    _reset(shell)


def _reset(shell: InteractiveShell) -> None:
    shell.reset(new_session=True)
    # The shell's namespace is `__main__`, whose `__spec__` multiprocessing reads when it starts a worker.
    shell.user_ns["__spec__"] = None


@pytest.fixture
def local(shell) -> Notebook:
    """A notebook without a mesh."""
    return Notebook(shell)


@pytest.fixture
def mesh(cluster) -> Iterator[connection.Mesh]:
    with connection.connect(cluster.scheduler_address) as mesh:
        # An earlier test may have killed a worker.
        wait_for(lambda: len(cluster.scheduler.running) == 2, "two workers")
        yield mesh


@pytest.fixture
def mesh_with_plugin(plugin_cluster) -> Iterator[connection.Mesh]:
    """A connection to the cluster whose scheduler has the mesh's plugin."""
    with connection.connect(plugin_cluster.scheduler_address) as mesh:
        # An earlier test may have killed a worker.
        wait_for(
            lambda: sum("process" in node["executors"] for node in mesh.call_plugin("mesh_nodes")) == 2,
            "two workers with the process executor",
        )
        yield mesh


@pytest.fixture
def notebook(shell, mesh) -> Notebook:
    """A notebook connected to the cluster."""
    return Notebook(shell)


@pytest.fixture(scope="session")
def plugin_cluster() -> Iterator[LocalCluster]:
    """Two workers with the process executor, and a scheduler with the plugin."""
    from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
    from computemesh.scheduler_plugin import MeshPlugin

    with process_cluster(2, 2, plugins=[MeshPlugin(monitor_workers=False), ProcessExecutorPlugin(1)]) as cluster:
        yield cluster


@pytest.fixture
def process_notebook(shell, mesh_with_plugin) -> Notebook:
    """A notebook whose cells run on the process executor."""
    return Notebook(shell)


@pytest.fixture
def interrupt_when() -> Iterator[Callable[[Callable[[], object]], None]]:
    """Send SIGINT to the main thread once a condition holds."""
    finished = threading.Event()
    watchers: list[Future[None]] = []

    def watch(condition: Callable[[], object]) -> None:
        wait_for(lambda: finished.is_set() or condition(), "the moment to interrupt")
        if not finished.is_set():
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    # Hypothesis installs a GC callback, and Python ignores interrupts raised in such callbacks.
    callbacks = gc.callbacks[:]
    gc.callbacks.clear()
    with ThreadPoolExecutor() as pool:
        yield lambda condition: watchers.append(pool.submit(watch, condition))
        finished.set()
    gc.callbacks.extend(callbacks)
    for watcher in watchers:
        watcher.result()
