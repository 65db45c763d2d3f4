"""Node side of a remote notebook: execute it with nbclient, report progress and save kernel states.

A *state* is a checkpoint of the kernel (see `kernel_state`). A job with a `max_state_size` of 0 saves no states.

Do not import papermill here. It loads its engines during import, which causes a circular import on the node.
"""

from __future__ import annotations

import ast
import json
import logging
import os
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError

from computemesh.kernel.notebook.job import DENIED, NotebookJob, NotebookOutcome, fetched_marker, write_inputs
from computemesh.kernel.notebook.provisioner import ForkProvisioner
from computemesh.kernel.remote.context import InterruptScope, in_own_process, node_name
from computemesh.kernel.remote.directory import attach_workspace
from computemesh.runtime.cluster import CREDENTIALS_VARIABLE, allow_descendants_to_secede
from computemesh.runtime.output import current_emitter
from computemesh.runtime.workspace import save_staged_files

if TYPE_CHECKING:
    from nbformat import NotebookNode

logger = logging.getLogger(__name__)

MAX_MESSAGE_BYTES = 256_000
"""Larger cells are reported without their outputs, which arrive with the final notebook."""
SAVE_BUDGET_SECONDS = 5.0
SAVE_BUDGET_FRACTION = 1 / 3
"""Checkpoints may take `SAVE_BUDGET_SECONDS` plus this fraction of the elapsed time."""
FETCH_TIMEOUT = 10.0
"""Seconds that the next cell waits for the client to fetch a state. The wait counts toward the budget."""
# The permit is a file in which the client allows or denies the start (see `_wait_for_permit`).
START_PERMIT_TIMEOUT = 30.0  # seconds
EXTENSION_OPTION = "--ext=computemesh"
SETUP_MAGICS = ("load_ext", "matplotlib", "config", "autoreload", "aimport", "env", "set_env", "precision")
"""Line magics that are replayed on resume, because their effects are not part of the saved state."""


