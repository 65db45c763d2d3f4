"""Read the memory layout of a process from CRIU images.

An image consists of two magic numbers and length-prefixed Protocol Buffers messages. The field numbers used here are
defined in ``images/pagemap.proto`` and ``images/mm.proto`` in CRIU's source.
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
"""Pagemap flags: the pages may be loaded on demand; the pages are in the pages image."""
_FIXED_WIDTHS = {1: 8, 5: 4}
"""Size in bytes of the fixed-width protobuf wire types."""


@dataclass(frozen=True, slots=True)
class PagemapEntry:
    """A contiguous range of dumped pages."""

    memory: AddressRange
    lazy: bool
    offset: int
    """Position in the pages image, or -1 if the pages are still on the source node."""


@dataclass(frozen=True, slots=True)
class MemoryImage:
    """The dumped memory of one process."""

    file: Path
    """The pages image."""
    areas: list[tuple[int, int]]
    """Start and end address of each mapping."""
    entries: list[PagemapEntry]

    def list_lazy_ranges(self) -> list[AddressRange]:
        """Return the ranges to load on demand, split by mapping because UFFDIO_COPY cannot span two."""
        lazy = RangeSet(entry.memory for entry in self.entries if entry.lazy)
        return [span for area in self.areas for span in lazy.remove(*area)]

    def get_offset(self, address: int) -> int:
        """Return the position of a page in `file`, or -1 if the page is on the source node."""
        entry = self.entries[bisect_right(self.entries, address, key=lambda entry: entry.memory.start) - 1]
        if not entry.memory.start <= address < entry.memory.end:
            raise MigrationError(f"the dump has no page at address {address:#x}")
        return entry.offset + address - entry.memory.start if entry.offset >= 0 else -1


def read_memory_image(images: Path, pid: int) -> MemoryImage:
    """Parse the memory images of a process, or raise `MigrationError` if they are invalid."""
    try:
        (memory,) = _read_messages(images / f"mm-{pid}.img")
        vmas = (_parse_integers(data) for field, _, data in _parse_fields(memory) if field == 14)  # mm_entry.vmas
        areas = [(vma[1], vma[2]) for vma in vmas]  # vma_entry.start and vma_entry.end
        header, *entries = map(_parse_integers, _read_messages(images / f"pagemap-{pid}.img"))
        pagemap, written = [], 0
        for entry in entries:
            # The fields are vaddr (1), flags (4) and the page count (5, or 2 in older versions of CRIU).
            start, length, flags = entry[1], (entry.get(5) or entry[2]) * PAGE_SIZE, entry.get(4, 0)
            present = bool(flags & PE_PRESENT)
            span = AddressRange(start, start + length, start)
            pagemap.append(PagemapEntry(span, bool(flags & PE_LAZY), written if present else -1))
            written += present * length
        return MemoryImage(images / f"pages-{header[1]}.img", areas, pagemap)  # pagemap_head.pages_id
    except (OSError, ValueError, LookupError, struct.error) as error:
        raise MigrationError(f"cannot read the CRIU memory images of process {pid}: {error!r}") from None


def _read_messages(image: Path) -> Iterator[bytes]:
    data, offset = image.read_bytes(), 8  # Skip the magic numbers.
    while offset < len(data):
        (length,) = struct.unpack_from("<I", data, offset)
        yield data[offset + 4 : offset + 4 + length]
        offset += 4 + length


def _parse_integers(message: bytes) -> dict[int, int]:
    return {field: number for field, number, _ in _parse_fields(message)}


def _parse_fields(message: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the number, integer value and bytes of each field. Only one of the last two is set."""
    offset = 0
    while offset < len(message):
        tag, offset = _parse_varint(message, offset)
        field, wire_type = tag >> 3, tag & 7
        if wire_type == 0:  # varint
            value, offset = _parse_varint(message, offset)
            yield field, value, b""
        else:
            width = _FIXED_WIDTHS.get(wire_type)
            length, offset = (width, offset) if width else _parse_varint(message, offset)
            yield field, 0, message[offset : offset + length]
            offset += length


def _parse_varint(message: bytes, offset: int) -> tuple[int, int]:
    """Return the value and the offset after it. Each byte holds seven bits, and its top bit means that more follow."""
    value = shift = 0
    while True:
        byte = message[offset]
        value |= (byte & 127) << shift
        offset, shift = offset + 1, shift + 7
        if byte < 128:
            return value, offset
