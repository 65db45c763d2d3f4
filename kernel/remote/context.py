"""Execution context of a task on a node: interrupt handling, working directory and node name."""

from __future__ import annotations

import ctypes
import os
import pickle
import platform
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, chdir, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, SupportsIndex

from computemesh.kernel.remote.directory import attach_workspace
from computemesh.runtime.workspace import save_staged_files, use_mirror

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


FILES_KEY = "__mesh_files__"
"""Key of the `RunFiles` in a task's serialized inputs."""
NODE_VARIABLE = "COMPUTEMESH_NODE"
"""Environment variable in which the agent passes the node name to the worker and task processes."""

_scopes: dict[str, set[InterruptScope]] = {}
_scopes_lock = threading.Lock()


class TaskInterrupt(KeyboardInterrupt):
    """`KeyboardInterrupt` that is raised asynchronously in a task's thread."""


def in_own_process() -> bool:
    """Return whether the current task has a dedicated process. Only such a task runs in the main thread."""
    return threading.current_thread() is threading.main_thread()


def get_shell() -> InteractiveShell | None:
    """Return the IPython shell of this process, if any, without importing IPython."""
    module = sys.modules.get("IPython")
    return module.get_ipython() if module is not None else None


class InterruptScope:
    """Registration that lets other threads interrupt the current thread, from `activate` until `finish`."""

    def __init__(self, submission_id: str) -> None:
        self.submission_id = submission_id  # shared by all tasks of one submitted cell or notebook
        self.thread = threading.get_ident()
        self.is_main_thread = in_own_process()
        self.timed_out = False

    @contextmanager
    def activate(self, timeout: float | None) -> Iterator[None]:
        """Accept interrupts, and interrupt the block after `timeout` seconds."""
        timer = None
        if timeout is not None:
            timer = threading.Timer(timeout, self._time_out)
            timer.daemon = True
            timer.name = "computemesh-timeout"
            timer.start()
        with _scopes_lock:
            _scopes.setdefault(self.submission_id, set()).add(self)
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()

    def finish(self) -> None:
        """Unregister and clear any pending interrupt, so that it cannot hit the thread's next task."""
        with _scopes_lock:
            scopes = _scopes.get(self.submission_id)
            if scopes is None or self not in scopes:
                return
            scopes.discard(self)
            if not scopes:
                del _scopes[self.submission_id]
            if not self.is_main_thread:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), None)

    def interrupt(self) -> None:
        """Raise `KeyboardInterrupt` in the thread."""
        if self.is_main_thread and hasattr(signal, "pthread_kill"):
            # Prefer a signal, because it also interrupts blocking system calls.
            signal.pthread_kill(self.thread, signal.SIGINT)
        else:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), ctypes.py_object(TaskInterrupt))

    def _time_out(self) -> None:
        with _scopes_lock:
            if self in _scopes.get(self.submission_id, ()):
                self.timed_out = True
                self.interrupt()


def interrupt(submission_id: str) -> int:
    """Interrupt the runs of a submission in this process, and return their number.

    Called through ``Client.run`` for tasks in worker threads. A blocking C call delays the interrupt until it returns.
    """
    with _scopes_lock:
        scopes = tuple(_scopes.get(submission_id, ()))
        for scope in scopes:
            scope.interrupt()
    return len(scopes)


@dataclass(frozen=True, slots=True)
class InputFile:
    """A file that is uploaded with a task."""

    path: str
    """Relative POSIX path."""
    content: Any
    executable: bool = False

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        content = pickle.PickleBuffer(self.content) if int(protocol) >= 5 else bytes(self.content)
        return InputFile, (self.path, content, self.executable)


@dataclass(frozen=True, slots=True)
class RunFiles:
    """Files and empty directories to create in a task's working directory."""

    files: tuple[InputFile, ...] = ()
    directories: tuple[str, ...] = ()
    digest: str = ""  # Hash of the paths and contents. Worker threads with equal digests share a directory.
    cwd: str = ""  # The client's working directory, if it has changed since the client connected.


@contextmanager
def in_working_directory(files: RunFiles | None) -> Iterator[None]:
    """Run the block in a directory that contains `files` (see `attach_workspace`). Do nothing if `files` is None.

    Worker threads share one working directory, so tasks with the same files run concurrently and tasks with different
    files wait.
    """
    if files is None:
        yield
    elif in_own_process():
        with _enter_directory(files):
            yield
    else:
        with _shared_directory.use(files):
            yield
            save_staged_files()  # Other tasks can keep using the directory.


@contextmanager
def in_job_directory(is_job: bool) -> Iterator[None]:
    """Run a task of a named job in its copy of the workspace. Threads cannot have their own working directory."""
    with ExitStack() as stack:
        if is_job and in_own_process() and (mirror := stack.enter_context(use_mirror(is_job))) is not None:
            stack.enter_context(chdir(mirror.locate(mirror.cwd)))
        yield


def write_files(files: RunFiles, directory: Path) -> None:
    """Write `files` to `directory`. Raise `ValueError` if a path would escape it."""
    for name in files.directories:
        _safe_join(directory, name).mkdir(parents=True, exist_ok=True)
    for file in files.files:
        target = _safe_join(directory, file.path)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(file.content)
        if file.executable:
            target.chmod(0o755)


def _safe_join(directory: Path, name: str) -> Path:
    parts = Path(name).parts
    if not parts or Path(name).is_absolute() or ".." in parts or "\\" in name or ":" in parts[0]:
        raise ValueError(f"Invalid upload path {name!r}. Paths must be relative and must not contain '..'.")
    return directory.joinpath(*parts)


@contextmanager
def _temporary_directory(files: RunFiles) -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="mesh-files-"))
    try:
        write_files(files, directory)
        with attach_workspace(directory, files.cwd) as working_directory:
            yield working_directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def _change_directory(directory: Path) -> Iterator[None]:
    previous = Path.cwd()
    os.chdir(directory)
    # Make uploaded modules importable.
    sys.path.insert(0, str(directory))
    try:
        yield
    finally:
        sys.path.remove(str(directory))
        os.chdir(previous)


class _SharedDirectory:
    """Reference-counted working directory for worker threads. It holds one set of files at a time."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._digest = ""
        self._users = 0
        self._cleanup = ExitStack()

    @contextmanager
    def use(self, files: RunFiles) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: self._users == 0 or self._digest == files.digest)
            if self._users == 0:
                self._cleanup = _enter_directory(files)
                self._digest = files.digest
            self._users += 1
        try:
            yield
        finally:
            with self._changed:
                self._users -= 1
                if self._users == 0:
                    self._changed.notify_all()
                    self._cleanup.close()


def _enter_directory(files: RunFiles) -> ExitStack:
    with ExitStack() as stack:
        directory = stack.enter_context(_temporary_directory(files))
        stack.enter_context(_change_directory(directory))
        return stack.pop_all()


_shared_directory = _SharedDirectory()


def node_name() -> str:
    """Return the name of this node, falling back to the Dask worker name and then the hostname."""
    if name := os.environ.get(NODE_VARIABLE):
        return name
    distributed = sys.modules.get("distributed")
    if distributed is not None:
        with suppress(Exception):  # get_worker() raises outside a worker thread
            return format_worker_name(distributed.get_worker().name)
    return platform.node() or "this machine"


def format_worker_name(name: object) -> str:
    """Format a worker name for display. Plain Dask clusters use integers as names."""
    return name if isinstance(name, str) else f"worker {name}"
