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


_HEAD = struct.Struct("!BI")
_MOST_PARTS = 1_000_000


class Kind(IntEnum):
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

    ASK = 7
    """Capsule → worker, any number, one at a time: its number, and a signing request in PEM, for the right to use the
    mesh."""
    ANSWER = 8
    """Worker → capsule, one for each `ASK`: its number, and in JSON what was granted, or ``error``."""

    FIND = 9
    """Capsule → worker, one at a time: a number; it asks for the task's newest checkpoint, again for the one before."""
    FOUND = 10
    """Worker → capsule, one for each `FIND`: its number; ``found`` and the checkpoint's parts, ``none``, or ``nobody``
    keeps any."""
    KEEP = 11
    """Capsule → worker, the next after `KEPT`: a checkpoint's number in digits and its parts."""
    KEPT = 12
    """Worker → capsule, one for each `KEEP`: its number, and in JSON the seconds it took; null: nobody keeps any."""
    PROGRESS = 13
    """Capsule → worker, any number, in JSON: how far the task is, done and total; or a note that goes with that."""


FINAL = frozenset({Kind.RESULT, Kind.INTERRUPTED, Kind.FAILED})
OF_CHECKPOINTS = frozenset({Kind.FIND, Kind.KEEP, Kind.PROGRESS})
"""What a capsule says of its task's checkpoints."""


class Sender(Protocol):
    """What frames are written to."""

    def sendall(self, data: Buffer, /) -> None:
        """Take all of `data`, or raise OSError."""


class Receiver(Protocol):
    """What frames are read from."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Wait for something, put it into `buffer` and return how much it is; 0: there will be nothing more."""


class Channel(Sender, Receiver, Protocol):
    """Both ways."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One message as it was read."""

    kind: Kind
    parts: tuple[Buffer, ...]


def write_frame(channel: Sender, kind: Kind, parts: Sequence[Buffer]) -> None:
    """Send one frame; blocks until the other end has taken all of it.

    Raises:
        OSError: the other end is gone.
    """
    views = [memoryview(part).cast("B") for part in parts]
    lengths = struct.pack(f"!{len(views)}Q", *(view.nbytes for view in views))
    channel.sendall(_HEAD.pack(kind, len(views)) + lengths)
    for view in views:
        channel.sendall(view)


def read_frame(channel: Receiver) -> Frame:
    """Wait for one whole frame.

    Raises:
        EOFError: the other end is gone, or went in the middle of a frame.
        ValueError: what was read is no frame.
    """
    kind, count = _HEAD.unpack(_read(channel, _HEAD.size))
    if count > _MOST_PARTS:
        raise ValueError(f"a frame of {count} parts")
    lengths = struct.unpack(f"!{count}Q", _read(channel, 8 * count))
    return Frame(Kind(kind), tuple(_read(channel, length) for length in lengths))


def _read(channel: Receiver, length: int) -> bytearray:
    data = bytearray(length)
    view = memoryview(data)
    while view:
        try:
            taken = channel.recv_into(view)
        except ConnectionError:
            taken = 0
        if not taken:
            raise EOFError("the other end of the capsule's channel is gone")
        view = view[taken:]
    return data


def pack(value: Any) -> list[Buffer]:
    """Return `value` as parts: the pickle, then the buffers it refers to.

    Raises:
        Exception: whatever the value's own pickling raises.
    """
    from distributed.protocol.pickle import dumps

    buffers: list[pickle.PickleBuffer] = []
    head: bytes = dumps(value, buffer_callback=buffers.append)
    return [head, *(buffer.raw() for buffer in buffers)]


def unpack(parts: Sequence[Buffer]) -> Any:
    """Return the value that `pack` was given; its arrays use the parts as their memory."""
    return pickle.loads(parts[0], buffers=parts[1:])  # noqa: S301 - both ends are ours


IN, IN_BELL, OUT, OUT_BELL, HEARD = "in", "in.bell", "out", "out.bell", "heard"
LIFE = "life"
"""How the name of the file begins that marks another life."""
HOME, TEMPORARY = "home", "tmp"
"""The task's working directory, and where its temporary files go."""
LAG_SECONDS = 1.0
"""How long ago at least something was passed on that counts as heard: by then it has left the machine."""
_PLACE = struct.Struct("!Q")


def prepare(folder: Path) -> None:
    """Make the files of a new capsule in `folder`, which exists. Worker and capsule may be different users."""
    for name in (IN, HOME, TEMPORARY):
        (folder / name).mkdir()
        (folder / name).chmod(0o777)
    for name in (IN_BELL, OUT_BELL):
        os.mkfifo(folder / name)
    (folder / OUT).touch()
    (folder / HEARD).write_bytes(_PLACE.pack(0))
    for name in (IN_BELL, OUT_BELL, OUT, HEARD):
        (folder / name).chmod(0o666)


def life_file(begun: int, life: str) -> str:
    """Return the name of the file which says that from the place `begun` on it is another life."""
    return f"{LIFE}.{begun}.{life}"


