"""Follows a notebook that runs on a node: replays what the node reports, keeps the kernel's state, and starts the
notebook again after its last finished cell when its node or its kernel dies.
"""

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
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from computemesh import config
from computemesh.exceptions import ConfigurationError
from computemesh.kernel.notebook.files import missing_file_hint, to_task_argument
from computemesh.kernel.notebook.job import NotebookJob, NotebookOutcome, read_chunk, run_notebook, write_start_permit
from computemesh.kernel.remote.context import format_worker_name

logger = logging.getLogger("papermill")

# Keeps a running notebook's state beside its output, so that it goes on after its last finished cell.  The file holds
# the notebook with its outputs so far, the number of the next cell, and the kernel's state as its node saved it. It
# is the user's own, and counts only for the notebook that it was made of: the same cells in the same order.


@dataclass(frozen=True, slots=True)
class NotebookCheckpoint:
    """Where a notebook stood."""

    cell: int
    """The next cell to run."""
    text: str
    """The notebook with its outputs, as JSON."""
    state: bytes

    @classmethod
    def from_notebook(cls, notebook: Any, cell: int, state: bytes) -> NotebookCheckpoint:
        """Return where `notebook` stands before `cell`."""
        import nbformat

        return cls(cell, nbformat.writes(notebook), state)

    def parse_notebook(self) -> Any:
        """Return the notebook."""
        import nbformat

        return nbformat.reads(self.text, as_version=4)


def write_checkpoint(checkpoint: NotebookCheckpoint, file: Path) -> None:
    """Write `kept` to `file`, whole or not at all."""
    temporary = file.with_name(f"{file.name}.part")
    metadata = {
        "cell": checkpoint.cell,
        "cells": _fingerprint(checkpoint.parse_notebook()),
        "python": _python_version(),
    }
    with zipfile.ZipFile(temporary, "w", zipfile.ZIP_STORED) as archive:
        temporary.chmod(0o600)
        archive.writestr("about.json", json.dumps(metadata))
        archive.writestr("notebook.ipynb", checkpoint.text)
        archive.writestr("state", checkpoint.state)
    temporary.replace(file)


def read_checkpoint(file: Path, notebook: Any) -> NotebookCheckpoint | None:
    """Return what was kept in `file` of `notebook`; None when there is no such file.

    Raises:
        ConfigurationError: the file is damaged, or was made of other cells or with another Python.
    """
    try:
        with zipfile.ZipFile(file) as archive:
            metadata = json.loads(archive.read("about.json"))
            checkpoint = NotebookCheckpoint(
                int(metadata["cell"]), archive.read("notebook.ipynb").decode(), archive.read("state")
            )
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, zipfile.BadZipFile) as error:
        raise ConfigurationError(f"The kept state {file} cannot be read ({error}): delete it to start anew") from None
    if metadata.get("python") != _python_version():
        raise ConfigurationError(
            f"The kept state {file} is of Python {metadata.get('python')}, this is {_python_version()}"
        )
    if metadata.get("cells") != _fingerprint(notebook):
        raise ConfigurationError(f"The notebook or its parameters are not those of the kept state {file}: delete it")
    return checkpoint


def _fingerprint(notebook: Any) -> str:
    sources = json.dumps([[cell.cell_type, cell.source] for cell in notebook.cells])
    return hashlib.sha256(sources.encode()).hexdigest()


def _python_version() -> str:
    return f"{sys.version_info.major}.{sys.version_info.minor}"


CHUNK_SIZE = 16 * 2**20
"""Bytes of a kernel's state that are fetched at a time."""
SHUTDOWN_TIMEOUT = 8.0
"""Seconds beyond the grace period in which a stopped notebook's kernel ends and what it had shown comes here."""
MAX_NODE_RESTARTS = 5
"""How often a notebook goes on from the same state because its node was lost."""
MAX_KERNEL_RESTARTS = 2
"""How often a notebook goes on after its kernel died in the same cell; a third time is the cell's own doing."""


class NotebookNodeLostError(Exception):
    """The node that ran the notebook is gone, and Dask has begun it anew on another."""


class NotebookInterrupt(BaseException):
    """The notebook is to be stopped."""


class NotebookTermination(NotebookInterrupt):
    """By SIGTERM."""


