"""Client side of a remote notebook: relay progress to papermill, store checkpoints, and resume after failures."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import signal
import sys
import threading
import time
import uuid
import zipfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import Empty, SimpleQueue
from types import FrameType
from typing import TYPE_CHECKING, Any, TextIO

from computemesh import config
from computemesh.exceptions import ConfigurationError, TaskInterruptedError
from computemesh.kernel.notebook.files import missing_file_hint, to_task_argument
from computemesh.kernel.notebook.job import NotebookJob, NotebookOutcome, read_chunk, write_start_permit
from computemesh.kernel.notebook.task import run_notebook
from computemesh.kernel.remote.context import format_worker_name
from computemesh.protocol.dask_extensions import NEW_PROCESS_ANNOTATION
from computemesh.utils.errors import log_and_suppress

if TYPE_CHECKING:
    from distributed import Future
    from nbformat import NotebookNode
    from papermill.engines import NotebookExecutionManager

    from computemesh.kernel.client.connection import Mesh

logger = logging.getLogger("papermill")

CHUNK_SIZE = 16 * 2**20
"""Bytes per request when fetching a file from the node."""
SHUTDOWN_TIMEOUT = 8.0
"""Seconds to wait for an interrupted notebook's partial output, in addition to the grace period."""
MAX_NODE_RESTARTS = 5
"""Limit on restarts from the same checkpoint after a node is lost."""
MAX_KERNEL_RESTARTS = 2
"""Limit on restarts from the same checkpoint after the kernel dies. Repeated crashes are likely caused by the cell."""


@dataclass(frozen=True, slots=True)
class NotebookCheckpoint:
    """State of a notebook between two cells. It is valid only for the same cell sources and Python version."""

    cell: int
    """Index of the cell at which to resume."""
    text: str
    """Notebook document with the outputs so far, as JSON."""
    state: bytes  # The archive written by `kernel_state.save`.

    @classmethod
    def from_notebook(cls, notebook: NotebookNode, cell: int, state: bytes) -> NotebookCheckpoint:
        """Create a checkpoint that resumes `notebook` at `cell`."""
        import nbformat

        return cls(cell, nbformat.writes(notebook), state)

    def parse_notebook(self) -> NotebookNode:
        """Parse the stored notebook document."""
        import nbformat

        return nbformat.reads(self.text, as_version=4)


def write_checkpoint(checkpoint: NotebookCheckpoint, file: Path) -> None:
    """Write a checkpoint atomically, readable only by the current user."""
    temporary = file.with_name(f"{file.name}.part")
    metadata = {
        "cell": checkpoint.cell,
        "cells": _fingerprint(checkpoint.parse_notebook()),
        "python": _python_version(),
    }
    with zipfile.ZipFile(temporary, "w", zipfile.ZIP_STORED) as archive:
        temporary.chmod(0o600)
        archive.writestr("metadata.json", json.dumps(metadata))
        archive.writestr("notebook.ipynb", checkpoint.text)
        archive.writestr("state", checkpoint.state)
    temporary.replace(file)


def read_checkpoint(file: Path, notebook: NotebookNode) -> NotebookCheckpoint | None:
    """Read a checkpoint if `file` exists. Raise `ConfigurationError` if it is corrupt or does not fit `notebook`."""
    try:
        with zipfile.ZipFile(file) as archive:
            metadata = json.loads(archive.read("metadata.json"))
            checkpoint = NotebookCheckpoint(
                int(metadata["cell"]), archive.read("notebook.ipynb").decode(), archive.read("state")
            )
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, zipfile.BadZipFile) as error:
        raise ConfigurationError(f"Checkpoint {file} cannot be read ({error}). Delete it to start over.") from None
    if metadata.get("python") != _python_version():
        raise ConfigurationError(
            f"Checkpoint {file} requires Python {metadata.get('python')}, but this is Python {_python_version()}. "
            "Use that version, or delete the checkpoint to start over."
        )
    if metadata.get("cells") != _fingerprint(notebook):
        raise ConfigurationError(
            f"The notebook or its parameters have changed since checkpoint {file} was saved. Delete it to start over."
        )
    return checkpoint


def _fingerprint(notebook: NotebookNode) -> str:
    sources = json.dumps([[cell.cell_type, cell.source] for cell in notebook.cells])
    return hashlib.sha256(sources.encode()).hexdigest()


