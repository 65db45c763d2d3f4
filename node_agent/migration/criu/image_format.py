"""Which memory a process had, and where its pages are: read from CRIU's images.

An image is two numbers that say what it is, and messages of Protocol Buffers, each behind its length. Of those a few
numbers are needed here (`images/pagemap.proto` and `images/mm.proto` in CRIU's source).
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.postcopy.missing_pages import Part, Parts

PAGE = os.sysconf("SC_PAGE_SIZE")
LATER, PRESENT = 2, 4
"""Among the flags of a piece: its process may begin without it; it is in the file of pages."""
_WIDTHS = {1: 8, 5: 4}
"""Bytes of numbers that are not packed, by their kind."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Pages that follow each other."""

    memory: Part
    later: bool
    """Its process may begin without it."""
    place: int
    """Where it is in the file of pages; -1 when it was left where it was."""


@dataclass(frozen=True, slots=True)
class SavedMemory:
    """Which memory one process had."""

    file: Path
    """The pages that were saved."""
    areas: list[tuple[int, int]]
    pieces: list[Piece]

    def missing(self) -> list[Part]:
        """Return what a process lacks at first; no part is of two areas, whose pages cannot be given at once."""
        later = Parts(piece.memory for piece in self.pieces if piece.later)
        return [part for area in self.areas for part in later.take(*area)]

    def place_of(self, address: int) -> int:
        """Return where a page is in the file; -1: elsewhere.

        Raises:
            MigrationError: the process has no such page.
        """
        piece = self.pieces[bisect_right(self.pieces, address, key=lambda piece: piece.memory.start) - 1]
        if not piece.memory.start <= address < piece.memory.end:
            raise MigrationError(f"no page was saved at {address:x}")
        return piece.place + address - piece.memory.start if piece.place >= 0 else -1


def saved_memory(images: Path, process: int) -> SavedMemory:
    """Read what CRIU has written of a process's memory.

    Raises:
        MigrationError: its images are not what CRIU writes.
    """
    try:
        (memory,) = _messages(images / f"mm-{process}.img")
        areas = [(area[1], area[2]) for area in (_numbers(data) for field, _, data in _fields(memory) if field == 14)]
        head, *entries = map(_numbers, _messages(images / f"pagemap-{process}.img"))
        pieces, written = [], 0
        for entry in entries:
            start, length, flags = entry[1], (entry.get(5) or entry[2]) * PAGE, entry.get(4, 0)
            kept = bool(flags & PRESENT)
            pieces.append(Piece(Part(start, start + length, start), bool(flags & LATER), written if kept else -1))
            written += kept * length
        return SavedMemory(images / f"pages-{head[1]}.img", areas, pieces)
    except (OSError, ValueError, LookupError, struct.error) as error:
        raise MigrationError(f"what CRIU says of a process's memory cannot be read: {error!r}") from None


def _messages(image: Path) -> Iterator[bytes]:
    data, at = image.read_bytes(), 8
    while at < len(data):
        (length,) = struct.unpack_from("<I", data, at)
        yield data[at + 4 : at + 4 + length]
        at += 4 + length


def _numbers(message: bytes) -> dict[int, int]:
    """Return a message's numbers, by their fields."""
    return {field: number for field, number, _ in _fields(message)}


def _fields(message: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield each field: which one it is, and its number or its bytes."""
    at = 0
    while at < len(message):
        head, at = _packed(message, at)
        if head & 7 == 0:
            value, at = _packed(message, at)
            yield head >> 3, value, b""
        else:
            length, at = (_WIDTHS[head & 7], at) if head & 7 in _WIDTHS else _packed(message, at)
            yield head >> 3, 0, message[at : at + length]
            at += length


def _packed(message: bytes, at: int) -> tuple[int, int]:
    """Return a packed number, and where it ends."""
    found = shift = 0
    while True:
        byte = message[at]
        found |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if byte < 128:
            return found, at
