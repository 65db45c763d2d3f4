"""Inter-process locks and daemon threads."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from computemesh.utils.errors import log_and_suppress

T = TypeVar("T")


class LockHeldError(Exception):
    """Another process holds the lock. `holder` is its PID, or an empty string if that is unknown."""

    def __init__(self, holder: str) -> None:
        super().__init__(f"The lock is held by process {holder or '?'}.")
        self.holder = holder


@contextmanager
def file_lock(file: Path, wait: bool = False) -> Iterator[None]:
    """Hold an exclusive lock on `file`. The operating system releases it if the process dies.

    Raises
    ------
    LockHeldError
        If the lock is already held and `wait` is false.
    """
    import filelock

    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    pid_file = file.with_suffix(".pid")  # On Windows, other processes cannot read the locked file.
    try:
        lock = filelock.FileLock(file, mode=0o600).acquire(blocking=wait)
    except filelock.Timeout:
        holder = ""
        with log_and_suppress(OSError):
            holder = pid_file.read_text("ascii", "replace")
        raise LockHeldError(holder) from None
    with lock:
        with log_and_suppress(OSError):
            pid_file.touch(mode=0o600)
            pid_file.write_text(str(os.getpid()), "ascii")
        yield


async def run_in_daemon_thread(function: Callable[[], T]) -> T:
    """Call `function` in a thread. Unlike `asyncio.to_thread`, a pending call does not block process exit."""
    import asyncio  # Commands that need only `file_lock` start faster without it.

    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # A running future cannot be cancelled, so resolving it never fails.

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)
