"""Where a running task keeps its checkpoints: one small seam between the code that runs and the node around it.

A capsule installs its keeper before the task runs; a task in a worker's thread finds the worker's own. Whoever saves
or continues calls `current` and knows neither. What goes through is opaque: only the task itself unpickles it.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Sequence
from typing import Any, Protocol

Buffer = bytes | bytearray | memoryview

EXTENSION = "mesh-checkpoints"
"""Under which name a Dask worker has what keeps checkpoints, and what it says of them in its heartbeat."""


FINAL_SEQUENCE_NUMBER = -1
"""The number of the order to keep nothing of a task any more; others count from 1."""


class CheckpointBackend(Protocol):
    """What the node does for the checkpoints of one execution of a task."""

    spent: float | None
    """Seconds that the node needed to store the last one; None while it is still at it, and where it keeps none."""
    track: Any
    """The task's own, for what it has to remember while it runs."""

    def find(self) -> list[Buffer] | None:
        """Return the parts of the task's newest checkpoint that can be had whole; called again, of the one before.

        None: there is none any more, and the task begins at its start.
        """

    def keep(self, parts: Sequence[Buffer]) -> None:
        """Store a checkpoint; the parts may change once this has returned."""

    def progress(self, done: float, total: float) -> None:
        """Tell how far the task is; `total` is 0 where nobody knows."""

    def note(self, text: str) -> None:
        """Tell why the task has to do without checkpoints: beside its progress somebody may read it."""


_process_backend: CheckpointBackend | None = None
_backend_pid = 0
"""Which process it is the keeper of: one that the task has forked would speak in between."""


def install(backend: CheckpointBackend | None) -> None:
    """Make `keeper` the one of this process; a capsule does so before each task."""
    global _process_backend, _backend_pid  # one process runs one task; that is what a capsule is
    _process_backend, _backend_pid = backend, os.getpid()


def current() -> CheckpointBackend | None:
    """Return the keeper of the task that calls; None where nothing is kept: outside tasks, or on a foreign worker."""
    if _process_backend is not None:
        # Threads and processes that a task has started have an order of their own: they keep nothing.
        is_main = threading.current_thread() is threading.main_thread() and os.getpid() == _backend_pid
        return _process_backend if is_main else None
    if "distributed.worker" not in sys.modules:
        return None
    from distributed import get_worker

    try:
        worker: Any = get_worker()
        extension = worker.extensions.get(EXTENSION)
        backend: CheckpointBackend | None = extension.of_thread() if extension is not None else None
    except ValueError:
        return None
    return backend


def format_progress(done: float, total: float, note: str = "") -> str:
    """Return progress in words, such as ``65 of 100 (65 %)``; `total` is 0 where nobody knows."""
    text = f"{done:g} done" if total <= 0 else f"{done:g} of {total:g} ({min(100, 100 * done / total):.0f} %)"
    return f"{text}; {note}" if note else text
