"""Serialize the CRIU images and the task directory of a process as a stream of records.

Received records are untrusted. Paths must stay inside the task directory, and symlinks are created last so that nothing
is written through them. Transfer failures raise `MigrationError`.

See `computemesh.node_agent.migration` for the terms *image*, *task directory* and *post-copy*.
`stream` defines *records*. `OUTBOX_FILE` logs the messages from the process to the worker.
`OFFSET_FILE` holds the position in that log up to which the worker has acknowledged them.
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

MANIFEST = "manifest.json"  # Lists the requirements for restoring the process.
CHUNK_SIZE = 4 << 20  # A chunk is the part of a file that one record carries.
POLL_INTERVAL = 0.003
"""Seconds between checks for new image data during a dump."""
PAGES_PATTERN = re.compile(r"pages-\d+\.img")
"""The images that hold memory. CRIU only appends to them, so they can be sent during the dump."""
IMAGE_PATTERN = re.compile(r"[\w.-]+\.img")
ALIGNMENT = max(4096, mmap.ALLOCATIONGRANULARITY)  # Offsets for mmap must be a multiple of this.
FILE_METADATA = struct.Struct("!QQ")  # Size, and modification time in nanoseconds.
_MMAP_FLAGS = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0) if hasattr(mmap, "MAP_SHARED") else 0

FIRST_PAGES_IMAGE = "pages-1.img"
ZEROS = bytes(4 << 20)
"""Large enough that writing it allocates huge pages, which CRIU then reuses."""
COMPRESSION_SPEED = 60e6
"""Approximate bytes per second that one core compresses."""
MAX_COMPRESSED_RATIO = 0.8
COMPRESSION_BACKOFF = 16
"""Number of chunks to send uncompressed after one has compressed poorly."""

# Record kinds. A record's number is the file offset for chunks, and the mode for directory entries.
IMAGE_CHUNK, COMPRESSED_CHUNK, FILE_CHUNK = b"I", b"Z", b"W"
DIRECTORY, FILE, LINK, FIFO = b"D", b"F", b"L", b"P"
MEMORY = b"M"  # Post-copy traffic.
END = b"E"

StreamRecord = tuple[bytes, bytes, int, bytes | memoryview]
"""Kind, name, number and data."""


class AdaptiveCompressor:
    """Compresses image chunks if the connection is slow and the data compresses well."""

    def __init__(self) -> None:
        self._backoff = 0

    def encode(self, chunk: memoryview, speed: float) -> tuple[bytes, bytes | memoryview]:
        """Return the record kind and data for `chunk`, given the connection's `speed` in bytes per second."""
        self._backoff -= 1
        if speed < COMPRESSION_SPEED and self._backoff < 0:
            compressed = zlib.compress(chunk, 1)
            if len(compressed) < MAX_COMPRESSED_RATIO * len(chunk):
                return COMPRESSED_CHUNK, compressed
            self._backoff = COMPRESSION_BACKOFF
        return IMAGE_CHUNK, chunk


def send_images(stream: RecordStream, images_fd: int, written: threading.Event | None = None) -> None:
    """Send the images in a directory, freeing their memory as they are sent.

    If `written` is given, keep polling for new data until it is set.
    """
    sent: dict[str, int] = {}
    compressor = AdaptiveCompressor()
    while True:
        last = written is None or written.is_set()
        for name in sorted(os.listdir(images_fd)):
            # CRIU may rewrite the other images until the dump ends.
            if PAGES_PATTERN.fullmatch(name) or (last and IMAGE_PATTERN.fullmatch(name)):
                sent[name] = _send_image(stream, images_fd, name, sent.get(name, 0), last, compressor)
        if last:
            return
        time.sleep(POLL_INTERVAL)


def _send_image(
    stream: RecordStream, images_fd: int, name: str, start: int, last: bool, compressor: AdaptiveCompressor
) -> int:
    """Send an image from offset `start` and return the offset reached."""
    image = os.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=images_fd)
    try:
        size = os.fstat(image).st_size
        end = size if last else size // ALIGNMENT * ALIGNMENT
        while start < end:
            length = min(CHUNK_SIZE, end - start)
            # Not closed explicitly, because a traceback may still hold a view of it.
            pages = mmap.mmap(image, length, _MMAP_FLAGS, mmap.PROT_READ, offset=start)
            kind, data = compressor.encode(memoryview(pages), stream.speed)
            stream.send(kind, name.encode(), start, data)
            with contextlib.suppress(OSError):  # Not every file system can punch holes.
                punch_hole(image, start, length)
            start += length
    finally:
        os.close(image)
    return start


def reserve_memory(images_fd: int, size: int) -> None:
    """Allocate `size` bytes in the image directory before the task is suspended.

    Reclaiming memory from the page cache or a hypervisor takes about 0.5 s per 400 MB, which would add to the downtime.
    A hypervisor can take free memory back at any time, so the reservation is a file that CRIU overwrites.
    """
    fd = os.open(FIRST_PAGES_IMAGE, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=images_fd)
    try:
        for _ in range(0, size, len(ZEROS)):
            os.write(fd, ZEROS)
    finally:
        os.close(fd)


def send_directory(stream: RecordStream, directory: Path) -> None:
    """Send the task directory and end the archive."""
    send_files(stream, directory)
    stream.send(END)