def _python_version() -> str:
    return f"{sys.version_info.major}.{sys.version_info.minor}"


class NotebookNodeLostError(Exception):
    """The notebook's node was lost, and the notebook must be resubmitted from its checkpoint."""


class NotebookInterrupt(BaseException):
    """Request to stop the notebook. Like `KeyboardInterrupt`, it is not an error."""


class NotebookTermination(NotebookInterrupt):
    """Stop request caused by SIGTERM."""


@dataclass(slots=True)
class PapermillRelay:
    """Adapter from the node's messages to papermill's execution manager, log and output files."""

    manager: NotebookExecutionManager
    log_output: bool = False
    files: Mapping[str, TextIO | None] = field(default_factory=dict)
    on_message: Callable[[Mapping[str, Any]], None] = lambda message: None

    def handle_message(self, message: Mapping[str, Any]) -> None:
        """Apply one message from the node, then pass it to `on_message`."""
        kind = message["kind"]
        if kind == "cell-start":
            self.manager.cell_start(self.manager.nb.cells[message["cell"]], message["cell"])
        elif kind == "cell-end":
            self._handle_cell_end(message)
        elif kind == "text":
            self._handle_text(message["stream"], message["text"])
        self.on_message(message)

    def _handle_cell_end(self, message: Mapping[str, Any]) -> None:
        import nbformat

        index = message["cell"]
        cell = self.manager.nb.cells[index]
        if message["content"]:
            copy_results(nbformat.from_dict(json.loads(message["content"])), cell)
        if message["error"]:
            self.manager.cell_exception(cell, cell_index=index, exception=message["error"])
        self.manager.cell_complete(cell, cell_index=index)

    def _handle_text(self, stream: str, text: str) -> None:
        if self.log_output:
            (logger.warning if stream == "stderr" else logger.info)(text)
        file = self.files.get(stream)
        if file is not None:
            file.write(text)
            file.flush()

    def apply_outcome(self, outcome: NotebookOutcome) -> None:
        """Copy the outputs of the executed notebook into papermill's notebook."""
        import nbformat

        executed = nbformat.reads(outcome.notebook, as_version=4)
        notebook = self.manager.nb
        for source, cell in zip(executed.cells, notebook.cells, strict=True):
            copy_results(source, cell)
        notebook.metadata.update(
            {name: executed.metadata[name] for name in ("language_info", "widgets") if name in executed.metadata}
        )
        notebook.metadata.setdefault("computemesh", {})["node"] = outcome.node


def copy_results(source: NotebookNode, cell: NotebookNode) -> None:
    """Copy the outputs of `source` to `cell`, preserving papermill's metadata."""
    if source.cell_type != "code":
        return
    cell.outputs = [_add_missing_file_hint(output) for output in source.outputs]
    cell.execution_count = source.execution_count
    if "execution" in source.metadata:
        cell.metadata["execution"] = source.metadata["execution"]


def _add_missing_file_hint(output: NotebookNode) -> NotebookNode:
    if output.output_type == "error":
        hint = missing_file_hint(output.ename, output.evalue, Path.cwd())
        if hint and hint not in output.traceback:
            output.traceback.append(hint)
    return output


