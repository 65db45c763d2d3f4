"""The protocol between a worker and a task process, and its file-based transport.

A frame consists of its kind, the number of parts, the length of each part, and the parts. Parts have no size limit.
The worker sends one ``RUN`` frame per task, and the process ends the task with exactly one final frame.

Forked processes exchange frames over a Unix socket. Migratable processes use files that migrate with them, so that
they can be frozen at any time, even within a frame:

``in/``
    Frames from the worker. Each is a numbered file that appears atomically.
``out``
    An append-only log of the frames from the process.
``in.fifo``, ``out.fifo``
    FIFOs that wake up the reader.
``offset``
    The offset in ``out`` at which the next worker resumes. Later frames may be handled twice. To detect duplicates,
    output messages carry their offset and responses carry a request ID.
``generation.OFFSET.ID``
    An empty file that marks a restore from a snapshot. From that offset on, the restored process may write different
    data than the original did. The data between two restores is one *generation*.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import struct
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from io import BufferedReader
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from computemesh.node_agent.platforms.descriptors import open_private
from computemesh.runtime.checkpoints import Buffer as Buffer

INBOX_DIR, INBOX_FIFO = "in", "in.fifo"
OUTBOX_FILE, OUTBOX_FIFO = "out", "out.fifo"
OFFSET_FILE = "offset"
GENERATION_PREFIX = "generation"
HOME_DIR, TMP_DIR = "home", "tmp"
"""The task's working directory and temporary directory."""
COMMIT_DELAY = 1.0
"""Seconds after which a forwarded frame is assumed to have left this node."""

_HEADER = struct.Struct("!BI")  # frame kind, number of parts
_OFFSET = struct.Struct("!Q")
_MAX_PARTS = 1_000_000
_MAX_JOINED_SIZE = 1 << 16
"""Bytes up to which a frame is written at once, so that the reader wakes up only once."""


class FrameKind(IntEnum):
    """Frame types, with their sender and parts. PIDs and request IDs are ASCII digits."""

    READY = 1
    """From the process, once at startup: its PID."""
    RUN = 2
    """From the worker: JSON with the module search ``path`` and ``reusable``, then a packed function and arguments."""
    EMIT = 3
    """From the process: a msgpack ``(topic, message)`` to publish as a Dask event."""
    RESULT = 4
    """From the process, final: JSON statistics, then the packed return value."""
    INTERRUPTED = 5
    """From the process, final: JSON statistics, then the traceback of a KeyboardInterrupt."""
    FAILED = 6
    """From the process, final: JSON statistics, then the reason why there is no result."""
    SECEDE = 7
    """From the process, without parts: the task no longer needs its slot."""
    LOAD_CHECKPOINT = 9
    """From the process, one at a time: request ID. Requests the newest checkpoint, then successively older ones."""
    CHECKPOINT_LOADED = 10
    """From the worker: request ID, then ``found`` with the checkpoint's parts, ``none`` or ``disabled``."""
    SAVE_CHECKPOINT = 11
    """From the process, one at a time: request ID, then the checkpoint's parts."""
    CHECKPOINT_SAVED = 12
    """From the worker: request ID, then the duration in seconds as JSON, or null if checkpoints are disabled."""
    PROGRESS = 13
    """From the process: JSON ``[done, total]``, or a string to display with the progress."""


FINAL_FRAMES = frozenset({FrameKind.RESULT, FrameKind.INTERRUPTED, FrameKind.FAILED})
CHECKPOINT_FRAMES = frozenset({FrameKind.LOAD_CHECKPOINT, FrameKind.SAVE_CHECKPOINT, FrameKind.PROGRESS})


class ByteWriter(Protocol):
    """The sending half of the socket interface."""

    def sendall(self, data: Buffer, /) -> None:
        """Write all of `data`, or raise OSError."""


class ByteReader(Protocol):
    """The receiving half of the socket interface."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Block until data is available, and return the number of bytes read, or 0 at the end of the stream."""


class ByteStream(ByteWriter, ByteReader, Protocol):
    """A socket, or an object that reads and writes like one."""


class ReadAhead:
    """A `ByteReader` that receives a small frame in one call. Each system call also hands over the GIL."""

    def __init__(self, channel: ByteReader) -> None:
        self._channel = channel
        self._buffer = memoryview(bytearray(_MAX_JOINED_SIZE))
        self._unread = self._buffer[:0]

    def recv_into(self, view: memoryview, /) -> int:
        """Read buffered data, or else block until the channel has some."""
        if not self._unread:
            if len(view) >= len(self._buffer):
                return self._channel.recv_into(view)
            self._unread = self._buffer[: self._channel.recv_into(self._buffer)]
        count = min(len(view), len(self._unread))
        view[:count], self._unread = self._unread[:count], self._unread[count:]
        return count


