"""Locks between processes that the system takes back when their holder ends, however it ends."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any


class LockHeldError(Exception):
    """Another process holds the lock.

    Attributes:
        holder: its process id as text, empty when unknown.
    """

    def __init__(self, holder: str) -> None:
        super().__init__(f"held by process {holder or '?'}")
        self.holder = holder


@contextmanager
def file_lock(file: Path, wait: bool = False) -> Iterator[None]:
    """Hold the lock `file` within the block; with `wait`, until others have released it.

    Raises:
        LockHeldError: another process holds it, and `wait` is not set.
    """
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        try:
            _lock(descriptor, wait)
        except OSError:
            raise LockHeldError(os.read(descriptor, 32).decode("ascii", "replace").strip()) from None
        os.ftruncate(descriptor, 0)
        os.write(descriptor, str(os.getpid()).encode())
        yield
    finally:
        os.close(descriptor)


def _lock(descriptor: int, wait: bool) -> None:
    if sys.platform == "win32":
        import msvcrt

        # LK_LOCK tries for ten seconds, which is longer than anybody here holds a lock that others wait for.
        msvcrt.locking(descriptor, msvcrt.LK_LOCK if wait else msvcrt.LK_NBLCK, 1)
    else:
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))


# Waits in threads that keep no process from ending.


async def run_in_daemon_thread(act: Callable[[], Any]) -> Any:
    """Return what `act` returns; unlike asyncio's own threads, this one does not keep the process from ending."""
    outcome: Future[Any] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(act())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(outcome)
