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
from computemesh.node_agent.migration.transfer.archive import END, FILE, IMAGE_PIECE, MANIFEST, PIECE, Packing
from computemesh.node_agent.migration.transfer.hmac import Seal
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.node_agent.platforms.linux.namespaces import punch_hole

BLOCK = 4096
"""Bytes. What changes of a process's memory changes by pages."""
HASH = 16
"""Bytes of a block's hash."""
BLOCKS, INDEX = "blocks", "index"
TICKET = re.compile(r"[0-9a-f]{16}")

Runs = Sequence[tuple[int, int]]
"""Blocks: the number of the first, and how many follow each other; several of them in order."""


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One record of a move, with its data or where these are."""

    kind: bytes
    name: bytes
    number: int
    size: int
    data: bytes = b""
    """Of a short one, which has no blocks."""
    runs: list[tuple[int, int]] = []
    hashes: bytes = b""
    """One after the other, of each block."""


def checked(transfer_id: str) -> str:
    """Let no other name than an image's pass: paths are made of it.

    Raises:
        MigrationError: it is none.
    """
    if not TICKET.fullmatch(transfer_id):
        raise MigrationError(f"{transfer_id!r} is no image's name")
    return transfer_id


def write(file: int, data: bytes | bytearray, start: int) -> None:
    """Write all of `data` at a place in a file."""
    view = memoryview(data)
    while view:
        written = os.pwrite(file, view, start)
        view, start = view[written:], start + written


def joined(runs: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the same blocks in order, each once."""
    found: list[tuple[int, int]] = []
    for first, count in sorted(runs):
        end = first + count
        if found and first <= sum(found[-1]):
            before = found[-1][0]
            found[-1] = before, max(end, sum(found[-1])) - before
        else:
            found.append((first, count))
    return found


def without(runs: Runs, others: Runs) -> list[tuple[int, int]]:
    """Return the blocks of `runs` that are not among `others`; both are in order."""
    found: list[tuple[int, int]] = []
    at = 0
    for first, count in runs:
        start, end = first, first + count
        while at < len(others) and sum(others[at]) <= start:
            at += 1
        for place in range(at, len(others)):
            other, length = others[place]
            if other >= end:
                break
            if other > start:
                found.append((start, other - start))
            start = max(start, other + length)
        if start < end:
            found.append((start, end - start))
    return found


