"""Tests of the page fault handler's bookkeeping. They need no CRIU."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.criu.image_format import PAGE_SIZE, MemoryImage, PagemapEntry, read_memory_image
from computemesh.node_agent.migration.postcopy.fault_handler import (
    MAX_CHUNK_SIZE,
    MIN_CHUNK_SIZE,
    TARGET_LATENCY,
    AddressSpace,
    FaultHandler,
    next_chunk_size,
)
from computemesh.node_agent.migration.postcopy.missing_pages import AddressRange, RangeSet
from computemesh.node_agent.migration.postcopy.session import explain_failure

ADDRESSES = st.integers(0, 40)
OPERATIONS = st.lists(
    st.tuples(st.sampled_from(["remove", "remap"]), ADDRESSES, st.integers(0, 20), st.integers(50, 90)), max_size=6
)


def by_address(ranges: RangeSet) -> dict[int, int]:
    """Map each address to its origin."""
    return {span.start + number: span.origin + number for span in ranges for number in range(span.end - span.start)}


@given(st.lists(st.integers(1, 5), max_size=8), OPERATIONS)
def test_range_set_matches_model(lengths: list[int], operations: list[tuple[str, int, int, int]]) -> None:
    ranges, start = RangeSet(), 0
    for length in lengths:
        ranges.add(AddressRange(start, start + length, start + 1000))
        start += length + length % 2
    model = by_address(ranges)
    for operation, base, length, destination in operations:
        affected = {address: model.pop(address) for address in range(base, base + length) if address in model}
        if operation == "remove":
            assert by_address(RangeSet(ranges.remove(base, base + length))) == affected
        elif any(address - base + destination in model for address in affected):  # Skip overlapping remaps.
            model |= affected
        else:
            ranges.remap(base, destination, length)
            model |= {address - base + destination: origin for address, origin in affected.items()}
        assert by_address(ranges) == model
        assert all(span.start < span.end for span in ranges)
    for address in range(100):
        span = ranges.find(address)
        assert (span is not None) == (address in model)
        assert span is None or span.start <= address < span.end


@pytest.mark.parametrize(
    ("size", "seconds", "expected"),
    [
        (MIN_CHUNK_SIZE, TARGET_LATENCY / 3, 2 * MIN_CHUNK_SIZE),
        (MIN_CHUNK_SIZE, 9.0, MIN_CHUNK_SIZE),
        (MAX_CHUNK_SIZE, TARGET_LATENCY / 3, MAX_CHUNK_SIZE),
        (MAX_CHUNK_SIZE, 2 * TARGET_LATENCY, MAX_CHUNK_SIZE // 2),
        (4 * MIN_CHUNK_SIZE, TARGET_LATENCY * 0.7, 4 * MIN_CHUNK_SIZE),
    ],
)
def test_next_chunk_size(size: int, seconds: float, expected: int) -> None:
    assert next_chunk_size(size, seconds) == expected


def test_truncated_image_raises(tmp_path: Path) -> None:
    span, pages = AddressRange(0, PAGE_SIZE, 0), tmp_path / "pages-1.img"
    pages.touch()
    image = MemoryImage(pages, [(0, PAGE_SIZE)], [PagemapEntry(span, lazy=True, offset=0)])
    with socket.socket() as unconnected, pytest.raises(ValueError, match="is truncated"):
        FaultHandler(unconnected)._fetch(AddressSpace(0, 1, image, RangeSet([span])), 0, PAGE_SIZE)


@pytest.mark.parametrize(
    ("errors", "reason"),
    [
        ("Traceback …\nEOFError: the connection closed\n", "the source node did not deliver the task's memory"),
        ("Traceback …\nBrokenPipeError: [Errno 32] Broken pipe\n", "the source node"),
        ("Traceback …\nOSError: [Errno 12] Cannot allocate\n", "fault handler failed: OSError: .* Cannot allocate$"),
        ("", "fault handler failed: it was killed"),
    ],
)
def test_explain_failure(errors: str, reason: str) -> None:
    assert re.search(reason, explain_failure(errors))


@given(st.binary(max_size=60), st.binary(max_size=60))
@example(b"", b"")
def test_invalid_images_are_rejected(memory: bytes, pages: bytes) -> None:
    with TemporaryDirectory() as directory:
        Path(directory, "mm-7.img").write_bytes(b"magicnum" + memory)
        Path(directory, "pagemap-7.img").write_bytes(b"magicnum" + pages)
        with suppress(MigrationError):
            assert read_memory_image(Path(directory), 7).list_lazy_ranges() == []
