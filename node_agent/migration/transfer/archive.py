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
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms.linux.namespaces import punch_hole

MANIFEST = "manifest.json"
"""In the folder of a capsule's images: what it needs on the machine that it goes to."""
CHUNK_SIZE = 4 << 20
POLL_INTERVAL = 0.003
"""Between two looks at images that grow."""
PAGES_PATTERN = re.compile(r"pages-\d+\.img")
"""The images that hold memory: nearly all of it, and only ever written at their end."""
IMAGE_PATTERN = re.compile(r"[\w.-]+\.img")
ALIGNMENT = max(4096, mmap.ALLOCATIONGRANULARITY)
_FILE_METADATA = struct.Struct("!QQ")
_MMAP_FLAGS = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0) if hasattr(mmap, "MAP_SHARED") else 0

FIRST_PAGES_IMAGE, ZEROS = "pages-1.img", bytes(4 << 20)
"""The first image of memory that CRIU writes, and what is written into it before: so much at once that it lies in large
pages. CRIU gets such, and not those that a smaller piece has just given back."""

COMPRESSION_SPEED = 60e6
"""Bytes per second: a core compresses about as many."""
MAX_COMPRESSED_RATIO, COMPRESSION_BACKOFF = 0.8, 16

IMAGE_CHUNK, COMPRESSED_CHUNK, DIRECTORY, FILE, FILE_CHUNK, LINK, FIFO, END = (
    bytes([letter]) for letter in b"IZDFWLPE"
)
MEMORY = b"M"
"""Kind of the records of memory that follows (`following`)."""


class AdaptiveCompressor:
    """Compresses memory for a slow way, as long as that makes it less."""

    def __init__(self) -> None:
        self._backoff = 0
        """Pieces that go as they are, since the last one had not become less."""

    def encode(self, chunk: memoryview, speed: float) -> tuple[bytes, bytes | memoryview]:
        """Return kind and data of the record for `piece`, over a connection of so many bytes per second."""
        self._backoff -= 1
        if speed < COMPRESSION_SPEED and self._backoff < 0:
            compressed = zlib.compress(chunk, 1)
            if len(compressed) < MAX_COMPRESSED_RATIO * len(chunk):
                return COMPRESSED_CHUNK, compressed
            self._backoff = COMPRESSION_BACKOFF
        return IMAGE_CHUNK, chunk


def send_images(stream: RecordStream, images_fd: int, written: threading.Event | None = None) -> None:
    """Send what is in the folder `images` until all is `written` (None: it is); the memory that it takes is given back
    on the way.

    Raises:
        MigrationError: the other end is gone.
    """
    sent: dict[str, int] = {}
    compressor = AdaptiveCompressor()
    while True:
        last = written is None or written.is_set()
        for name in sorted(os.listdir(images_fd)):
            # The others are small, and may be written anew until the end.
            if PAGES_PATTERN.fullmatch(name) or (last and IMAGE_PATTERN.fullmatch(name)):
                sent[name] = _send_image(stream, images_fd, name, sent.get(name, 0), last, compressor)
        if last:
            return
        time.sleep(POLL_INTERVAL)


def _send_image(
    stream: RecordStream, images_fd: int, name: str, start: int, last: bool, compressor: AdaptiveCompressor
) -> int:
    """Send an image from `start` on, straight from its own pages; return how far it was sent."""
    image = os.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=images_fd)
    try:
        size = os.fstat(image).st_size
        end = size if last else size // ALIGNMENT * ALIGNMENT
        while start < end:
            length = min(CHUNK_SIZE, end - start)
            # Never closed by hand: after an error somebody may still hold a part of it.
            pages = mmap.mmap(image, length, _MMAP_FLAGS, mmap.PROT_READ, offset=start)
            kind, data = compressor.encode(memoryview(pages), stream.speed)
            stream.send(kind, name.encode(), start, data)
            with contextlib.suppress(OSError):  # not every file system can
                punch_hole(image, start, length)
            start += length
    finally:
        os.close(image)
    return start


