"""A task that this node cannot read fails by itself, and nothing else with it.

Its function may be of a package that is not installed here. Dask's worker would give up its connection to the
scheduler for that, and end with all that it runs for others; the next worker likewise.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from computemesh.security.unpickling import unpickle_error_handler


class Unreadable:
    """Stands for what could not be read, and raises why when it is called."""

    def __init__(self, kind: type[Exception], text: str) -> None:
        self.kind, self.text = kind, text

    def __call__(self, *_: Any, **__: Any) -> Any:
        """Raise what reading it raised."""
        raise self.kind(self.text)


def unreadable(error: Exception, node: str) -> Unreadable:
    """Return what raises `error` in a task; an exception that may need more than a text is told as a RuntimeError."""
    if isinstance(error, ModuleNotFoundError):
        advice = f"node {node} lacks it: ask for it with @mesh.task(packages=…), or have it installed there"
        return Unreadable(ModuleNotFoundError, f"{error}; {advice}")
    return Unreadable(RuntimeError, f"node {node} cannot read this task: {type(error).__name__}: {error}")


def spare(worker: Any) -> None:
    """Have a Dask worker outlive tasks that it cannot read; it must use a `MeshSecurity`."""
    from dask._task_spec import Task

    handle, compute = worker.handle_scheduler, worker.stream_handlers["compute-task"]

    async def handle_scheduler(comm: Any) -> None:
        unpickle_error_handler.set(partial(unreadable, node=str(worker.name)))
        await handle(comm)

    def compute_task(*, key: Any, run_spec: Any, **about: Any) -> Any:
        run_spec = Task(key, run_spec) if isinstance(run_spec, Unreadable) else run_spec
        return compute(key=key, run_spec=run_spec, **about)

    worker.handle_scheduler = handle_scheduler
    worker.stream_handlers["compute-task"] = compute_task


# What a worker does when the disk is full: it makes room, and comes back when there is some.  Dask's shuffles put
# what they receive on the disk. A worker that could not would fail the whole shuffle; one that leaves has its part
# done by others. All that lay on the disk for its tasks goes with it.


LEAST = 50_000_000
"""Bytes that must be free where a worker starts."""


def is_full(folder: Path) -> bool:
    """Return whether a worker would have too little room in `folder`; one that is not there says nothing."""
    try:
        return shutil.disk_usage(folder).free < LEAST
    except OSError:
        return False


def when_shuffles_find_it_full(act: Callable[[], None]) -> None:
    """Call `act`, by which this worker leaves, whenever a shuffle in this process finds the disk full.

    Its tasks, here and on the workers that send to it, hear what they hear of any worker that leaves, and run again. A
    full disk would be their end.
    """
    from distributed.shuffle._disk import DiskShardsBuffer
    from distributed.shuffle._exceptions import ShuffleClosedError

    stock = DiskShardsBuffer._write_frames

    def write(buffer: Any, frames: Iterable[Any], name: str) -> None:
        try:
            stock(buffer, frames, name)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            act()
            raise ShuffleClosedError("The disk is full, and the worker leaves") from error

    DiskShardsBuffer._write_frames = write  # type: ignore[assignment, method-assign]
