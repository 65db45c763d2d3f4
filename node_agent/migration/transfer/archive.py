"""What travels with a capsule: the images of its processes, sent while CRIU still writes them, and its folder.

What comes is not believed: no name leads out of the folder that was made for it, and links are made last, when there
is nothing more to be written through them.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
import stat
import struct
import threading
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

from computemesh.node_agent.executors.process.channel import INBOX_DIR, OFFSET_FILE, OUTBOX_FILE
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.node_agent.platforms.linux.namespaces import punch_hole

MANIFEST = "manifest.json"
"""In the folder of a capsule's images: what it needs on the machine that it goes to."""
PIECE = 4 << 20
LOOK_SECONDS = 0.003
"""Between two looks at images that grow."""
PAGES = re.compile(r"pages-\d+\.img")
"""The images that hold memory: nearly all of it, and only ever written at their end."""
IMAGE = re.compile(r"[\w.-]+\.img")
BLOCK = max(4096, mmap.ALLOCATIONGRANULARITY)
_FILE = struct.Struct("!QQ")
_AT_ONCE = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0) if hasattr(mmap, "MAP_SHARED") else 0

ROOM, EMPTY = "pages-1.img", bytes(4 << 20)
"""The first image of memory that CRIU writes, and what is written into it before: so much at once that it lies in large
pages. CRIU gets such, and not those that a smaller piece has just given back."""

SLOW = 60e6
"""Bytes per second: a core compresses about as many."""
WORTH, RESTS = 0.8, 16

IMAGE_PIECE, PACKED_PIECE, FOLDER, FILE, FILE_PIECE, LINK, FIFO, END = (bytes([letter]) for letter in b"IZDFWLPE")
MEMORY = b"M"
"""Kind of the records of memory that follows (`following`)."""


class Packing:
    """Compresses memory for a slow way, as long as that makes it less."""

    def __init__(self) -> None:
        self._rest = 0
        """Pieces that go as they are, since the last one had not become less."""

    def packed(self, piece: memoryview, speed: float) -> tuple[bytes, bytes | memoryview]:
        """Return kind and data of the record for `piece`, over a connection of so many bytes per second."""
        self._rest -= 1
        if speed < SLOW and self._rest < 0:
            less = zlib.compress(piece, 1)
            if len(less) < WORTH * len(piece):
                return PACKED_PIECE, less
            self._rest = RESTS
        return IMAGE_PIECE, piece


def send_images(wire: Wire, images: int, written: threading.Event | None = None) -> None:
    """Send what is in the folder `images` until all is `written` (None: it is); the memory that it takes is given back
    on the way.

    Raises:
        MigrationError: the other end is gone.
    """
    sent: dict[str, int] = {}
    packing = Packing()
    while True:
        last = written is None or written.is_set()
        for name in sorted(os.listdir(images)):
            # The others are small, and may be written anew until the end.
            if PAGES.fullmatch(name) or (last and IMAGE.fullmatch(name)):
                sent[name] = _send_rest(wire, images, name, sent.get(name, 0), last, packing)
        if last:
            return
        time.sleep(LOOK_SECONDS)


def _send_rest(wire: Wire, images: int, name: str, start: int, last: bool, packing: Packing) -> int:
    """Send an image from `start` on, straight from its own pages; return how far it was sent."""
    image = os.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=images)
    try:
        size = os.fstat(image).st_size
        end = size if last else size // BLOCK * BLOCK
        while start < end:
            length = min(PIECE, end - start)
            # Never closed by hand: after an error somebody may still hold a part of it.
            pages = mmap.mmap(image, length, _AT_ONCE, mmap.PROT_READ, offset=start)
            kind, data = packing.packed(memoryview(pages), wire.speed)
            wire.send(kind, name.encode(), start, data)
            with contextlib.suppress(OSError):  # not every file system can
                punch_hole(image, start, length)
            start += length
    finally:
        os.close(image)
    return start


