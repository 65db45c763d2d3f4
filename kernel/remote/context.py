"""Files that came with a run: on the node they lie under the same relative paths in the run's working directory."""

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
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# Stops a run from outside: by a signal where it has the process for itself, else by an exception in its thread.


class TaskInterrupt(KeyboardInterrupt):
    """Raised inside a run's thread from outside; for the code there it is an ordinary KeyboardInterrupt."""


def in_own_process() -> bool:
    """Return whether this task has the process for itself, as in a capsule."""
    return threading.current_thread() is threading.main_thread()


_scopes: dict[str, set[InterruptScope]] = {}
_scopes_lock = threading.Lock()


class InterruptScope:
    """One run that can be interrupted from another thread."""

    def __init__(self, run: str) -> None:
        self.run = run
        self.thread = threading.get_ident()
        self.is_main_thread = in_own_process()
        self.timed_out = False

    @contextmanager
    def activate(self, timeout: float | None) -> Iterator[None]:
        """Let `interrupt`, and the end of `timeout` seconds, stop what runs in the block."""
        timer = None
        if timeout is not None:
            timer = threading.Timer(timeout, self._time_out)
            timer.daemon = True
            timer.name = "computemesh-timeout"
            timer.start()
        with _scopes_lock:
            _scopes.setdefault(self.run, set()).add(self)
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()

    def finish(self) -> None:
        """From here on no interrupt reaches the thread; it may already run something else."""
        with _scopes_lock:
            scopes = _scopes.get(self.run)
            if scopes is None or self not in scopes:
                return
            scopes.discard(self)
            if not scopes:
                del _scopes[self.run]
            if not self.is_main_thread:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), None)

    def interrupt(self) -> None:
        """Stop it now."""
        if self.is_main_thread and hasattr(signal, "pthread_kill"):
            # A signal, unlike an asynchronous exception, also ends a blocking system call.
            signal.pthread_kill(self.thread, signal.SIGINT)
        else:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), ctypes.py_object(TaskInterrupt))

    def _time_out(self) -> None:
        with _scopes_lock:
            if self in _scopes.get(self.run, ()):
                self.timed_out = True
                self.interrupt()


def interrupt(run: str) -> int:
    """Interrupt all runs of a cell in this process; return how many there were.

    The notebook calls it through Dask on clusters without capsules. A blocking call into C ends first.
    """
    with _scopes_lock:
        scopes = tuple(_scopes.get(run, ()))
        for scope in scopes:
            scope.interrupt()
    return len(scopes)


FILES_KEY = "__mesh_files__"
"""The name under which files travel among a cell's names."""


@dataclass(frozen=True, slots=True)
class InputFile:
    """One file: where it belongs, its content and whether it may be executed."""

    path: str
    """Relative, with forward slashes."""
    content: Any
    executable: bool = False

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        content = pickle.PickleBuffer(self.content) if int(protocol) >= 5 else bytes(self.content)
        return InputFile, (self.path, content, self.executable)


@dataclass(frozen=True, slots=True)
class RunFiles:
    """All files of one run, and folders that are empty."""

    files: tuple[InputFile, ...] = ()
    directories: tuple[str, ...] = ()
    digest: str = ""


@contextmanager
def in_working_directory(files: RunFiles | None) -> Iterator[None]:
    """Let the current directory hold `files` within the block; None changes nothing.

    A run in a process of its own gets a fresh folder, removed at its end with what the run wrote there. Runs in
    threads of one worker share their process's current directory: those with the same files share a folder, and one
    with others waits until they have ended.
    """
    if files is None:
        yield
    elif in_own_process():
        with _temporary_directory(files) as directory, _change_directory(directory):
            yield
    else:
        with _shared_directory.use(files):
            yield


def write_files(files: RunFiles, directory: Path) -> None:
    """Write `files` below `folder`.

    Raises:
        ValueError: a path would lead out of the folder; whoever sent it is not our own notebook.
    """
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
        raise ValueError(f"A file cannot be put at {name!r}: paths are relative and without '..'")
    return directory.joinpath(*parts)


@contextmanager
def _temporary_directory(files: RunFiles) -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="mesh-files-"))
    try:
        write_files(files, directory)
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def _change_directory(directory: Path) -> Iterator[None]:
    previous = Path.cwd()
    os.chdir(directory)
    # A script finds modules beside it; so does a run.
    sys.path.insert(0, str(directory))
    try:
        yield
    finally:
        sys.path.remove(str(directory))
        os.chdir(previous)


class _SharedDirectory:
    """The working directory of all threads of this process, for one set of files at a time."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._digest = ""
        self._users = 0
        self._cleanup: Any = None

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
                    self._cleanup.close()
                    self._changed.notify_all()


def _enter_directory(files: RunFiles) -> Any:
    from contextlib import ExitStack

    with ExitStack() as stack:
        stack.enter_context(_change_directory(stack.enter_context(_temporary_directory(files))))
        return stack.pop_all()


_shared_directory = _SharedDirectory()


# What a node is called, where its tasks ask and where a person reads it.


NODE_VARIABLE = "COMPUTEMESH_NODE"
"""The agent names its node here for the worker and its capsules."""


def node_name() -> str:
    """Return what this machine is called in the mesh."""
    name = os.environ.get(NODE_VARIABLE)
    if name:
        return name
    distributed = sys.modules.get("distributed")
    if distributed is not None:
        # In a capsule there is no worker, and asking for it raises an error of the agent's own.
        with suppress(Exception):
            return format_worker_name(distributed.get_worker().name)
    return platform.node() or "this machine"


def format_worker_name(name: Any) -> str:
    """Return a worker's name for people: a plain Dask cluster numbers its workers."""
    return name if isinstance(name, str) else f"worker {name}"
