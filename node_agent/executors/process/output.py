"""Has a capsule tell its worker what its task prints, beside writing it where it went before."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

from computemesh.runtime.output import MAX_LOG_CHARACTERS, TASK_LOG_TOPIC

SEND_SECONDS = 0.5
"""Between two messages."""


class Tail:
    """The end of one execution's text.

    Nothing is locked: whoever prints may be interrupted anywhere, and print again from there.
    """

    __slots__ = ("pieces", "size")

    def __init__(self) -> None:
        self.pieces: list[str] = []
        self.size = 0

    def add(self, text: str) -> None:
        """Take what was printed."""
        self.pieces.append(text)
        self.size += len(text)
        if self.size > 2 * MAX_LOG_CHARACTERS:
            self.shorten()

    def shorten(self) -> None:
        """Let go of all but the end."""
        text = self.text()
        self.pieces, self.size = [text], len(text)

    def text(self) -> str:
        """Return the end."""
        return "".join(self.pieces)[-MAX_LOG_CHARACTERS:]


class Telling:
    """Has a capsule tell its worker what its task prints: each time the end of all so far, so that nothing is there
    twice when the task goes on elsewhere. `emit` sends one message.
    """

    def __init__(self, emit: Callable[[str, Mapping[str, Any]], None]) -> None:
        self._emit, self._process = emit, os.getpid()
        self._tail = Tail()
        self._timer: threading.Timer | None = None
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.write = self._heard_by(stream.write)  # type: ignore[method-assign]

    def begin(self) -> None:
        """Another task begins."""
        self._tail = Tail()

    def _heard_by(self, write: Callable[[str], int]) -> Callable[[str], int]:
        def telling(text: str, /) -> int:
            written = write(text)
            if not text:
                # Python writes nothing where it flushes what ends, in threads that are no more.
                return written
            self._tail.add(text)
            # A process that the task has forked would write into the middle of its messages.
            if self._timer is None and os.getpid() == self._process:
                self._timer = threading.Timer(SEND_SECONDS, self.tell)
                self._timer.daemon, self._timer.name = True, "computemesh-printed"
                self._timer.start()
            return written

        return telling

    def tell(self) -> None:
        """Send what there is, if any of it is new."""
        timer, self._timer = self._timer, None
        if timer is not None and os.getpid() == self._process:
            timer.cancel()
            self._emit(TASK_LOG_TOPIC, {"text": self._tail.text()})
