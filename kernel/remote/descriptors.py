"""Capture of the output of C libraries and subprocesses. It affects the whole process.

wurlitzer is not used because it cannot drain synchronously, which is needed to keep this output in order with
``print`` and to attribute it to the right run. It also corrupts UTF-8 characters that span two reads.
"""

from __future__ import annotations

import codecs
import ctypes
import os
import select
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache

_READ_SIZE = 65_536  # The default capacity of a pipe on Linux, in bytes.
_LINE_BUFFERED = 1  # _IOLBF in <stdio.h>


class DescriptorCapture:
    """Capture of file descriptors 1 and 2 that calls ``on_text(stream_name, text)``."""

    def __init__(self, on_text: Callable[[str, str], None]) -> None:
        self._on_text = on_text
        self._lock = threading.RLock()
        self._saved: dict[int, int] = {}
        self._pipes: dict[int, str] = {}
        self._decoders: dict[str, codecs.IncrementalDecoder] = {}
        self._wake = os.pipe()  # A write to this pipe stops the reader thread.
        self._reader = threading.Thread(target=self._read, name="cell-descriptors", daemon=True)

    def start(self) -> None:
        """Redirect both descriptors to pipes and start reading."""
        for descriptor, stream in ((1, "stdout"), (2, "stderr")):
            self._saved[descriptor] = os.dup(descriptor)
            read, write = os.pipe()
            os.set_blocking(read, False)
            os.dup2(write, descriptor)
            os.close(write)
            self._pipes[read] = stream
            self._decoders[stream] = codecs.getincrementaldecoder("utf-8")("replace")
        _line_buffer_c()
        self._reader.start()

    def drain(self) -> None:
        """Forward pending output synchronously. Call this before writing Python output to preserve the order."""
        with self._lock:
            for pipe, stream in self._pipes.items():
                while data := _read_available(pipe):
                    self._on_text(stream, self._decoders[stream].decode(data))

    def flush(self) -> None:
        """Flush the C stdio buffers and forward pending output."""
        _flush_c()
        self.drain()

    def stop(self) -> None:
        """Restore the descriptors and forward the remaining output."""
        _flush_c()
        for descriptor, saved in self._saved.items():
            os.dup2(saved, descriptor)
            os.close(saved)
        os.write(self._wake[1], b".")
        self._reader.join(timeout=5.0)
        self.drain()
        # Do not wait for EOF: a leftover subprocess may hold the write ends until the task process exits.
        for pipe in (*self._pipes, *self._wake):
            os.close(pipe)
        self._pipes = {}

    def _read(self) -> None:
        while True:
            ready, _, _ = select.select([*self._pipes, self._wake[0]], [], [])
            if self._wake[0] in ready:
                return
            self.drain()


def _read_available(pipe: int) -> bytes:
    try:
        return os.read(pipe, _READ_SIZE)
    except BlockingIOError:
        return b""


def _line_buffer_c() -> None:
    """Make C's stdout line-buffered. It is block-buffered by default when writing to a pipe."""
    with suppress(OSError, AttributeError, ValueError):
        _libc().setvbuf(ctypes.c_void_p.in_dll(_libc(), "stdout"), None, _LINE_BUFFERED, 1024)


def _flush_c() -> None:
    with suppress(OSError, AttributeError):
        _libc().fflush(None)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