class _ReportingClient(NotebookClient):
    """Notebook client that reports each cell and saves the kernel state between cells."""

    def __init__(self, job: NotebookJob, directory: str, state_directory: Path, **options: Any) -> None:
        import nbformat

        super().__init__(nbformat.reads(job.notebook, as_version=4), raise_on_iopub_timeout=True, **options)
        self._job = job
        self._emit = current_emitter()
        self._states = _StateFiles(state_directory, job.max_state_size)
        self._directory = directory  # Saved states include its files. Those in the workspace are already on the client.
        self.sent = 0

    def report(self, **message: Any) -> None:
        """Send a message to the `NotebookMonitor`."""
        self._emit(self._job.topic, {"run": self._job.submission_id, "number": self.sent, **message})
        self.sent += 1

    def run_cells(self, state: bytes | None) -> None:
        """Restore `state` if given, then execute cells up to the first failure."""
        self.reset_execution_trackers()
        self._prepare_kernel()
        with self.setup_kernel(env=dict(os.environ)):
            if self._job.max_state_size:
                self._call_in_kernel("preload()")
            if state is not None:
                self._restore(state)
            for index, cell in enumerate(self.nb.cells):
                if index < self._job.first_cell:
                    continue
                self.report(kind="cell-start", cell=index)
                error = ""
                try:
                    self.execute_cell(cell, index, execution_count=None)
                except CellExecutionError as failure:
                    error = str(failure)
                self._report_cell_end(index, error)
                if error:
                    break
                if cell.cell_type == "code":
                    self._save_state(index)
            info = self.wait_for_reply(self.kc.kernel_info())
            self.nb.metadata["language_info"] = info["content"]["language_info"]
            self.set_widgets_metadata()

    def _prepare_kernel(self) -> None:
        """Use a forked kernel and Unix sockets where possible.

        With TCP, kernels that start concurrently race for ports, and every local user can connect.
        """
        self.create_kernel_manager()
        command = self.km.kernel_spec.argv
        # With the extension, the notebook's Dask code uses the cluster instead of this node's threads.
        if os.environ.get(CREDENTIALS_VARIABLE) and "ipykernel_launcher" in command and EXTENSION_OPTION not in command:
            self.extra_arguments.append(EXTENSION_OPTION)
        if in_own_process():
            self.km.provisioner = ForkProvisioner(
                kernel_id=self.km.kernel_id, kernel_spec=self.km.kernel_spec, parent=self.km
            )
        if os.name == "posix":
            self.km.transport = "ipc"
            self.km.ip = str(self._states.socket_prefix)

    def _report_cell_end(self, index: int, error: str) -> None:
        text = json.dumps(self.nb.cells[index])
        content_file = ""
        if len(text) > MAX_MESSAGE_BYTES and self._job.max_state_size:
            # The client must fetch this output now, to include it in checkpoints.
            content_file = str(self._states.cell_file(index))
            Path(content_file).write_text(text, "utf-8")
        content = text if len(text) <= MAX_MESSAGE_BYTES else ""
        self.report(kind="cell-end", cell=index, error=error, content=content, content_file=content_file)

    def _save_state(self, index: int) -> None:
        if not self._states.is_due(time.monotonic()):
            return
        start = time.monotonic()
        save_staged_files()
        file = self._states.next_file()
        reply = self._call_in_kernel(f"save({str(file)!r}, {self._directory!r}, {self._job.max_state_size})")
        self.report(kind="state", cell=index + 1, file=str(file), **reply)
        if reply["bytes"]:
            self._states.wait_until_fetched(file)
        self._states.record_duration(time.monotonic() - start)

    def _restore(self, state: bytes) -> None:
        for cell in self.nb.cells[: self._job.first_cell]:
            for line in _find_setup_magics(cell):
                self.wait_for_reply(self.kc.execute(line, silent=True, store_history=False))
        file = self._states.next_file()
        file.write_bytes(state)
        self._call_in_kernel(f"restore({str(file)!r}, {self._directory!r})")

    def _call_in_kernel(self, call: str) -> dict[str, Any]:
        """Evaluate a call to a `kernel_state` function inside the kernel, and return its result."""
        expression = f"__import__('computemesh.kernel.notebook.kernel_state', fromlist=['save']).{call}"
        message_id = self.kc.execute("", silent=True, store_history=False, user_expressions={"result": expression})
        reply = self.wait_for_reply(message_id)["content"].get("user_expressions", {}).get("result", {})
        if reply.get("status") != "ok":
            raise RuntimeError(
                f"Cannot save or restore the kernel state: {reply.get('ename', 'no reply')}: {reply.get('evalue', '')}"
            )
        return dict(ast.literal_eval(reply["data"]["text/plain"]) or {})

    def process_message(self, msg: Any, cell: NotebookNode, cell_index: int) -> Any:
        """Process a kernel message, and stream its text if the job requests it."""
        output = super().process_message(msg, cell, cell_index)
        if output and self._job.live_text:
            if output.output_type == "stream":
                # Take the text from the message, because an output can accumulate several messages.
                self.report(kind="text", stream=output.name, text=msg["content"]["text"])
            elif "data" in output and "text/plain" in output.data:
                self.report(kind="text", stream="display", text=str(output.data["text/plain"]))
        return output