@dataclass(frozen=True, slots=True)
class Frame:
    """A received message."""

    kind: FrameKind
    parts: tuple[Buffer, ...]


def write_frame(channel: ByteWriter, kind: FrameKind, parts: Sequence[Buffer]) -> None:
    """Write one frame, blocking until it is sent. Raise OSError if the channel is closed."""
    views = [memoryview(part).cast("B") for part in parts]
    lengths = struct.pack(f"!{len(views)}Q", *(view.nbytes for view in views))
    header = _HEADER.pack(kind, len(views)) + lengths
    if sum(map(len, views)) <= _MAX_JOINED_SIZE:
        channel.sendall(b"".join((header, *views)))
        return
    channel.sendall(header)
    for view in views:
        channel.sendall(view)


def read_frame(channel: ByteReader) -> Frame:
    """Read one frame. Raise EOFError if the channel closes first, or ValueError if the frame is malformed."""
    kind, count = _HEADER.unpack(read_exactly(channel, _HEADER.size))
    if count > _MAX_PARTS:
        raise ValueError(f"The frame has {count} parts, but the limit is {_MAX_PARTS}.")
    lengths = struct.unpack(f"!{count}Q", read_exactly(channel, 8 * count))
    return Frame(FrameKind(kind), tuple(read_exactly(channel, length) for length in lengths))


def read_exactly(channel: ByteReader, length: int) -> bytearray:
    """Read `length` bytes. Raise EOFError if the channel closes first."""
    data = bytearray(length)
    view = memoryview(data)
    while view:
        try:
            count = channel.recv_into(view)
        except ConnectionError:
            count = 0
        if not count:
            raise EOFError("The channel between the worker and the task process is closed.")
        view = view[count:]
    return data


def pack(value: object) -> list[Buffer]:
    """Serialize `value` as a pickle followed by its out-of-band buffers, which avoids copying arrays."""
    from distributed.protocol.pickle import dumps

    buffers: list[pickle.PickleBuffer] = []
    pickled: bytes = dumps(value, buffer_callback=buffers.append)
    return [pickled, *(buffer.raw() for buffer in buffers)]


def unpack(parts: Sequence[Buffer]) -> Any:
    """Deserialize the output of `pack`. Arrays share their memory with `parts`."""
    return pickle.loads(parts[0], buffers=parts[1:])  # noqa: S301 - workers and task processes both run user code


def create_channel_files(directory: Path) -> None:
    """Create a channel in an existing directory. The worker and the task process may run as different users."""
    for name in (INBOX_DIR, HOME_DIR, TMP_DIR):
        (directory / name).mkdir()
        (directory / name).chmod(0o777)
    for name in (INBOX_FIFO, OUTBOX_FIFO):
        os.mkfifo(directory / name)
    (directory / OUTBOX_FILE).touch()
    (directory / OFFSET_FILE).write_bytes(_OFFSET.pack(0))
    for name in (INBOX_FIFO, OUTBOX_FIFO, OUTBOX_FILE, OFFSET_FILE):
        (directory / name).chmod(0o666)


def generation_filename(start: int, generation: str) -> str:
    """Return the name of the marker file for a generation that begins at the offset `start`."""
    return f"{GENERATION_PREFIX}.{start}.{generation}"


def find_generation(offset: int, markers: Sequence[str]) -> str:
    """Return the ID of the generation that wrote the data ending at `offset`. The first generation's ID is empty."""
    generations = sorted((int(start), generation) for _, start, generation in (marker.split(".") for marker in markers))
    return next((generation for start, generation in reversed(generations) if start < offset), "")


class TaskFileChannel:
    """The task process's end of a file channel. Implements `ByteStream`."""

    def __init__(self, directory: Path) -> None:
        self._inbox = directory / INBOX_DIR
        # With O_RDWR, a FIFO reports neither EOF nor EPIPE while no worker has it open.
        self._inbox_fifo = open_private(directory / INBOX_FIFO, os.O_RDWR)
        self._outbox_fifo = open_private(directory / OUTBOX_FIFO, os.O_RDWR | os.O_NONBLOCK)
        self._outbox = open_private(directory / OUTBOX_FILE, os.O_WRONLY | os.O_APPEND)
        self._current: BufferedReader | None = None

    def recv_into(self, view: memoryview) -> int:
        """Read data from the worker, blocking until some is available."""
        while True:
            file = self._current = self._current or self._open_next()
            if count := file.readinto(view):
                return count
            file.close()
            Path(file.name).unlink(missing_ok=True)
            self._current = None

    def _open_next(self) -> BufferedReader:
        while not (pending := _list_visible(self._inbox)):
            os.read(self._inbox_fifo.fileno(), 4096)
        return (self._inbox / min(pending)).open("rb")

    def sendall(self, data: Buffer) -> None:
        """Append `data` to the outbox. Raise OSError if the disk is full."""
        view = memoryview(data).cast("B")
        while view:
            view = view[os.write(self._outbox.fileno(), view) :]
        _notify(self._outbox_fifo.fileno())