@dataclass(slots=True)
class PapermillRelay:
    """papermill's side of a running notebook: its manager, its log and its files."""

    manager: Any
    log_output: bool = False
    files: Mapping[str, Any] = field(default_factory=dict)
    on_message: Callable[[Mapping[str, Any]], None] = lambda message: None
    """Called with each message from the node."""

    def handle_message(self, message: Mapping[str, Any]) -> None:
        """Show one message of the node."""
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
        """Copy a notebook's results to papermill's."""
        import nbformat

        executed = nbformat.reads(outcome.notebook, as_version=4)
        notebook = self.manager.nb
        for source, cell in zip(executed.cells, notebook.cells, strict=True):
            copy_results(source, cell)
        notebook.metadata.update(
            {name: executed.metadata[name] for name in ("language_info", "widgets") if name in executed.metadata}
        )
        notebook.metadata.setdefault("computemesh", {})["node"] = outcome.node


def copy_results(source: Any, cell: Any) -> None:
    """Take a cell's results over; papermill's own metadata on it stays."""
    if source.cell_type != "code":
        return
    cell.outputs = [_add_missing_file_hint(output) for output in source.outputs]
    cell.execution_count = source.execution_count
    if "execution" in source.metadata:
        cell.metadata["execution"] = source.metadata["execution"]


def _add_missing_file_hint(output: Any) -> Any:
    """Add to the error of a file that is missing on the node what to do about it."""
    if output.output_type == "error":
        hint = missing_file_hint(output.ename, output.evalue, Path.cwd())
        if hint and hint not in output.traceback:
            output.traceback.append(hint)
    return output


