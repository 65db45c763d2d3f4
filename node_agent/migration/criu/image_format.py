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
from computemesh.node_agent.migration.postcopy.missing_pages import AddressRange, RangeSet

PAGE_SIZE = os.sysconf("SC_PAGE_SIZE")
PE_LAZY, PE_PRESENT = 2, 4
"""Among the flags of a piece: its process may begin without it; it is in the file of pages."""
_FIXED_WIDTHS = {1: 8, 5: 4}
"""Bytes of numbers that are not packed, by their kind."""


@dataclass(frozen=True, slots=True)
class PagemapEntry:
    """Pages that follow each other."""

    memory: AddressRange
    lazy: bool
    """Its process may begin without it."""
    offset: int
    """Where it is in the file of pages; -1 when it was left where it was."""


@dataclass(frozen=True, slots=True)
class MemoryImage:
    """Which memory one process had."""

    file: Path
    """The pages that were saved."""
    areas: list[tuple[int, int]]
    entries: list[PagemapEntry]

    def list_lazy_ranges(self) -> list[AddressRange]:
        """Return what a process lacks at first; no part is of two areas, whose pages cannot be given at once."""
        lazy = RangeSet(entry.memory for entry in self.entries if entry.lazy)
        return [span for area in self.areas for span in lazy.remove(*area)]

    def get_offset(self, address: int) -> int:
        """Return where a page is in the file; -1: elsewhere.

        Raises:
            MigrationError: the process has no such page.
        """
        entry = self.entries[bisect_right(self.entries, address, key=lambda entry: entry.memory.start) - 1]
        if not entry.memory.start <= address < entry.memory.end:
            raise MigrationError(f"no page was saved at {address:x}")
        return entry.offset + address - entry.memory.start if entry.offset >= 0 else -1


def read_memory_image(images: Path, pid: int) -> MemoryImage:
    """Read what CRIU has written of a process's memory.

    Raises:
        MigrationError: its images are not what CRIU writes.
    """
    try:
        (memory,) = _read_messages(images / f"mm-{pid}.img")
        areas = [
            (area[1], area[2])
            for area in (_parse_integers(data) for field, _, data in _parse_fields(memory) if field == 14)
        ]
        header, *entries = map(_parse_integers, _read_messages(images / f"pagemap-{pid}.img"))
        pagemap, written = [], 0
        for entry in entries:
            start, length, flags = entry[1], (entry.get(5) or entry[2]) * PAGE_SIZE, entry.get(4, 0)
            present = bool(flags & PE_PRESENT)
            pagemap.append(
                PagemapEntry(
                    AddressRange(start, start + length, start), bool(flags & PE_LAZY), written if present else -1
                )
            )
            written += present * length
        return MemoryImage(images / f"pages-{header[1]}.img", areas, pagemap)
    except (OSError, ValueError, LookupError, struct.error) as error:
        raise MigrationError(f"what CRIU says of a process's memory cannot be read: {error!r}") from None


def _read_messages(image: Path) -> Iterator[bytes]:
    data, offset = image.read_bytes(), 8
    while offset < len(data):
        (length,) = struct.unpack_from("<I", data, offset)
        yield data[offset + 4 : offset + 4 + length]
        offset += 4 + length


def _parse_integers(message: bytes) -> dict[int, int]:
    """Return a message's numbers, by their fields."""
    return {field: number for field, number, _ in _parse_fields(message)}


def _parse_fields(message: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield each field: which one it is, and its number or its bytes."""
    offset = 0
    while offset < len(message):
        tag, offset = _parse_varint(message, offset)
        if tag & 7 == 0:
            value, offset = _parse_varint(message, offset)
            yield tag >> 3, value, b""
        else:
            length, offset = (
                (_FIXED_WIDTHS[tag & 7], offset) if tag & 7 in _FIXED_WIDTHS else _parse_varint(message, offset)
            )
            yield tag >> 3, 0, message[offset : offset + length]
            offset += length


def _parse_varint(message: bytes, offset: int) -> tuple[int, int]:
    """Return a packed number, and where it ends."""
    value = shift = 0
    while True:
        byte = message[offset]
        value |= (byte & 127) << shift
        offset, shift = offset + 1, shift + 7
        if byte < 128:
            return value, offset
