"""The channel between a worker and a capsule that may travel: files in the capsule's folder, which travel along.

What the capsule says it appends to ``out``. Each thing that it is told is a file of its own in ``in``, whole or not
there, and names are never reused in a way that could be mistaken: so the capsule may be frozen at any moment, in the
middle of a word too, and the worker on its next machine goes on where the last one was. ``in.bell`` and ``out.bell``
are FIFOs that wake whoever waits. No process outside is tied to any of it.

``heard`` holds up to which place in ``out`` all was passed on more than a moment ago. What comes after that place is
passed on again after a move: messages carry their place, by which a notebook knows what it has, and answers carry the
number of their question. A capsule that was made anew from an image of itself begins another life: an empty file says
from which place on, since the one before may have said something else there.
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
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from computemesh.node_agent.platforms.descriptors import open_private
from computemesh.runtime.checkpoints import Buffer as Buffer

# The one protocol between a worker and a capsule: frames of binary parts over a Unix stream socket, or over files.  A
# frame is its kind, the number of its parts, the length of each, and the parts themselves. Nothing limits a part's
# size, so a result of many gigabytes is one frame. Values travel as pickle protocol 5 with the buffers of arrays
# beside it, so that they are neither copied into the pickle nor read twice. Function and arguments go in as one
# `RUN`, exactly one final frame comes out. A capsule that has moved to another machine may get an answer twice: each
# names its question.


_HEADER = struct.Struct("!BI")
_MAX_PARTS = 1_000_000


class FrameKind(IntEnum):
    """What a frame is."""

    READY = 1
    """Capsule → worker, once: it waits for work. One part: its process id in digits."""
    RUN = 2
    """Worker → capsule: in JSON the module search `path` and whether another may follow (`again`), then a function and
    its arguments as `pack` makes it. Once, or again after a final frame in which the capsule said that it can."""
    EMIT = 3
    """Capsule → worker, any number: a (topic, message) for the notebook, in msgpack."""
    RESULT = 4
    """Capsule → worker, final: what it used in JSON and whether it can take another task (`again`), then what the
    function returned, as `pack` makes it."""
    INTERRUPTED = 5
    """Capsule → worker, final: a KeyboardInterrupt ended the function. What it used, then the traceback as text."""
    FAILED = 6
    """Capsule → worker, final: the function could not be read or run, or its value not sent. What it used, then why."""

    REQUEST_CREDENTIALS = 7
    """Capsule → worker, any number, one at a time: its number, and a signing request in PEM, for the right to use the
    mesh."""
    CREDENTIALS = 8
    """Worker → capsule, one for each `ASK`: its number, and in JSON what was granted, or ``error``."""

    LOAD_CHECKPOINT = 9
    """Capsule → worker, one at a time: a number; it asks for the task's newest checkpoint, again for the one before."""
    CHECKPOINT_LOADED = 10
    """Worker → capsule, one for each `FIND`: its number; ``found`` and the checkpoint's parts, ``none``, or ``nobody``
    keeps any."""
    SAVE_CHECKPOINT = 11
    """Capsule → worker, the next after `KEPT`: a checkpoint's number in digits and its parts."""
    CHECKPOINT_SAVED = 12
    """Worker → capsule, one for each `KEEP`: its number, and in JSON the seconds it took; null: nobody keeps any."""
    PROGRESS = 13
    """Capsule → worker, any number, in JSON: how far the task is, done and total; or a note that goes with that."""


FINAL_FRAMES = frozenset({FrameKind.RESULT, FrameKind.INTERRUPTED, FrameKind.FAILED})
CHECKPOINT_FRAMES = frozenset({FrameKind.LOAD_CHECKPOINT, FrameKind.SAVE_CHECKPOINT, FrameKind.PROGRESS})
"""What a capsule says of its task's checkpoints."""


class ByteWriter(Protocol):
    """What frames are written to."""

    def sendall(self, data: Buffer, /) -> None:
        """Take all of `data`, or raise OSError."""