def make_room(images: int, size: int) -> None:
    """Have the system find so many bytes of memory for a folder of images before CRIU needs them.

    It may have to take them from a file's copy, or from the host of a virtual machine: half a second for 400 MB, for
    which a task would stand still otherwise. Such a host takes free memory back at any moment, so they are held until
    CRIU empties its first image of memory, to fill it.

    Raises:
        OSError: there is less.
    """
    room = os.open(ROOM, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=images)
    try:
        for _ in range(-(-size // len(EMPTY))):
            os.write(room, EMPTY)
    finally:
        os.close(room)


def send_folder(wire: Wire, folder: Path) -> None:
    """Send the folder of a capsule that stands still, as `send_files` does, and then the end of all."""
    send_files(wire, folder)
    wire.send(END)


def send_files(wire: Wire, folder: Path) -> None:
    """Send the folder of a capsule that stands still.

    Of what the capsule said only that goes along which its worker may not have passed on.

    Raises:
        MigrationError: the other end is gone, or a file cannot be read.
    """
    try:
        # The task may have made anything of it.
        with open(os.open(folder / OFFSET_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:  # noqa: PTH123
            heard = int.from_bytes(file.read(8), "big")
        for place, folders, files, within in os.fwalk(folder):
            below = Path(place).relative_to(folder)
            for name in (*folders, *files):
                about = os.stat(name, dir_fd=within, follow_symlinks=False)
                path = os.fsencode(below / name)
                if stat.S_ISDIR(about.st_mode):
                    wire.send(FOLDER, path, stat.S_IMODE(about.st_mode))
                elif stat.S_ISLNK(about.st_mode):
                    wire.send(LINK, path, data=os.fsencode(os.readlink(name, dir_fd=within)))
                elif stat.S_ISFIFO(about.st_mode):
                    wire.send(FIFO, path, stat.S_IMODE(about.st_mode))
                elif stat.S_ISREG(about.st_mode):
                    start = heard // BLOCK * BLOCK if path == OUTBOX_FILE.encode() else 0
                    _send_file(wire, path, about, os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=within), start)
    except OSError as error:
        raise MigrationError(f"its files cannot be read: {error}") from None


def _send_file(wire: Wire, path: bytes, about: os.stat_result, file: int, start: int) -> None:
    try:
        wire.send(FILE, path, stat.S_IMODE(about.st_mode), _FILE.pack(about.st_size, about.st_mtime_ns))
        for begin, end in _parts(file, start):
            for at in range(begin, end, PIECE):
                wire.send(FILE_PIECE, b"", at, os.pread(file, min(PIECE, end - at), at))
    finally:
        os.close(file)


def _parts(file: int, start: int) -> Iterator[tuple[int, int]]:
    """Yield from where to where there is data in a file, from `start` on; the rest are holes."""
    while True:
        try:
            begin = os.lseek(file, start, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        start = os.lseek(file, begin, os.SEEK_HOLE)
        yield begin, start


def receive(wire: Wire, images: int, folder: Path, most: int) -> None:
    """Write images and folder of a capsule that comes, until the end of all; its files may take `most` bytes.

    Raises:
        MigrationError: the other end is gone, what it sends is no capsule, or there is no room for it.
    """
    links: list[tuple[Path, bytes]] = []
    opened: dict[str, int] = {}
    file, changed, room = -1, 0, most
    piece = memoryview(bytearray(PIECE))
    try:
        while (record := wire.next())[0] != END:
            kind, name, number, size = record
            if kind not in (IMAGE_PIECE, PACKED_PIECE):
                room -= size
            if room < 0 or size > PIECE:
                raise MigrationError(f"its files are more than the {most >> 20} MB that it said")
            data = piece[:size]
            wire.read_into(data)
            if kind == PACKED_PIECE:
                _write(_image(images, name, opened), _unpacked(data), number)
                continue
            if kind in (IMAGE_PIECE, FILE_PIECE):
                _write(_image(images, name, opened) if kind == IMAGE_PIECE else file, data, number)
                continue
            _close(file, changed)
            file, path = -1, folder / _inside(name)
            if kind == FOLDER:
                path.mkdir()
                path.chmod(number & 0o777)
            elif kind == LINK:
                if path.parent == folder:
                    raise MigrationError("a link cannot stand for a part of a capsule's folder")
                links.append((path, bytes(data)))
            elif kind == FIFO:
                os.mkfifo(path)
                path.chmod(number & 0o777)
            elif kind == FILE:
                file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                length, changed = _FILE.unpack(data)
                os.fchmod(file, number & 0o777)
                os.ftruncate(file, length)
            else:
                raise MigrationError(f"{wire.peer.name} sends what is no part of a capsule")
        # The deepest first: none is made through another.
        for path, target in sorted(links, key=lambda link: -len(link[0].parts)):
            path.symlink_to(os.fsdecode(target))
        if not all((folder / name).exists() for name in (INBOX_DIR, OUTBOX_FILE, OFFSET_FILE)):
            raise MigrationError(f"{wire.peer.name} sent no capsule's folder")
    except OSError as error:
        raise MigrationError(f"it cannot be written here: {error}") from None
    finally:
        _close(file, changed)
        for image in opened.values():
            os.close(image)


def _unpacked(data: memoryview) -> memoryview:
    """Return what was packed; never more than one piece, whatever it claims to be."""
    unpacking = zlib.decompressobj()
    try:
        found = unpacking.decompress(data, PIECE + 1)
    except zlib.error as error:
        raise MigrationError(f"it arrives damaged: {error}") from None
    if not unpacking.eof or len(found) > PIECE:
        raise MigrationError("it sends more in a piece than there can be")
    return memoryview(found)


def _close(file: int, changed: int) -> None:
    if file >= 0:
        os.utime(file, ns=(changed, changed))
        os.close(file)


def _image(images: int, name: bytes, opened: dict[str, int]) -> int:
    word = name.decode("ascii", "replace")
    if not IMAGE.fullmatch(word):
        raise MigrationError(f"{word!r} is no image")
    if word not in opened:
        opened[word] = os.open(word, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=images)
    return opened[word]


def _inside(name: bytes) -> Path:
    path = Path(os.fsdecode(name))
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise MigrationError(f"{path} is no place in a capsule's folder")
    return path


def _write(file: int, view: memoryview, start: int) -> None:
    while view:
        written = os.pwrite(file, view, start)
        view, start = view[written:], start + written
