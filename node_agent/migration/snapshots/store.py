"""Images of running tasks on a disk: all that a move would have sent, kept for the day on which its source is gone.

The images of one capsule that one agent has taken lie on a shelf, here and on another machine alike. They share a file
of blocks, so that a later one needs room only for what has changed since. Of each record of the move (`baggage`) an
image says which blocks have its data, and their hashes: one that is not what it was is not used.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path

import msgspec

from computemesh.node_agent.executors.process.channel import OUTBOX_FILE, generation_filename
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer.archive import (
    CHUNK_SIZE,
    END,
    FILE,
    IMAGE_CHUNK,
    MANIFEST,
    AdaptiveCompressor,
)
from computemesh.node_agent.migration.transfer.hmac import RecordHmac
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms.linux.namespaces import punch_hole

BLOCK_SIZE = 4096
"""Bytes. What changes of a process's memory changes by pages."""
HASH_SIZE = 16
"""Bytes of a block's hash."""
BLOCKS_FILE, INDEX_FILE = "blocks", "index"
ID_PATTERN = re.compile(r"[0-9a-f]{16}")

Extents = Sequence[tuple[int, int]]
"""Blocks: the number of the first, and how many follow each other; several of them in order."""


class IndexEntry(msgspec.Struct, frozen=True, array_like=True):
    """One record of a move, with its data or where these are."""

    kind: bytes
    name: bytes
    number: int
    size: int
    data: bytes = b""
    """Of a short one, which has no blocks."""
    extents: list[tuple[int, int]] = []
    hashes: bytes = b""
    """One after the other, of each block."""


def validate_id(transfer_id: str) -> str:
    """Let no other name than an image's pass: paths are made of it.

    Raises:
        MigrationError: it is none.
    """
    if not ID_PATTERN.fullmatch(transfer_id):
        raise MigrationError(f"{transfer_id!r} is no image's name")
    return transfer_id


def write_at(file: int, data: bytes | bytearray, start: int) -> None:
    """Write all of `data` at a place in a file."""
    view = memoryview(data)
    while view:
        written = os.pwrite(file, view, start)
        view, start = view[written:], start + written