def send_files(stream: RecordStream, directory: Path) -> None:
    """Send the task directory of a suspended process, without the output that the worker has acknowledged."""
    try:
        # Do not trust this to be a regular file.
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
        raise MigrationError(f"cannot read the task's files: {error}") from None


def _send_file(stream: RecordStream, path: bytes, status: os.stat_result, file: int, start: int) -> None:
    try:
        stream.send(FILE, path, stat.S_IMODE(status.st_mode), FILE_METADATA.pack(status.st_size, status.st_mtime_ns))
        for begin, end in _iter_data_ranges(file, start):
            for offset in range(begin, end, CHUNK_SIZE):
                stream.send(FILE_CHUNK, b"", offset, os.pread(file, min(CHUNK_SIZE, end - offset), offset))
    finally:
        os.close(file)


def _iter_data_ranges(file: int, start: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each data range in a sparse file."""
    while True:
        try:
            begin = os.lseek(file, start, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        start = os.lseek(file, begin, os.SEEK_HOLE)
        yield begin, start


def iter_records(stream: RecordStream) -> Iterator[StreamRecord]:
    """Yield records up to and including `END`. Each record's data is valid only until the next is read."""
    buffer, kind = memoryview(bytearray(CHUNK_SIZE)), b""
    while kind != END:
        record = stream.receive(buffer)
        kind = record[0]
        yield record


def receive(stream: RecordStream, images_fd: int, directory: Path, max_size: int) -> None:
    """Extract the images into `images_fd`, and up to `max_size` bytes of task files into `directory`."""
    links: list[tuple[Path, bytes]] = []
    open_images: dict[str, int] = {}
    file, mtime, remaining = -1, 0, max_size
    buffer = memoryview(bytearray(CHUNK_SIZE))
    try:
        while (record := stream.read_header())[0] != END:
            kind, name, number, size = record
            if kind not in (IMAGE_CHUNK, COMPRESSED_CHUNK):
                remaining -= size
            if remaining < 0 or size > CHUNK_SIZE:
                raise MigrationError(f"the task's files exceed the declared size of {max_size >> 20} MiB")
            data = buffer[:size]
            stream.read_into(data)
            if kind == COMPRESSED_CHUNK:
                write_at(_open_image(images_fd, name, open_images), _decompress(data), number)
                continue
            if kind in (IMAGE_CHUNK, FILE_CHUNK):
                write_at(_open_image(images_fd, name, open_images) if kind == IMAGE_CHUNK else file, data, number)
                continue
            _close(file, mtime)
            file, path = -1, directory / _validate_path(name)
            if kind == DIRECTORY:
                path.mkdir()
                path.chmod(number & 0o777)
            elif kind == LINK:
                if path.parent == directory:
                    raise MigrationError(f"{path.name!r} in the task directory must not be a symlink")
                links.append((path, bytes(data)))
            elif kind == FIFO:
                os.mkfifo(path)
                path.chmod(number & 0o777)
            elif kind == FILE:
                file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                length, mtime = FILE_METADATA.unpack(data)
                os.fchmod(file, number & 0o777)
                os.ftruncate(file, length)
            else:
                raise MigrationError(f"{stream.peer.name} sent an unexpected record of kind {kind!r}")
        # Deepest first, so that no symlink is created through another.
        for path, target in sorted(links, key=lambda link: -len(link[0].parts)):
            path.symlink_to(os.fsdecode(target))
        if not all((directory / name).exists() for name in (INBOX_DIR, OUTBOX_FILE, OFFSET_FILE)):
            raise MigrationError(f"{stream.peer.name} sent an incomplete task directory")
    except OSError as error:
        raise MigrationError(f"cannot write the received files: {error}") from None
    finally:
        _close(file, mtime)
        for image in open_images.values():
            os.close(image)


def _decompress(data: memoryview) -> memoryview:
    decompressor = zlib.decompressobj()
    try:
        chunk = decompressor.decompress(data, CHUNK_SIZE + 1)
    except zlib.error as error:
        raise MigrationError(f"cannot decompress an image chunk: {error}") from None
    if not decompressor.eof or len(chunk) > CHUNK_SIZE:
        raise MigrationError(f"a compressed chunk is truncated or exceeds {CHUNK_SIZE} bytes")
    return memoryview(chunk)


def _close(file: int, mtime: int) -> None:
    if file >= 0:
        os.utime(file, ns=(mtime, mtime))
        os.close(file)


def _open_image(images_fd: int, name: bytes, open_images: dict[str, int]) -> int:
    filename = name.decode("ascii", "replace")
    if not IMAGE_PATTERN.fullmatch(filename):
        raise MigrationError(f"invalid CRIU image name {filename!r}")
    if filename not in open_images:
        open_images[filename] = os.open(filename, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=images_fd)
    return open_images[filename]


def _validate_path(name: bytes) -> Path:
    path = Path(os.fsdecode(name))
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise MigrationError(f"{path} is not inside the task directory")
    return path


def write_at(file: int, data: bytes | bytearray | memoryview, start: int) -> None:
    """Write all of `data` at offset `start`."""
    view = memoryview(data)
    while view:
        written = os.pwrite(file, view, start)
        view, start = view[written:], start + written