def reserve_memory(images_fd: int, size: int) -> None:
    """Have the system find so many bytes of memory for a folder of images before CRIU needs them.

    It may have to take them from a file's copy, or from the host of a virtual machine: half a second for 400 MB, for
    which a task would stand still otherwise. Such a host takes free memory back at any moment, so they are held until
    CRIU empties its first image of memory, to fill it.

    Raises:
        OSError: there is less.
    """
    fd = os.open(FIRST_PAGES_IMAGE, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=images_fd)
    try:
        for _ in range(-(-size // len(ZEROS))):
            os.write(fd, ZEROS)
    finally:
        os.close(fd)


def send_directory(stream: RecordStream, directory: Path) -> None:
    """Send the folder of a capsule that stands still, as `send_files` does, and then the end of all."""
    send_files(stream, directory)
    stream.send(END)


def send_files(stream: RecordStream, directory: Path) -> None:
    """Send the folder of a capsule that stands still.

    Of what the capsule said only that goes along which its worker may not have passed on.

    Raises:
        MigrationError: the other end is gone, or a file cannot be read.
    """
    try:
        # The task may have made anything of it.
        with open(os.open(directory / OFFSET_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:  # noqa: PTH123
            acknowledged = int.from_bytes(file.read(8), "big")
        for parent, subdirectories, files, dir_fd in os.fwalk(directory):
            relative = Path(parent).relative_to(directory)
            for name in (*subdirectories, *files):
                status = os.stat(name, dir_fd=dir_fd, follow_symlinks=False)
                path = os.fsencode(relative / name)
                if stat.S_ISDIR(status.st_mode):
                    stream.send(DIRECTORY, path, stat.S_IMODE(status.st_mode))
                elif stat.S_ISLNK(status.st_mode):
                    stream.send(LINK, path, data=os.fsencode(os.readlink(name, dir_fd=dir_fd)))
                elif stat.S_ISFIFO(status.st_mode):
                    stream.send(FIFO, path, stat.S_IMODE(status.st_mode))
                elif stat.S_ISREG(status.st_mode):
                    start = acknowledged // ALIGNMENT * ALIGNMENT if path == OUTBOX_FILE.encode() else 0
                    _send_file(stream, path, status, os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=dir_fd), start)
    except OSError as error:
        raise MigrationError(f"its files cannot be read: {error}") from None


def _send_file(stream: RecordStream, path: bytes, status: os.stat_result, file: int, start: int) -> None:
    try:
        stream.send(FILE, path, stat.S_IMODE(status.st_mode), _FILE_METADATA.pack(status.st_size, status.st_mtime_ns))
        for begin, end in _iter_data_ranges(file, start):
            for offset in range(begin, end, CHUNK_SIZE):
                stream.send(FILE_CHUNK, b"", offset, os.pread(file, min(CHUNK_SIZE, end - offset), offset))
    finally:
        os.close(file)


def _iter_data_ranges(file: int, start: int) -> Iterator[tuple[int, int]]:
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


def receive(stream: RecordStream, images_fd: int, directory: Path, max_size: int) -> None:
    """Write images and folder of a capsule that comes, until the end of all; its files may take `most` bytes.

    Raises:
        MigrationError: the other end is gone, what it sends is no capsule, or there is no room for it.
    """
    links: list[tuple[Path, bytes]] = []
    image_fds: dict[str, int] = {}
    file, mtime, remaining = -1, 0, max_size
    buffer = memoryview(bytearray(CHUNK_SIZE))
    try:
        while (record := stream.read_header())[0] != END:
            kind, name, number, size = record
            if kind not in (IMAGE_CHUNK, COMPRESSED_CHUNK):
                remaining -= size
            if remaining < 0 or size > CHUNK_SIZE:
                raise MigrationError(f"its files are more than the {max_size >> 20} MB that it said")
            data = buffer[:size]
            stream.read_into(data)
            if kind == COMPRESSED_CHUNK:
                write_at(_open_image(images_fd, name, image_fds), _decompress(data), number)
                continue
            if kind in (IMAGE_CHUNK, FILE_CHUNK):
                write_at(_open_image(images_fd, name, image_fds) if kind == IMAGE_CHUNK else file, data, number)
                continue
            _close(file, mtime)
            file, path = -1, directory / _validate_path(name)
            if kind == DIRECTORY:
                path.mkdir()
                path.chmod(number & 0o777)
            elif kind == LINK:
                if path.parent == directory:
                    raise MigrationError("a link cannot stand for a part of a capsule's folder")
                links.append((path, bytes(data)))
            elif kind == FIFO:
                os.mkfifo(path)
                path.chmod(number & 0o777)
            elif kind == FILE:
                file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                length, mtime = _FILE_METADATA.unpack(data)
                os.fchmod(file, number & 0o777)
                os.ftruncate(file, length)
            else:
                raise MigrationError(f"{stream.peer.name} sends what is no part of a capsule")
        # The deepest first: none is made through another.
        for path, target in sorted(links, key=lambda link: -len(link[0].parts)):
            path.symlink_to(os.fsdecode(target))
        if not all((directory / name).exists() for name in (INBOX_DIR, OUTBOX_FILE, OFFSET_FILE)):
            raise MigrationError(f"{stream.peer.name} sent no capsule's folder")
    except OSError as error:
        raise MigrationError(f"it cannot be written here: {error}") from None
    finally:
        _close(file, mtime)
        for image in image_fds.values():
            os.close(image)


def _decompress(data: memoryview) -> memoryview:
    """Return what was packed; never more than one piece, whatever it claims to be."""
    decompressor = zlib.decompressobj()
    try:
        chunk = decompressor.decompress(data, CHUNK_SIZE + 1)
    except zlib.error as error:
        raise MigrationError(f"it arrives damaged: {error}") from None
    if not decompressor.eof or len(chunk) > CHUNK_SIZE:
        raise MigrationError("it sends more in a piece than there can be")
    return memoryview(chunk)


def _close(file: int, mtime: int) -> None:
    if file >= 0:
        os.utime(file, ns=(mtime, mtime))
        os.close(file)


def _open_image(images_fd: int, name: bytes, image_fds: dict[str, int]) -> int:
    filename = name.decode("ascii", "replace")
    if not IMAGE_PATTERN.fullmatch(filename):
        raise MigrationError(f"{filename!r} is no image")
    if filename not in image_fds:
        image_fds[filename] = os.open(filename, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=images_fd)
    return image_fds[filename]


def _validate_path(name: bytes) -> Path:
    path = Path(os.fsdecode(name))
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise MigrationError(f"{path} is no place in a capsule's folder")
    return path


def write_at(file: int, view: memoryview, start: int) -> None:
    while view:
        written = os.pwrite(file, view, start)
        view, start = view[written:], start + written