def life_at(place: int, marks: Sequence[str]) -> str:
    """Return in which life that was said which ends at `place`, from the files that mark them; empty: in the first."""
    lives = sorted((int(begun), life) for _, begun, life in (mark.split(".") for mark in marks))
    return next((life for begun, life in reversed(lives) if begun < place), "")


class CapsuleEnd:
    """The channel as the capsule has it; `frames` reads and writes it like a socket."""

    def __init__(self, folder: Path) -> None:
        self._in = folder / IN
        # Read and written, so that it never ends and never fails, whoever is there.
        self._bell = open_private(folder / IN_BELL, os.O_RDWR)
        self._ring = open_private(folder / OUT_BELL, os.O_RDWR | os.O_NONBLOCK)
        self._out = open_private(folder / OUT, os.O_WRONLY | os.O_APPEND)
        self._told: BinaryIO | None = None

    def recv_into(self, view: memoryview) -> int:
        """Read some of what the worker says next; wait for it."""
        while True:
            told = self._told = self._told or self._next()
            if taken := told.readinto(view):  # type: ignore[attr-defined]
                return int(taken)
            told.close()
            Path(told.name).unlink(missing_ok=True)
            self._told = None

    def _next(self) -> BinaryIO:
        while not (waiting := _waiting(self._in)):
            os.read(self._bell.fileno(), 4096)
        return (self._in / min(waiting)).open("rb")

    def sendall(self, data: Buffer) -> None:
        """Append to what the worker reads.

        Raises:
            OSError: the disk is full.
        """
        view = memoryview(data).cast("B")
        while view:
            view = view[os.write(self._out.fileno(), view) :]
        _wake(self._ring.fileno())


class WorkerEnd:
    """The channel as the worker has it, from where the last worker was. `ended` says whether the capsule has ended.

    Raises:
        OSError: there is no such capsule.
    """

    def __init__(self, folder: Path, ended: Callable[[], bool]) -> None:
        self._ended = ended
        self._closing = threading.Lock()
        self._closed = False
        self._in = folder / IN
        self._next = max((int(name) for name in _waiting(self._in)), default=0) + 1
        self._lives = [name for name in _waiting(folder) if name.startswith(f"{LIFE}.")]
        with contextlib.ExitStack() as opened:

            def open_(name: str, flags: int) -> int:
                return opened.enter_context(open_private(folder / name, flags)).fileno()

            self._out = open_(OUT, os.O_RDONLY)
            self._bell = open_(OUT_BELL, os.O_RDWR)
            # Opened once more, since whoever rings it must not wait.
            self._own_ring = open_(OUT_BELL, os.O_RDWR | os.O_NONBLOCK)
            self._ring = open_(IN_BELL, os.O_RDWR | os.O_NONBLOCK)
            self._heard = open_(HEARD, os.O_RDWR)
            (self.place,) = _PLACE.unpack(os.pread(self._heard, _PLACE.size, 0))
            self._opened = opened.pop_all()
        self._passed = self.place
        self._noted = time.monotonic()

    def recv_into(self, view: memoryview) -> int:
        """Read some of what the capsule says next; wait for it. 0: it has ended, and said nothing more."""
        while True:
            ended = self._ended()
            if taken := os.preadv(self._out, [view], self.place):
                self.place += taken
                return taken
            if ended:
                return 0
            os.read(self._bell, 4096)

    @property
    def life(self) -> str:
        """In which of its lives the capsule said that which ends at `place`; empty in its first."""
        return life_at(self.place, self._lives)

    def wake(self) -> None:
        """Have `recv_into` look again, from any thread."""
        with self._closing:
            if not self._closed:
                _wake(self._own_ring)

    def tell(self, kind: Kind, parts: Sequence[Buffer]) -> None:
        """Tell the capsule one thing; one at a time.

        Raises:
            OSError: the folder is gone, or the disk is full.
        """
        if self._closed:
            return
        name = f"{self._next:012}"
        self._next += 1
        hidden = self._in / f".{name}"
        # Anew: the task can write there too, and must not lead this elsewhere.
        hidden.unlink(missing_ok=True)
        with hidden.open("xb", buffering=0) as file:
            write_frame(_Written(file), kind, parts)
        hidden.chmod(0o644)
        hidden.rename(self._in / name)
        _wake(self._ring)

    def passed_on(self) -> None:
        """All up to `place` has been passed on; a frame ends there."""
        now = time.monotonic()
        if now - self._noted >= LAG_SECONDS:
            os.pwrite(self._heard, _PLACE.pack(self._passed), 0)
            self._passed, self._noted = self.place, now

    def close(self) -> None:
        """Let go of the files."""
        with self._closing:
            self._closed = True
            self._opened.close()


class _Written:
    """A file that `write_frame` takes for a socket."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def sendall(self, data: Buffer) -> None:
        view = memoryview(data).cast("B")
        while view:
            view = view[self._file.write(view) :]


def _waiting(folder: Path) -> list[str]:
    return [name for name in os.listdir(folder) if not name.startswith(".")]  # noqa: PTH208 - names alone


def _wake(bell: int) -> None:
    # A full pipe has rung already.
    with contextlib.suppress(BlockingIOError):
        os.write(bell, b"!")