class _StateFiles:
    """Rotation and time budget of saved kernel states."""

    def __init__(self, directory: Path, limit: int) -> None:
        self._directory, self._limit = directory, limit
        self._count = 0
        self._start_time = time.monotonic()
        self._spent = 0.0

    def is_due(self, now: float) -> bool:
        return self._limit > 0 and self._spent <= SAVE_BUDGET_SECONDS + SAVE_BUDGET_FRACTION * (now - self._start_time)

    def record_duration(self, seconds: float) -> None:
        self._spent += seconds

    def wait_until_fetched(self, file: Path) -> None:
        """Wait until the client has fetched `file`, so that a crash in the next cell cannot lose it."""
        deadline = time.monotonic() + FETCH_TIMEOUT
        while not fetched_marker(file).exists() and time.monotonic() < deadline:
            time.sleep(0.005)

    @property
    def socket_prefix(self) -> Path:
        return self._directory / "k"  # short, because Unix socket paths are limited to about 100 bytes

    def cell_file(self, index: int) -> Path:
        return self._directory / f"cell-{index}"

    def next_file(self) -> Path:
        self._count += 1
        # Keep the previous state, which the client may still be reading.
        (self._directory / f"state-{self._count - 2}").unlink(missing_ok=True)
        return self._directory / f"state-{self._count}"


def _find_setup_magics(cell: NotebookNode) -> list[str]:
    if cell.cell_type != "code":
        return []
    lines = (line.strip() for line in cell.source.splitlines())
    return [line for line in lines if line.startswith("%") and line[1:].split(" ", 1)[0] in SETUP_MAGICS]


def execute(job: NotebookJob, state: bytes | None, files: bytes) -> NotebookOutcome:
    """Run a notebook in a new kernel, in a directory that contains `files` (see `attach_workspace`).

    The kernel is first restored to `state`, if given. As in papermill, a failing cell stops the notebook and its error
    is recorded in the outputs.
    """
    node = node_name()
    scope = InterruptScope(job.submission_id)
    with (
        tempfile.TemporaryDirectory(prefix="computemesh-notebook-") as directory,
        tempfile.TemporaryDirectory(prefix="computemesh-states-") as state_directory,
        allow_descendants_to_secede(Path(state_directory, "secede")),  # The kernel can submit tasks and wait for them.
        attach_workspace(Path(directory), write_inputs(files, Path(directory), Path(state_directory))) as cwd,
    ):
        client = _ReportingClient(
            job,
            directory,
            Path(state_directory),
            kernel_name=_resolve_kernel_name(job.kernel_name),
            resources={"metadata": {"path": str(cwd)}},
            # Skip the graceful shutdown, so that an interrupted notebook cannot leak its kernel.
            shutdown_kernel="immediate",
            **job.options,
        )
        permit = Path(state_directory, "permit")
        client.report(kind="start", node=node, index=0, permit=str(permit) if job.max_state_size else "")
        interrupted = False
        try:
            with scope.activate(timeout=None):
                if job.max_state_size:
                    _wait_for_permit(permit)
                client.run_cells(state)
        except KeyboardInterrupt:
            interrupted = True
        finally:
            scope.finish()
            _kill_kernel(client)
    import nbformat

    return NotebookOutcome(nbformat.writes(client.nb), node, client.sent, interrupted)


def _wait_for_permit(permit: Path) -> None:
    """Wait for the client's permission to start.

    After a node failure, Dask reruns the original task. A client with a checkpoint denies that attempt and submits a
    new one, so that completed cells do not run twice.
    """
    deadline = time.monotonic() + START_PERMIT_TIMEOUT
    while not permit.exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"The client did not confirm the notebook's start within {START_PERMIT_TIMEOUT:g} s.")
        time.sleep(0.01)
    if permit.read_text() == DENIED:
        raise RuntimeError("This attempt was superseded by one that resumes from a checkpoint.")


def _resolve_kernel_name(name: str) -> str:
    """Return `name` if that kernel is installed on this node, otherwise ``python3``."""
    from jupyter_client.kernelspec import KernelSpecManager

    return name if name in KernelSpecManager().find_kernel_specs() else "python3"


def _kill_kernel(client: _ReportingClient) -> None:
    provisioner = getattr(client.km, "provisioner", None)
    process = getattr(provisioner, "process", None)
    if process is not None and process.poll() is None:
        process.kill()
        process.wait(timeout=5)