class NotebookMonitor:
    """Supervisor of one notebook's execution on the mesh.

    Parameters
    ----------
    mesh : Mesh
        Connection to submit the notebook on.
    relay : PapermillRelay
        Receiver of progress and outputs.
    state_file : Path, optional
        Checkpoint file. By default, no checkpoints are taken.
    checkpoint : NotebookCheckpoint, optional
        Checkpoint to resume from.
    stop : threading.Event, optional
        Stops the notebook when set.
    files : bytes, optional
        Result of `pack_files`.
    """

    def __init__(
        self,
        mesh: Mesh,
        relay: PapermillRelay,
        state_file: Path | None = None,
        checkpoint: NotebookCheckpoint | None = None,
        stop: threading.Event | None = None,
        files: bytes = b"",
    ) -> None:
        self._mesh, self._relay = mesh, relay
        self._state_file, self._checkpoint = state_file, checkpoint
        self._stop = stop or threading.Event()
        self._files = files
        self._node = ""
        self._received = 0
        self._warned: set[str] = set()

    def run(self, job: NotebookJob) -> NotebookOutcome:
        """Run `job` to completion, resuming from the latest checkpoint if its node or kernel dies.

        Raises
        ------
        TaskInterruptedError
            If the task was cancelled, or the scheduler or too many nodes were lost.
        NotebookInterrupt, KeyboardInterrupt
            If the notebook was stopped locally. Its partial output is passed to papermill first.
        DeadKernelError
            If the kernel died repeatedly or without a checkpoint.
        """
        from nbclient.exceptions import DeadKernelError

        if self._state_file is not None:
            job = replace(job, max_state_size=config.get_bytes("notebook.max-checkpoint-size"))
        kernel_restarts: Counter[int] = Counter()
        node_restarts: Counter[int] = Counter()
        with _stop_on_sigterm():
            while True:
                job = self._prepare_attempt(job)
                try:
                    return self._run_attempt(job)
                except NotebookNodeLostError:
                    cell = self._checkpoint.cell if self._checkpoint else 0
                    node_restarts[cell] += 1
                    if node_restarts[cell] > MAX_NODE_RESTARTS:
                        raise TaskInterruptedError(
                            f"Giving up after {MAX_NODE_RESTARTS} restarts: the node was lost again after cell {cell}. "
                            "Run `mesh failures` to see the causes."
                        ) from None
                    logger.warning("Resuming the notebook after cell %d", cell)
                except DeadKernelError as error:
                    if self._checkpoint is None:
                        raise
                    cell = self._checkpoint.cell
                    kernel_restarts[cell] += 1
                    if kernel_restarts[cell] > MAX_KERNEL_RESTARTS:
                        raise
                    logger.warning("The kernel died (%s). Resuming the notebook after cell %d", error, cell)

    def _prepare_attempt(self, job: NotebookJob) -> NotebookJob:
        """Reset the per-attempt state, and adjust `job` to start from the latest checkpoint."""
        import nbformat

        self._node, self._received = "", 0
        if self._checkpoint is None:
            return job
        notebook = self._relay.manager.nb
        for source, cell in zip(self._checkpoint.parse_notebook().cells, notebook.cells, strict=True):
            copy_results(source, cell)
        for cell in notebook.cells[: self._checkpoint.cell]:
            cell.metadata.papermill["status"] = "completed"
        return replace(
            job,
            submission_id=uuid.uuid4().hex[:12],
            first_cell=self._checkpoint.cell,
            notebook=nbformat.writes(notebook),
        )

    def _run_attempt(self, job: NotebookJob) -> NotebookOutcome:
        import dask
        from distributed import CancelledError

        from computemesh.kernel.client.futures import scheduler_lost_error

        client = self._mesh.client
        state = client.scatter(self._checkpoint.state, hash=False) if self._checkpoint is not None else None
        files = to_task_argument(client, self._files)
        with self._mesh.outputs.subscribe(client, job.submission_id) as messages:
            # The kernel is a fork of the task process, and must not inherit the state of earlier tasks.
            with dask.annotate(mesh={"executor": "process", "speculation": False}, **{NEW_PROCESS_ANNOTATION: True}):
                future = client.submit(run_notebook, job, state, files, key=f"notebook-{job.submission_id}", pure=False)
            try:
                while not future.done():
                    self._receive(messages, timeout=0.2)
                    if self._stop.is_set():
                        raise NotebookInterrupt  # noqa: TRY301
                outcome: NotebookOutcome = future.result()
            except (KeyboardInterrupt, NotebookInterrupt):
                self._interrupt(job, future, messages)
                raise
            except NotebookNodeLostError:
                future.cancel()
                raise
            except CancelledError as error:
                connection_error = scheduler_lost_error(error, client)
                if connection_error is None and self._checkpoint is not None:
                    # The only scattered copy of the state was lost with its node. Resubmit with the local copy.
                    raise NotebookNodeLostError from None
                raise connection_error or TaskInterruptedError("The notebook was cancelled") from None
            while self._received < outcome.messages:  # Messages can arrive after the result.
                if not self._receive(messages, timeout=2.0) and not self._mesh.reconnecting:
                    break
        if outcome.interrupted:
            raise TaskInterruptedError(f"The notebook was interrupted on node {outcome.node}")
        self._relay.apply_outcome(outcome)
        return outcome

    def _receive(self, messages: SimpleQueue[dict[str, Any]], timeout: float) -> bool:
        try:
            message = messages.get(timeout=timeout)
        except Empty:
            return False
        self._received += 1
        if message["kind"] == "start":
            self._handle_start(message["node"], message.get("permit", ""))
        elif message["kind"] == "state":
            self._fetch_checkpoint(message)
        elif message.get("content_file"):
            message = {**message, "content": self._fetch_large_cell(message["content_file"])}
        self._relay.handle_message(message)
        return True

    def _handle_start(self, node: str, permit: str) -> None:
        """Let an attempt start, unless Dask restarted the task and a checkpoint exists. `permit` is a remote path."""
        if self._node:
            logger.warning("The notebook restarted on node %s (previously on %s)", node, self._node)
        else:
            logger.info("Running the notebook on node %s", node)
        should_resume = bool(self._node) and self._checkpoint is not None
        self._node, self._received = node, 1
        if permit:  # the file in which the node expects the decision (see `write_start_permit`)
            self._mesh.client.run(
                write_start_permit, permit, not should_resume, workers=[self._worker_address()], on_error="ignore"
            )
        if should_resume:
            raise NotebookNodeLostError

    def _fetch_checkpoint(self, message: Mapping[str, Any]) -> None:
        """Fetch and store a saved kernel state. On failure, keep the previous checkpoint."""
        for name, reason in message["unsaved"].items():
            if name not in self._warned:
                self._warned.add(name)
                logger.warning("Skipping checkpoints while `%s` cannot be saved: %s", name, reason)
        if not message["bytes"] or self._state_file is None:
            return
        try:
            state = self._fetch_file(message["file"])
            if len(state) != message["bytes"]:
                raise OSError(f"Received {len(state)} of {message['bytes']} bytes")  # noqa: TRY301
        except Exception as error:  # a failed checkpoint must not fail the notebook
            logger.info("Could not fetch the checkpoint after cell %d: %s", message["cell"], error)
            return
        self._checkpoint = NotebookCheckpoint.from_notebook(self._relay.manager.nb, message["cell"], state)
        write_checkpoint(self._checkpoint, self._state_file)

    def _fetch_large_cell(self, file: str) -> str:
        """Fetch a cell that exceeded the message size. Without it, later checkpoints would lack its output."""
        try:
            return self._fetch_file(file).decode()
        except Exception as error:
            logger.info("Disabling checkpoints, because a large cell output could not be fetched: %s", error)
            self._state_file = None
            return ""

    def _fetch_file(self, file: str) -> bytes:
        address, chunks = self._worker_address(), list[bytes]()
        while not chunks or len(chunks[-1]) == CHUNK_SIZE:
            start = CHUNK_SIZE * len(chunks)
            chunks.append(self._mesh.client.run(read_chunk, file, start, CHUNK_SIZE, workers=[address])[address])
        return b"".join(chunks)

    def _worker_address(self) -> str:
        workers = self._mesh.client.scheduler_info(n_workers=-1)["workers"]
        return next(
            (address for address, metadata in workers.items() if format_worker_name(metadata["name"]) == self._node), ""
        )

    def _interrupt(self, job: NotebookJob, future: Future[Any], messages: SimpleQueue[dict[str, Any]]) -> None:
        """Interrupt the current cell, and collect its partial output if it stops within the grace period."""
        from computemesh.kernel.magics.execution import interrupt_runs

        if threading.current_thread() is threading.main_thread():
            print("Interrupted: stopping the remote notebook", file=sys.stderr)
        deadline = time.monotonic() + config.get_seconds("notebook.interrupt-grace") + SHUTDOWN_TIMEOUT
        with log_and_suppress(Exception):  # stopping must succeed even if the mesh is unreachable
            interrupt_runs(self._mesh, job.submission_id, [str(future.key)])
            while not future.done() and time.monotonic() < deadline:
                self._receive(messages, timeout=0.1)
            if future.done() and future.status == "finished":
                self._relay.apply_outcome(future.result())
            future.cancel()


@contextlib.contextmanager
def _stop_on_sigterm() -> Iterator[None]:
    """Handle SIGTERM like Ctrl-C, then exit. Has no effect outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def terminate(signum: int, frame: FrameType | None) -> None:
        raise NotebookTermination

    previous = signal.signal(signal.SIGTERM, terminate)
    try:
        yield
    except NotebookTermination:
        raise SystemExit(128 + signal.SIGTERM) from None
    finally:
        signal.signal(signal.SIGTERM, previous)