class WorkerFileChannel:
    """The worker's end of a file channel. Reading resumes at the last committed offset.

    `has_exited` returns whether the task process has exited. Raises OSError if `directory` contains no channel.
    """

    def __init__(self, directory: Path, has_exited: Callable[[], bool]) -> None:
        self._has_exited = has_exited
        self._close_lock = threading.Lock()
        self._closed = False
        self._inbox = directory / INBOX_DIR
        self._sequence = max((int(name) for name in _list_visible(self._inbox)), default=0) + 1
        self._markers = [name for name in _list_visible(directory) if name.startswith(f"{GENERATION_PREFIX}.")]
        with contextlib.ExitStack() as stack:

            def open_(name: str, flags: int) -> int:
                return stack.enter_context(open_private(directory / name, flags)).fileno()

            self._outbox = open_(OUTBOX_FILE, os.O_RDONLY)
            self._outbox_fifo = open_(OUTBOX_FIFO, os.O_RDWR)
            # A separate descriptor, because wake() must not block.
            self._wakeup_fifo = open_(OUTBOX_FIFO, os.O_RDWR | os.O_NONBLOCK)
            self._inbox_fifo = open_(INBOX_FIFO, os.O_RDWR | os.O_NONBLOCK)
            self._offset_file = open_(OFFSET_FILE, os.O_RDWR)
            (self.offset,) = _OFFSET.unpack(os.pread(self._offset_file, _OFFSET.size, 0))
            self._files = stack.pop_all()
        self._pending_offset = self.offset
        self._last_commit = time.monotonic()

    def recv_into(self, view: memoryview) -> int:
        """Read data from the task process, blocking until some is available. Return 0 at the end of the stream."""
        while True:
            exited = self._has_exited()  # check before reading, so that the last output is not missed
            if count := os.preadv(self._outbox, [view], self.offset):
                self.offset += count
                return count
            if exited:
                return 0
            os.read(self._outbox_fifo, 4096)

    @property
    def generation(self) -> str:
        """The ID of the generation that wrote the data read last."""
        return find_generation(self.offset, self._markers)

    def wake(self) -> None:
        """Make a blocked `recv_into` check whether the process has exited. Thread-safe."""
        with self._close_lock:
            if not self._closed:
                _notify(self._wakeup_fifo)

    def send(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Write a frame to the inbox. Not thread-safe. Raise OSError if the inbox is missing or the disk is full."""
        if self._closed:
            return
        name = f"{self._sequence:012}"
        self._sequence += 1
        temporary = self._inbox / f".{name}"
        # Create the file exclusively, because the task could have put a symlink there.
        temporary.unlink(missing_ok=True)
        with temporary.open("xb", buffering=0) as file:
            write_frame(_FileWriter(file), kind, parts)
        temporary.chmod(0o644)
        temporary.rename(self._inbox / name)
        _notify(self._inbox_fifo)

    def mark_forwarded(self) -> None:
        """Record that all frames read so far were forwarded. The saved offset lags by at least `COMMIT_DELAY`."""
        now = time.monotonic()
        if now - self._last_commit >= COMMIT_DELAY:
            os.pwrite(self._offset_file, _OFFSET.pack(self._pending_offset), 0)
            self._pending_offset, self._last_commit = self.offset, now

    def close(self) -> None:
        """Close the channel's files."""
        with self._close_lock:
            self._closed = True
            self._files.close()


class _FileWriter:
    """Adapts an unbuffered file to `ByteWriter`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def sendall(self, data: Buffer) -> None:
        view = memoryview(data).cast("B")
        while view:
            view = view[self._file.write(view) :]


def _list_visible(directory: Path) -> list[str]:
    return [name for name in os.listdir(directory) if not name.startswith(".")]  # noqa: PTH208 - names only


def _notify(fifo: int) -> None:
    # If the FIFO is full, a wakeup is already pending.
    with contextlib.suppress(BlockingIOError):
        os.write(fifo, b"!")
