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


_threads: dict[str, set[Interruptible]] = {}
_threads_lock = threading.Lock()


class Interruptible:
    """One run that can be interrupted from another thread."""

    def __init__(self, run: str) -> None:
        self.run = run
        self.thread = threading.get_ident()
        self.main = in_own_process()
        self.timed_out = False

    @contextmanager
    def interruptible(self, timeout: float | None) -> Iterator[None]:
        """Let `interrupt`, and the end of `timeout` seconds, stop what runs in the block."""
        timer = None
        if timeout is not None:
            timer = threading.Timer(timeout, self._time_out)
            timer.daemon = True
            timer.name = "computemesh-timeout"
            timer.start()
        with _threads_lock:
            _threads.setdefault(self.run, set()).add(self)
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()

    def finish(self) -> None:
        """From here on no interrupt reaches the thread; it may already run something else."""
        with _threads_lock:
            runs = _threads.get(self.run)
            if runs is None or self not in runs:
                return
            runs.discard(self)
            if not runs:
                del _threads[self.run]
            if not self.main:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), None)

    def interrupt(self) -> None:
        """Stop it now."""
        if self.main and hasattr(signal, "pthread_kill"):
            # A signal, unlike an asynchronous exception, also ends a blocking system call.
            signal.pthread_kill(self.thread, signal.SIGINT)
        else:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), ctypes.py_object(TaskInterrupt))

    def _time_out(self) -> None:
        with _threads_lock:
            if self in _threads.get(self.run, ()):
                self.timed_out = True
                self.interrupt()


def interrupt(run: str) -> int:
    """Interrupt all runs of a cell in this process; return how many there were.

    The notebook calls it through Dask on clusters without capsules. A blocking call into C ends first.
    """
    with _threads_lock:
        runs = tuple(_threads.get(run, ()))
        for running in runs:
            running.interrupt()
    return len(runs)


FILES = "__mesh_files__"
"""The name under which files travel among a cell's names."""


@dataclass(frozen=True, slots=True)
class SentFile:
    """One file: where it belongs, its content and whether it may be executed."""

    path: str
    """Relative, with forward slashes."""
    content: Any
    executable: bool = False

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        content = pickle.PickleBuffer(self.content) if int(protocol) >= 5 else bytes(self.content)
        return SentFile, (self.path, content, self.executable)


@dataclass(frozen=True, slots=True)
class RunFiles:
    """All files of one run, and folders that are empty."""

    files: tuple[SentFile, ...] = ()
    folders: tuple[str, ...] = ()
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
        with _fresh_folder(files) as folder, _inside(folder):
            yield
    else:
        with _shared.using(files):
            yield


def write_files(files: RunFiles, folder: Path) -> None:
    """Write `files` below `folder`.

    Raises:
        ValueError: a path would lead out of the folder; whoever sent it is not our own notebook.
    """
    for name in files.folders:
        _below(folder, name).mkdir(parents=True, exist_ok=True)
    for file in files.files:
        target = _below(folder, file.path)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(file.content)
        if file.executable:
            target.chmod(0o755)


def _below(folder: Path, name: str) -> Path:
    parts = Path(name).parts
    if not parts or Path(name).is_absolute() or ".." in parts or "\\" in name or ":" in parts[0]:
        raise ValueError(f"A file cannot be put at {name!r}: paths are relative and without '..'")
    return folder.joinpath(*parts)


@contextmanager
def _fresh_folder(files: RunFiles) -> Iterator[Path]:
    folder = Path(tempfile.mkdtemp(prefix="mesh-files-"))
    try:
        write_files(files, folder)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _inside(folder: Path) -> Iterator[None]:
    before = Path.cwd()
    os.chdir(folder)
    # A script finds modules beside it; so does a run.
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        os.chdir(before)


class _SharedFolder:
    """The working directory of all threads of this process, for one set of files at a time."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._digest = ""
        self._users = 0
        self._open: Any = None

    @contextmanager
    def using(self, files: RunFiles) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: self._users == 0 or self._digest == files.digest)
            if self._users == 0:
                self._open = _entered(files)
                self._digest = files.digest
            self._users += 1
        try:
            yield
        finally:
            with self._changed:
                self._users -= 1
                if self._users == 0:
                    self._open.close()
                    self._changed.notify_all()


def _entered(files: RunFiles) -> Any:
    from contextlib import ExitStack

    with ExitStack() as stack:
        stack.enter_context(_inside(stack.enter_context(_fresh_folder(files))))
        return stack.pop_all()


_shared = _SharedFolder()


# What a node is called, where its tasks ask and where a person reads it.


NODE_VARIABLE = "COMPUTEMESH_NODE"
"""The agent names its node here for the worker and its capsules."""


def node_name() -> str:
    """Return what this machine is called in the mesh."""
    named = os.environ.get(NODE_VARIABLE)
    if named:
        return named
    distributed = sys.modules.get("distributed")
    if distributed is not None:
        # In a capsule there is no worker, and asking for it raises an error of the agent's own.
        with suppress(Exception):
            return shown_name(distributed.get_worker().name)
    return platform.node() or "this machine"


def shown_name(name: Any) -> str:
    """Return a worker's name for people: a plain Dask cluster numbers its workers."""
    return name if isinstance(name, str) else f"worker {name}"
