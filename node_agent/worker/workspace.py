"""The worker's part of workspace access."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from distributed import Worker
from distributed.diagnostics.plugin import WorkerPlugin
from tornado.ioloop import PeriodicCallback

from computemesh.models.workspace import AccessMode
from computemesh.node_agent.worker.dask_compat import wrap_task_calls
from computemesh.protocol.dask_extensions import WORKSPACE_METRIC
from computemesh.runtime.workspace import SHARED_TMP, call_staged, enter_workspace, find_unmounted_directory, get_access
from computemesh.utils.formatting import format_names

CHECK_INTERVAL = 0.5  # seconds


class WorkspacePlugin(WorkerPlugin):
    """Tells the scheduler whether the worker has the workspace, and tells the user about files outside of it."""

    name = "computemesh-workspace"

    def __init__(self, sandboxed: bool) -> None:
        self._access, self._sandboxed = get_access(), sandboxed
        self._known: dict[Path, set[str]] = {}
        """The entries of each directory whose files are discarded with the sandbox."""
        self._executed = 0

    def enter(self) -> None:
        """Make the workspace the working directory of this process. Call this before a worker exists."""
        if self._access is None:
            return
        directories = [Path.home()] if self._sandboxed else []
        if self._sandboxed and tempfile.gettempdir() == SHARED_TMP:
            # Temporary files move away, so that the other paths in /tmp can be recognized as the client's.
            os.environ["TMPDIR"] = tempfile.tempdir = tempfile.mkdtemp(prefix=".")
            directories.append(Path(SHARED_TMP))
        self._known = {directory: _list_names(directory) for directory in directories}
        enter_workspace(is_worker=True)
        if find_unmounted_directory() is not None:
            wrap_task_calls(call_staged)

    def setup(self, worker: Worker) -> None:
        """Add the metric and the periodic check."""
        if self._access is not None:
            complete = not self._access.select(AccessMode.NONE)
            worker.metrics[WORKSPACE_METRIC] = lambda _worker: complete
            callback = PeriodicCallback(lambda: self._report_new_files(worker), CHECK_INTERVAL * 1000)
            worker.periodic_callbacks[self.name] = callback

    def _report_new_files(self, worker: Worker) -> None:
        # A running task may still remove its scratch files.
        if worker.state.all_running_tasks or worker.state.executed_count == self._executed:
            return
        self._executed, paths = worker.state.executed_count, []
        for directory, known in self._known.items():
            names = _list_names(directory) - known
            known |= names
            paths += sorted(str(directory / name) for name in names)
        if paths:
            text = (
                f"Tasks wrote {format_names(paths)} on node {worker.name}. Files outside the workspace are not "
                "copied to this machine, and will be discarded. Write results to the project directory."
            )
            worker.log_event("print", {"args": (text,), "file": 2})


def _list_names(directory: Path) -> set[str]:
    return {entry.name for entry in directory.iterdir() if not entry.name.startswith(".")}