class ByteReader(Protocol):
    """What frames are read from."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Wait for something, put it into `buffer` and return how much it is; 0: there will be nothing more."""


class ByteStream(ByteWriter, ByteReader, Protocol):
    """Both ways."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One message as it was read."""

    kind: FrameKind
    parts: tuple[Buffer, ...]


def write_frame(channel: ByteWriter, kind: FrameKind, parts: Sequence[Buffer]) -> None:
    """Send one frame; blocks until the other end has taken all of it.

    Raises:
        OSError: the other end is gone.
    """
    views = [memoryview(part).cast("B") for part in parts]
    lengths = struct.pack(f"!{len(views)}Q", *(view.nbytes for view in views))
    channel.sendall(_HEADER.pack(kind, len(views)) + lengths)
    for view in views:
        channel.sendall(view)


def read_frame(channel: ByteReader) -> Frame:
    """Wait for one whole frame.

    Raises:
        EOFError: the other end is gone, or went in the middle of a frame.
        ValueError: what was read is no frame.
    """
    kind, count = _HEADER.unpack(_read_exactly(channel, _HEADER.size))
    if count > _MAX_PARTS:
        raise ValueError(f"a frame of {count} parts")
    lengths = struct.unpack(f"!{count}Q", _read_exactly(channel, 8 * count))
    return Frame(FrameKind(kind), tuple(_read_exactly(channel, length) for length in lengths))


def _read_exactly(channel: ByteReader, length: int) -> bytearray:
    data = bytearray(length)
    view = memoryview(data)
    while view:
        try:
            count = channel.recv_into(view)
        except ConnectionError:
            count = 0
        if not count:
            raise EOFError("the other end of the capsule's channel is gone")
        view = view[count:]
    return data


def pack(value: Any) -> list[Buffer]:
    """Return `value` as parts: the pickle, then the buffers it refers to.

    Raises:
        Exception: whatever the value's own pickling raises.
    """
    from distributed.protocol.pickle import dumps

    buffers: list[pickle.PickleBuffer] = []
    pickled: bytes = dumps(value, buffer_callback=buffers.append)
    return [pickled, *(buffer.raw() for buffer in buffers)]


def unpack(parts: Sequence[Buffer]) -> Any:
    """Return the value that `pack` was given; its arrays use the parts as their memory."""
    return pickle.loads(parts[0], buffers=parts[1:])  # noqa: S301 - both ends are ours


INBOX_DIR, INBOX_FIFO, OUTBOX_FILE, OUTBOX_FIFO, OFFSET_FILE = "in", "in.bell", "out", "out.bell", "heard"
GENERATION_PREFIX = "life"
"""How the name of the file begins that marks another life."""
HOME_DIR, TMP_DIR = "home", "tmp"
"""The task's working directory, and where its temporary files go."""
COMMIT_DELAY = 1.0
"""How long ago at least something was passed on that counts as heard: by then it has left the machine."""
_OFFSET = struct.Struct("!Q")


def create_channel_files(directory: Path) -> None:
    """Make the files of a new capsule in `folder`, which exists. Worker and capsule may be different users."""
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
    """Return the name of the file which says that from the place `begun` on it is another life."""
    return f"{GENERATION_PREFIX}.{start}.{generation}"


def find_generation(offset: int, markers: Sequence[str]) -> str:
    """Return in which life that was said which ends at `place`, from the files that mark them; empty: in the first."""
    generations = sorted((int(start), generation) for _, start, generation in (marker.split(".") for marker in markers))
    return next((generation for start, generation in reversed(generations) if start < offset), "")


