"""Copy the stdout and stderr of a task process to its worker."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping

from computemesh.runtime.output import MAX_LOG_CHARACTERS, TASK_LOG_TOPIC

FLUSH_INTERVAL = 0.5
"""Seconds from a write until the log is sent."""


class LogTail:
    """A buffer for the last `MAX_LOG_CHARACTERS` of a task's output.

    It has no lock, because a signal handler that prints during a write would deadlock.
    """

    __slots__ = ("chunks", "size")

    def __init__(self) -> None:
        self.chunks: list[str] = []
        self.size = 0

    def add(self, text: str) -> None:
        """Append `text`."""
        self.chunks.append(text)
        self.size += len(text)
        if self.size > 2 * MAX_LOG_CHARACTERS:  # the slack avoids a copy on every write
            self.truncate()

    def truncate(self) -> None:
        """Discard text beyond the size limit."""
        text = self.text()
        self.chunks, self.size = [text], len(text)

    def text(self) -> str:
        """Return the buffered text, up to the size limit."""
        return "".join(self.chunks)[-MAX_LOG_CHARACTERS:]


class LogForwarder:
    """Wraps the writes to stdout and stderr, and periodically passes the task's log to `emit`.

    Each message holds the whole tail and replaces the previous one, so a migration cannot duplicate lines.
    `emit` takes a Dask event topic and a message, and sends them to the worker.
    """

    def __init__(self, emit: Callable[[str, Mapping[str, object]], None]) -> None:
        self._emit, self._pid = emit, os.getpid()
        self._tail = LogTail()
        self._timer: threading.Timer | None = None
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.write = self._wrap(stream.write)  # type: ignore[method-assign]

    def reset(self) -> None:
        """Start an empty log for the next task."""
        self._tail = LogTail()

    def _wrap(self, write: Callable[[str], int]) -> Callable[[str], int]:
        def write_and_record(text: str, /) -> int:
            written = write(text)
            if not text:
                # Python makes empty writes while a thread shuts down, when it is too late to start a timer.
                return written
            self._tail.add(text)
            # A forked child would corrupt its parent's messages to the worker.
            if self._timer is None and os.getpid() == self._pid:
                self._timer = threading.Timer(FLUSH_INTERVAL, self.flush)
                self._timer.daemon, self._timer.name = True, "computemesh-task-logs"
                self._timer.start()
            return written

        return write_and_record

    def flush(self) -> None:
        """Send the log if it has changed."""
        timer, self._timer = self._timer, None
        if timer is not None and os.getpid() == self._pid:
            timer.cancel()
            self._emit(TASK_LOG_TOPIC, {"text": self._tail.text()})