def merge_extents(extents: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the same blocks in order, each once."""
    result: list[tuple[int, int]] = []
    for first, count in sorted(extents):
        end = first + count
        if result and first <= sum(result[-1]):
            start = result[-1][0]
            result[-1] = start, max(end, sum(result[-1])) - start
        else:
            result.append((first, count))
    return result


def subtract_extents(extents: Extents, others: Extents) -> list[tuple[int, int]]:
    """Return the blocks of `runs` that are not among `others`; both are in order."""
    result: list[tuple[int, int]] = []
    cursor = 0
    for first, count in extents:
        start, end = first, first + count
        while cursor < len(others) and sum(others[cursor]) <= start:
            cursor += 1
        for index in range(cursor, len(others)):
            other, length = others[index]
            if other >= end:
                break
            if other > start:
                result.append((start, other - start))
            start = max(start, other + length)
        if start < end:
            result.append((start, end - start))
    return result


@dataclass(frozen=True, slots=True)
class SnapshotStore:
    """The folder of some images of one capsule; all functions block."""

    directory: Path

    def create_hasher(self) -> Callable[[bytes | memoryview], bytes]:
        """Return what tells by what a block is known on this shelf.

        GMAC, which takes less than half of SHA-256's time. Blocks with the same one can be made only by who knows its
        key. That is made of the shelf's name, which is drawn by lot: no data that a task reads were made for it. Who
        can read the shelf could write there, too; against them images have a seal.
        """
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # not before there are images

        return partial(AESGCM(sha256(self.directory.name.encode()).digest()).encrypt, bytes(12), b"")

    def list_snapshots(self) -> list[str]:
        """Return the names of those that are whole, newest first."""
        with suppress(OSError):
            paths = [path for path in self.directory.iterdir() if ID_PATTERN.fullmatch(path.name)]
            return [path.name for path in sorted(paths, key=lambda path: path.stat().st_mtime_ns, reverse=True)]
        return []

    def read_index(self, snapshot_id: str) -> list[IndexEntry]:
        """Return what an image consists of.

        Raises:
            MigrationError: it is not here, or not what it was.
        """
        try:
            contents = (self.directory / validate_id(snapshot_id) / INDEX_FILE).read_bytes()
            digest, payload = contents[:32], contents[32:]
            if sha256(payload).digest() == digest:
                return msgspec.msgpack.decode(payload, type=list[IndexEntry])
        except (OSError, msgspec.DecodeError) as error:
            raise MigrationError(f"the image {snapshot_id} cannot be read: {error}") from None
        raise MigrationError(f"the image {snapshot_id} is damaged")

    def get_extents(self, snapshot_ids: Iterable[str]) -> list[tuple[int, int]]:
        """Return the blocks that any of these images needs; a damaged one needs none."""
        result: list[tuple[int, int]] = []
        for snapshot_id in snapshot_ids:
            with suppress(MigrationError):
                result += [extent for record in self.read_index(snapshot_id) for extent in record.extents]
        return merge_extents(result)

    def read_data(self, blocks_fd: int, record: IndexEntry) -> bytes:
        """Return a record's data, read from the opened file of blocks.

        Raises:
            MigrationError: they are not what they were.
        """
        if not record.extents:
            return record.data
        if max(record.size, sum(count for _, count in record.extents) * BLOCK_SIZE) > CHUNK_SIZE:
            raise MigrationError("an image of it claims more in a piece than there can be")
        data = b"".join(os.pread(blocks_fd, count * BLOCK_SIZE, first * BLOCK_SIZE) for first, count in record.extents)
        data, hash_block = data[: record.size], self.create_hasher()
        hashes = b"".join(hash_block(data[start : start + BLOCK_SIZE]) for start in range(0, record.size, BLOCK_SIZE))
        if len(data) < record.size or hashes != record.hashes:
            raise MigrationError("an image of it is damaged")
        return data

    def open_blocks(self, flags: int = os.O_RDONLY) -> int:
        """Open the file of blocks.

        Raises:
            OSError: it cannot be.
        """
        return os.open(self.directory / BLOCKS_FILE, flags | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)

    def verify(self, snapshot_id: str) -> None:
        """Read an image through.

        Raises:
            MigrationError: it is not here whole.
        """
        try:
            blocks_fd = self.open_blocks()
        except OSError as error:
            raise MigrationError(f"the image {snapshot_id} cannot be read: {error}") from None
        try:
            for record in self.read_index(snapshot_id):
                self.read_data(blocks_fd, record)
        finally:
            os.close(blocks_fd)

    def commit(self, snapshot_id: str, index: bytes, manifest: bytes) -> None:
        """Put an image on the shelf whose blocks are there. From now on it counts as whole.

        Raises:
            OSError: there is no room.
        """
        staging = self.directory / f".{validate_id(snapshot_id)}"
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(mode=0o700)
        (staging / INDEX_FILE).write_bytes(index)
        (staging / MANIFEST).write_bytes(manifest)
        staging.rename(self.directory / snapshot_id)

    def prune(self, snapshot_ids: Collection[str]) -> None:
        """Remove all other images, and give back the room that they alone needed; with the last one all goes."""
        existing = self.list_snapshots()
        retained = [snapshot_id for snapshot_id in existing if snapshot_id in snapshot_ids]
        if not retained:
            shutil.rmtree(self.directory, ignore_errors=True)
        elif expired := [snapshot_id for snapshot_id in existing if snapshot_id not in snapshot_ids]:
            unused = subtract_extents(self.get_extents(expired), self.get_extents(retained))
            for snapshot_id in expired:
                shutil.rmtree(self.directory / snapshot_id, ignore_errors=True)
            with suppress(OSError):  # not every file system can
                self._free_blocks(unused)

    def _free_blocks(self, extents: Extents) -> None:
        blocks_fd = self.open_blocks(os.O_RDWR)
        try:
            for first, count in extents:
                punch_hole(blocks_fd, first * BLOCK_SIZE, count * BLOCK_SIZE)
        finally:
            os.close(blocks_fd)

    def _count_blocks(self) -> int:
        """Return the number of the first block that no image has ever used."""
        return max((sum(extent) for extent in self.get_extents(self.list_snapshots())), default=0)

    def trim(self) -> None:
        """Give back what an image has left that did not come to its end."""
        with suppress(OSError):
            if self.list_snapshots():
                os.truncate(self.directory / BLOCKS_FILE, self._count_blocks() * BLOCK_SIZE)
            else:
                shutil.rmtree(self.directory)


def encode_index(records: Sequence[IndexEntry]) -> bytes:
    """Return an image's index, as `Shelf.records` reads it."""
    payload = msgspec.msgpack.encode(records)
    return sha256(payload).digest() + payload


StreamRecord = tuple[bytes, bytes, int, bytes | memoryview]
"""A record: kind, name, number and data."""
EMPTY_FILE_METADATA = bytes(16)
"""What `baggage` says of a file without contents: its size and when it changed."""


def replay(records: Iterable[StreamRecord], target: RecordStream, transfer_id: str, stored_hmac: RecordHmac) -> None:
    """Send an image's records as the move `transfer_id`; their end only if they carry the image's `own` seal.

    Raises:
        MigrationError: they do not, or the target is gone.
    """
    compressor, signature = AdaptiveCompressor(), b""
    for kind, name, number, data in records:
        if kind == END:
            signature = bytes(data)
            break
        stored_hmac.update(kind, name, number, data)
        if (kind, name) == (FILE, OUTBOX_FILE.encode()):
            # Another copy may have said something else after that.
            output_size = int.from_bytes(data[:8], "big")
            target.send(FILE, generation_filename(output_size, transfer_id).encode(), 0o644, EMPTY_FILE_METADATA)
        if kind == IMAGE_CHUNK:
            kind, data = compressor.encode(memoryview(data), target.speed)
        target.send(kind, name, number, data)
    if not stored_hmac.verify(signature):
        raise MigrationError("its image is not what a machine with this one's key has saved, or was changed since")
    target.send(END)


def iter_records(stream: RecordStream) -> Iterator[StreamRecord]:
    """Yield the records that come, up to their end; each one's data only until the next.

    Raises:
        MigrationError: the other end is gone, or sends more in one than there can be.
    """
    buffer, kind = memoryview(bytearray(CHUNK_SIZE)), b""
    while kind != END:
        record = stream.receive(buffer)
        kind = record[0]
        yield record
