"""The interface through which a running task saves and loads checkpoints.

The process executor installs a backend before each task. With the thread executor, a worker extension provides it.
Checkpoint data is opaque to the backend: only the task unpickles it.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Sequence
from typing import Any, Protocol

Buffer = bytes | bytearray | memoryview

EXTENSION = "mesh-checkpoints"
"""Name of the worker extension that stores checkpoints, and of its entry in the worker's heartbeat."""
FINAL_SEQUENCE_NUMBER = -1
"""Sequence number of the scheduler's request to delete all checkpoints of a task. Other requests count from 1."""


class CheckpointBackend(Protocol):
    """Checkpoint storage and progress reporting for one attempt of a task."""

    save_duration: float | None
    """Seconds that the last save took. None while a save is in progress, or if checkpoints are not stored."""
    tracker: Any
    """The `LoopTracker` in which ``mesh.resume`` keeps its state for this attempt. The backend does not use it."""

    def load(self) -> list[Buffer] | None:
        """Return the buffers of the newest complete checkpoint.

        Each further call returns the next older checkpoint. None means that the task must start from the beginning.
        """

    def save(self, parts: Sequence[Buffer]) -> None:
        """Store the buffers `parts` as one checkpoint. The caller may modify the buffers after this returns."""

    def progress(self, done: float, total: float) -> None:
        """Report the task's progress. `total` is 0 if unknown."""

    def note(self, text: str) -> None:
        """Report why the task cannot be checkpointed. The text is displayed with its progress."""


_process_backend: CheckpointBackend | None = None
_backend_pid = 0
"""The process that installed the backend. A forked child must not write to the same channel."""


def install(backend: CheckpointBackend | None) -> None:
    """Set the backend for the next task in this process."""
    global _process_backend, _backend_pid  # A task process runs one task at a time.
    _process_backend, _backend_pid = backend, os.getpid()


def current() -> CheckpointBackend | None:
    """Return the calling task's backend, or None outside a task or on an external Dask worker."""
    if _process_backend is not None:
        # Threads and children of the task run in no reproducible order, so they cannot use checkpoints.
        is_main = threading.current_thread() is threading.main_thread() and os.getpid() == _backend_pid
        return _process_backend if is_main else None
    if "distributed.worker" not in sys.modules:
        return None
    from distributed import get_worker

    try:
        extension = get_worker().extensions.get(EXTENSION)
        backend: CheckpointBackend | None = extension.get_thread_backend() if extension is not None else None
    except ValueError:  # This thread does not run a task.
        return None
    return backend


def format_progress(done: float, total: float, note: str = "") -> str:
    """Format progress as text, such as ``65 of 100 (65 %)``. `total` is 0 if unknown."""
    text = f"{done:g} done" if total <= 0 else f"{done:g} of {total:g} ({min(100, 100 * done / total):.0f} %)"
    return f"{text}; {note}" if note else text