@dataclass(frozen=True, slots=True)
class Shelf:
    """The folder of some images of one capsule; all functions block."""

    folder: Path

    def hashing(self) -> Callable[[bytes | memoryview], bytes]:
        """Return what tells by what a block is known on this shelf.

        GMAC, which takes less than half of SHA-256's time. Blocks with the same one can be made only by who knows its
        key. That is made of the shelf's name, which is drawn by lot: no data that a task reads were made for it. Who
        can read the shelf could write there, too; against them images have a seal.
        """
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # not before there are images

        return partial(AESGCM(sha256(self.folder.name.encode()).digest()).encrypt, bytes(12), b"")

    def images(self) -> list[str]:
        """Return the names of those that are whole, newest first."""
        with suppress(OSError):
            found = [each for each in self.folder.iterdir() if TICKET.fullmatch(each.name)]
            return [each.name for each in sorted(found, key=lambda each: each.stat().st_mtime_ns, reverse=True)]
        return []

    def records(self, image: str) -> list[Record]:
        """Return what an image consists of.

        Raises:
            MigrationError: it is not here, or not what it was.
        """
        try:
            said = (self.folder / checked(image) / INDEX).read_bytes()
            digest, packed = said[:32], said[32:]
            if sha256(packed).digest() == digest:
                return msgspec.msgpack.decode(packed, type=list[Record])
        except (OSError, msgspec.DecodeError) as error:
            raise MigrationError(f"the image {image} cannot be read: {error}") from None
        raise MigrationError(f"the image {image} is damaged")

    def runs_of(self, images: Iterable[str]) -> list[tuple[int, int]]:
        """Return the blocks that any of these images needs; a damaged one needs none."""
        found: list[tuple[int, int]] = []
        for image in images:
            with suppress(MigrationError):
                found += [run for record in self.records(image) for run in record.runs]
        return joined(found)

    def data_of(self, blocks: int, record: Record) -> bytes:
        """Return a record's data, read from the opened file of blocks.

        Raises:
            MigrationError: they are not what they were.
        """
        if not record.runs:
            return record.data
        if max(record.size, sum(count for _, count in record.runs) * BLOCK) > PIECE:
            raise MigrationError("an image of it claims more in a piece than there can be")
        data = b"".join(os.pread(blocks, count * BLOCK, first * BLOCK) for first, count in record.runs)
        data, hash_of = data[: record.size], self.hashing()
        hashes = b"".join(hash_of(data[start : start + BLOCK]) for start in range(0, record.size, BLOCK))
        if len(data) < record.size or hashes != record.hashes:
            raise MigrationError("an image of it is damaged")
        return data

    def opened(self, flags: int = os.O_RDONLY) -> int:
        """Open the file of blocks.

        Raises:
            OSError: it cannot be.
        """
        return os.open(self.folder / BLOCKS, flags | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)

    def check(self, image: str) -> None:
        """Read an image through.

        Raises:
            MigrationError: it is not here whole.
        """
        try:
            blocks = self.opened()
        except OSError as error:
            raise MigrationError(f"the image {image} cannot be read: {error}") from None
        try:
            for record in self.records(image):
                self.data_of(blocks, record)
        finally:
            os.close(blocks)

    def add(self, image: str, index: bytes, manifest: bytes) -> None:
        """Put an image on the shelf whose blocks are there. From now on it counts as whole.

        Raises:
            OSError: there is no room.
        """
        making = self.folder / f".{checked(image)}"
        shutil.rmtree(making, ignore_errors=True)
        making.mkdir(mode=0o700)
        (making / INDEX).write_bytes(index)
        (making / MANIFEST).write_bytes(manifest)
        making.rename(self.folder / image)

    def keep(self, images: Collection[str]) -> None:
        """Remove all other images, and give back the room that they alone needed; with the last one all goes."""
        there = self.images()
        left = [each for each in there if each in images]
        if not left:
            shutil.rmtree(self.folder, ignore_errors=True)
        elif gone := [each for each in there if each not in images]:
            unused = without(self.runs_of(gone), self.runs_of(left))
            for each in gone:
                shutil.rmtree(self.folder / each, ignore_errors=True)
            with suppress(OSError):  # not every file system can
                self._give_back(unused)

    def _give_back(self, runs: Runs) -> None:
        blocks = self.opened(os.O_RDWR)
        try:
            for first, count in runs:
                punch_hole(blocks, first * BLOCK, count * BLOCK)
        finally:
            os.close(blocks)

    def end(self) -> int:
        """Return the number of the first block that no image has ever used."""
        return max((sum(run) for run in self.runs_of(self.images())), default=0)

    def trim(self) -> None:
        """Give back what an image has left that did not come to its end."""
        with suppress(OSError):
            if self.images():
                os.truncate(self.folder / BLOCKS, self.end() * BLOCK)
            else:
                shutil.rmtree(self.folder)


def packed(records: Sequence[Record]) -> bytes:
    """Return an image's index, as `Shelf.records` reads it."""
    found = msgspec.msgpack.encode(records)
    return sha256(found).digest() + found


Piece = tuple[bytes, bytes, int, bytes | memoryview]
"""A record: kind, name, number and data."""
EMPTY = bytes(16)
"""What `baggage` says of a file without contents: its size and when it changed."""


def play(pieces: Iterable[Piece], target: Wire, transfer_id: str, own: Seal) -> None:
    """Send an image's records as the move `transfer_id`; their end only if they carry the image's `own` seal.

    Raises:
        MigrationError: they do not, or the target is gone.
    """
    packing, given = Packing(), b""
    for kind, name, number, data in pieces:
        if kind == END:
            given = bytes(data)
            break
        own.add(kind, name, number, data)
        if (kind, name) == (FILE, OUTBOX_FILE.encode()):
            # Another copy may have said something else after that.
            said = int.from_bytes(data[:8], "big")
            target.send(FILE, generation_filename(said, transfer_id).encode(), 0o644, EMPTY)
        if kind == IMAGE_PIECE:
            kind, data = packing.packed(memoryview(data), target.speed)
        target.send(kind, name, number, data)
    if not own.is_right(given):
        raise MigrationError("its image is not what a machine with this one's key has saved, or was changed since")
    target.send(END)


def pieces_of(wire: Wire) -> Iterator[Piece]:
    """Yield the records that come, up to their end; each one's data only until the next.

    Raises:
        MigrationError: the other end is gone, or sends more in one than there can be.
    """
    piece, kind = memoryview(bytearray(PIECE)), b""
    while kind != END:
        record = wire.take(piece)
        kind = record[0]
        yield record
