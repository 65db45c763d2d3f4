"""Has a capsule tell its worker what its task prints, beside writing it where it went before."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

from computemesh.runtime.output import MAX_LOG_CHARACTERS, TASK_LOG_TOPIC

FLUSH_INTERVAL = 0.5
"""Between two messages."""


class LogTail:
    """The end of one execution's text.

    Nothing is locked: whoever prints may be interrupted anywhere, and print again from there.
    """

    __slots__ = ("chunks", "size")

    def __init__(self) -> None:
        self.chunks: list[str] = []
        self.size = 0

    def add(self, text: str) -> None:
        """Take what was printed."""
        self.chunks.append(text)
        self.size += len(text)
        if self.size > 2 * MAX_LOG_CHARACTERS:
            self.truncate()

    def truncate(self) -> None:
        """Let go of all but the end."""
        text = self.text()
        self.chunks, self.size = [text], len(text)

    def text(self) -> str:
        """Return the end."""
        return "".join(self.chunks)[-MAX_LOG_CHARACTERS:]


class LogForwarder:
    """Has a capsule tell its worker what its task prints: each time the end of all so far, so that nothing is there
    twice when the task goes on elsewhere. `emit` sends one message.
    """

    def __init__(self, emit: Callable[[str, Mapping[str, Any]], None]) -> None:
        self._emit, self._pid = emit, os.getpid()
        self._tail = LogTail()
        self._timer: threading.Timer | None = None
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.write = self._wrap(stream.write)  # type: ignore[method-assign]

    def reset(self) -> None:
        """Another task begins."""
        self._tail = LogTail()

    def _wrap(self, write: Callable[[str], int]) -> Callable[[str], int]:
        def telling(text: str, /) -> int:
            written = write(text)
            if not text:
                # Python writes nothing where it flushes what ends, in threads that are no more.
                return written
            self._tail.add(text)
            # A process that the task has forked would write into the middle of its messages.
            if self._timer is None and os.getpid() == self._pid:
                self._timer = threading.Timer(FLUSH_INTERVAL, self.flush)
                self._timer.daemon, self._timer.name = True, "computemesh-printed"
                self._timer.start()
            return written

        return telling

    def flush(self) -> None:
        """Send what there is, if any of it is new."""
        timer, self._timer = self._timer, None
        if timer is not None and os.getpid() == self._pid:
            timer.cancel()
            self._emit(TASK_LOG_TOPIC, {"text": self._tail.text()})