class TaskFileChannel:
    """The channel as the capsule has it; `frames` reads and writes it like a socket."""

    def __init__(self, directory: Path) -> None:
        self._inbox = directory / INBOX_DIR
        # Read and written, so that it never ends and never fails, whoever is there.
        self._inbox_fifo = open_private(directory / INBOX_FIFO, os.O_RDWR)
        self._outbox_fifo = open_private(directory / OUTBOX_FIFO, os.O_RDWR | os.O_NONBLOCK)
        self._outbox = open_private(directory / OUTBOX_FILE, os.O_WRONLY | os.O_APPEND)
        self._current: BinaryIO | None = None

    def recv_into(self, view: memoryview) -> int:
        """Read some of what the worker says next; wait for it."""
        while True:
            file = self._current = self._current or self._open_next()
            if count := file.readinto(view):  # type: ignore[attr-defined]
                return int(count)
            file.close()
            Path(file.name).unlink(missing_ok=True)
            self._current = None

    def _open_next(self) -> BinaryIO:
        while not (pending := _list_visible(self._inbox)):
            os.read(self._inbox_fifo.fileno(), 4096)
        return (self._inbox / min(pending)).open("rb")

    def sendall(self, data: Buffer) -> None:
        """Append to what the worker reads.

        Raises:
            OSError: the disk is full.
        """
        view = memoryview(data).cast("B")
        while view:
            view = view[os.write(self._outbox.fileno(), view) :]
        _notify(self._outbox_fifo.fileno())


class WorkerFileChannel:
    """The channel as the worker has it, from where the last worker was. `ended` says whether the capsule has ended.

    Raises:
        OSError: there is no such capsule.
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
            # Opened once more, since whoever rings it must not wait.
            self._wakeup_fifo = open_(OUTBOX_FIFO, os.O_RDWR | os.O_NONBLOCK)
            self._inbox_fifo = open_(INBOX_FIFO, os.O_RDWR | os.O_NONBLOCK)
            self._offset_file = open_(OFFSET_FILE, os.O_RDWR)
            (self.offset,) = _OFFSET.unpack(os.pread(self._offset_file, _OFFSET.size, 0))
            self._files = stack.pop_all()
        self._pending_offset = self.offset
        self._last_commit = time.monotonic()

    def recv_into(self, view: memoryview) -> int:
        """Read some of what the capsule says next; wait for it. 0: it has ended, and said nothing more."""
        while True:
            exited = self._has_exited()
            if count := os.preadv(self._outbox, [view], self.offset):
                self.offset += count
                return count
            if exited:
                return 0
            os.read(self._outbox_fifo, 4096)

    @property
    def generation(self) -> str:
        """In which of its lives the capsule said that which ends at `place`; empty in its first."""
        return find_generation(self.offset, self._markers)

    def wake(self) -> None:
        """Have `recv_into` look again, from any thread."""
        with self._close_lock:
            if not self._closed:
                _notify(self._wakeup_fifo)

    def send(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Tell the capsule one thing; one at a time.

        Raises:
            OSError: the folder is gone, or the disk is full.
        """
        if self._closed:
            return
        name = f"{self._sequence:012}"
        self._sequence += 1
        temporary = self._inbox / f".{name}"
        # Anew: the task can write there too, and must not lead this elsewhere.
        temporary.unlink(missing_ok=True)
        with temporary.open("xb", buffering=0) as file:
            write_frame(_FileWriter(file), kind, parts)
        temporary.chmod(0o644)
        temporary.rename(self._inbox / name)
        _notify(self._inbox_fifo)

    def mark_forwarded(self) -> None:
        """All up to `place` has been passed on; a frame ends there."""
        now = time.monotonic()
        if now - self._last_commit >= COMMIT_DELAY:
            os.pwrite(self._offset_file, _OFFSET.pack(self._pending_offset), 0)
            self._pending_offset, self._last_commit = self.offset, now

    def close(self) -> None:
        """Let go of the files."""
        with self._close_lock:
            self._closed = True
            self._files.close()


class _FileWriter:
    """A file that `write_frame` takes for a socket."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def sendall(self, data: Buffer) -> None:
        view = memoryview(data).cast("B")
        while view:
            view = view[self._file.write(view) :]


def _list_visible(directory: Path) -> list[str]:
    return [name for name in os.listdir(directory) if not name.startswith(".")]  # noqa: PTH208 - names alone


def _notify(fifo: int) -> None:
    # A full pipe has rung already.
    with contextlib.suppress(BlockingIOError):
        os.write(fifo, b"!")