class NotebookMonitor:
    """Runs one notebook on the mesh and sees it through.

    Args:
        mesh: the mesh.
        replayed: papermill's side.
        state_file: where the kernel's state is kept; None: it is not.
        kept: a state to start from.
        stop: set by whoever wants the notebook stopped.
        files: what goes along, as `notebook_files` packs it.
    """

    def __init__(
        self,
        mesh: Any,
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
        """Run `job`, replay its messages, and return how it ended.

        Raises:
            Interrupted: it was cancelled, or its scheduler is gone.
            Stopped, KeyboardInterrupt: it was stopped here; what its last cell had printed is in papermill's notebook.
            DeadKernelError: its kernel died, and there is no state to go on from.
        """
        from nbclient.exceptions import DeadKernelError

        from computemesh.exceptions import TaskInterruptedError

        if self._state_file is not None:
            job = replace(job, max_state_size=config.get_bytes("notebook.max-checkpoint-size"))
        kernel_restarts: dict[int, int] = {}
        node_restarts: dict[int, int] = {}
        with _stop_on_sigterm():
            while True:
                job = self._prepare_attempt(job)
                try:
                    return self._run_attempt(job)
                except NotebookNodeLostError:
                    cell = self._checkpoint.cell if self._checkpoint else 0
                    node_restarts[cell] = node_restarts.get(cell, 0) + 1
                    if node_restarts[cell] > MAX_NODE_RESTARTS:
                        raise TaskInterruptedError(
                            f"The notebook lost its node {MAX_NODE_RESTARTS} times after cell {cell}"
                        ) from None
                    logger.warning("The notebook goes on after cell %d", cell)
                except DeadKernelError as error:
                    cell = self._checkpoint.cell if self._checkpoint else -1
                    kernel_restarts[cell] = kernel_restarts.get(cell, 0) + 1
                    if self._checkpoint is None or kernel_restarts[cell] > MAX_KERNEL_RESTARTS:
                        raise
                    logger.warning("The kernel died (%s); the notebook goes on after cell %d", error, cell)

    def _prepare_attempt(self, job: NotebookJob) -> NotebookJob:
        """Return `job` as it is to start: after the last finished cell whose state is kept."""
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
            job, run=uuid.uuid4().hex[:12], first_cell=self._checkpoint.cell, notebook=nbformat.writes(notebook)
        )

    def _run_attempt(self, job: NotebookJob) -> NotebookOutcome:
        import dask
        from distributed import CancelledError

        from computemesh.exceptions import TaskInterruptedError
        from computemesh.kernel.client.futures import scheduler_lost_error

        client = self._mesh.client
        state = client.scatter(self._checkpoint.state, hash=False) if self._checkpoint is not None else None
        files = to_task_argument(client, self._files)
        with self._mesh.outputs.subscribe(client, job.run) as messages:
            with dask.annotate(mesh={"executor": "process", "speculation": False}):
                future = client.submit(run_notebook, job, state, files, key=f"notebook-{job.run}", pure=False)
            try:
                while not future.done():
                    self._receive(messages, 0.2)
                    self._check_stop()
                outcome: NotebookOutcome = future.result()
            except (KeyboardInterrupt, NotebookInterrupt):
                self._interrupt(job, future, messages)
                raise
            except NotebookNodeLostError:
                future.cancel()
                raise
            except CancelledError as error:
                connection_error = scheduler_lost_error(error, self._mesh.disconnected_at)
                if connection_error is None and self._checkpoint is not None:
                    # The node that held the state has died with the one copy that Dask had of it; here is another.
                    raise NotebookNodeLostError from None
                raise connection_error or TaskInterruptedError("The notebook was cancelled") from None
            while self._received < outcome.messages:
                if not self._receive(messages, 2.0):
                    break
        if outcome.interrupted:
            raise TaskInterruptedError(f"The notebook was interrupted on node {outcome.node}")
        self._relay.apply_outcome(outcome)
        return outcome

    # ------------------------------------------------------------ what the node reports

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
        if self._node:
            logger.warning("The notebook starts again, on node %s; it was on %s", node, self._node)
        else:
            logger.info("The notebook runs on node %s", node)
        should_resume = bool(self._node) and self._checkpoint is not None
        self._node, self._received = node, 1
        if permit:
            self._mesh.client.run(
                write_start_permit, permit, not should_resume, workers=[self._worker_address()], on_error="ignore"
            )
        if should_resume:
            raise NotebookNodeLostError

    def _fetch_checkpoint(self, message: Mapping[str, Any]) -> None:
        """Fetch the state that the node has saved; when that fails, the one before it stays."""
        for name, reason in message["unsaved"].items():
            if name not in self._warned:
                self._warned.add(name)
                logger.warning("The notebook's state is not kept while it has `%s`: %s", name, reason)
        if not message["bytes"] or self._state_file is None:
            return
        try:
            state = self._fetch_file(message["file"])
            if len(state) != message["bytes"]:
                raise OSError(f"{len(state)} of {message['bytes']} bytes came")  # noqa: TRY301 - as any other failure
        except Exception as error:  # whatever it was, the notebook goes on without this state
            logger.info("The state after cell %d could not be fetched: %s", message["cell"], error)
            return
        self._checkpoint = NotebookCheckpoint.from_notebook(self._relay.manager.nb, message["cell"], state)
        write_checkpoint(self._checkpoint, self._state_file)

    def _fetch_large_cell(self, file: str) -> str:
        """Fetch a finished cell that was too large for a message; without it no state from here on is whole."""
        try:
            return self._fetch_file(file).decode()
        except Exception as error:  # the node may be gone, or the file
            logger.info("A large output could not be fetched, so the notebook's state is not kept further: %s", error)
            self._state_file = None
            return ""

    def _fetch_file(self, file: str) -> bytes:
        """Return a file of the node's, part by part; a part that is not full is the last."""
        address, chunks = self._worker_address(), list[bytes]()
        while not chunks or len(chunks[-1]) == CHUNK_SIZE:
            start = CHUNK_SIZE * len(chunks)
            chunks.append(self._mesh.client.run(read_chunk, file, start, CHUNK_SIZE, workers=[address])[address])
        return b"".join(chunks)

    def _worker_address(self) -> str:
        """Return the address of the node's worker."""
        workers = self._mesh.client.scheduler_info(n_workers=-1)["workers"]
        return next(
            (address for address, metadata in workers.items() if format_worker_name(metadata["name"]) == self._node), ""
        )

    # ------------------------------------------------------------ stopping

    def _check_stop(self) -> None:
        if self._stop.is_set():
            raise NotebookInterrupt

    def _interrupt(self, job: NotebookJob, future: Any, messages: SimpleQueue[dict[str, Any]]) -> None:
        """Interrupt the running cell and take over what it had shown, within the grace period."""
        from computemesh.kernel.magics.execution import interrupt_runs

        if threading.current_thread() is threading.main_thread():
            print("Interrupted: stopping the notebook on its node", file=sys.stderr)
        deadline = time.monotonic() + config.get_seconds("notebook.interrupt-grace") + SHUTDOWN_TIMEOUT
        with contextlib.suppress(Exception):  # the mesh may be gone, which stops nobody from stopping
            interrupt_runs(self._mesh, job.run, [future.key])
            while not future.done() and time.monotonic() < deadline:
                self._receive(messages, 0.1)
            if future.done() and future.status == "finished":
                self._relay.apply_outcome(future.result())
            future.cancel()


@contextlib.contextmanager
def _stop_on_sigterm() -> Iterator[None]:
    """Let SIGTERM stop the notebook as Ctrl-C does, where signals come to this thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def terminate(signum: int, frame: Any) -> None:
        raise NotebookTermination

    previous = signal.signal(signal.SIGTERM, terminate)
    try:
        yield
    except NotebookTermination:
        raise SystemExit(128 + signal.SIGTERM) from None
    finally:
        signal.signal(signal.SIGTERM, previous)
