"""What a process still lacks of its memory is known to the byte, whatever it does meanwhile."""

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
from computemesh.node_agent.migration.criu.image_format import PAGE, Piece, SavedMemory, saved_memory
from computemesh.node_agent.migration.postcopy.fault_handler import LEAST, MOST, QUICK, Memory, Pager, next_piece
from computemesh.node_agent.migration.postcopy.missing_pages import Part, Parts
from computemesh.node_agent.migration.postcopy.session import why_none

PLACES = st.integers(0, 40)
DONE = st.lists(
    st.tuples(st.sampled_from(["take", "move"]), PLACES, st.integers(0, 20), st.integers(50, 90)), max_size=6
)


def by_address(parts: Parts) -> dict[int, int]:
    """Return where each address was before."""
    return {part.start + number: part.kept + number for part in parts for number in range(part.end - part.start)}


@given(st.lists(st.integers(1, 5), max_size=8), DONE)
def test_what_is_taken_and_moved_leaves_the_rest(lengths: list[int], done: list[tuple[str, int, int, int]]) -> None:
    parts, start = Parts(), 0
    for length in lengths:
        parts.add(Part(start, start + length, start + 1000))
        start += length + length % 2
    known = by_address(parts)
    for what, place, length, to in done:
        met = {address: known.pop(address) for address in range(place, place + length) if address in known}
        if what == "take":
            assert by_address(Parts(parts.take(place, place + length))) == met
        elif any(address - place + to in known for address in met):  # nothing is moved onto something
            known |= met
        else:
            parts.move(place, to, length)
            known |= {address - place + to: kept for address, kept in met.items()}
        assert by_address(parts) == known
        assert all(part.start < part.end for part in parts)
    for address in range(100):
        part = parts.at(address)
        assert (part is not None) == (address in known)
        assert part is None or part.start <= address < part.end


@pytest.mark.parametrize(
    ("piece", "seconds", "expected"),
    [
        (LEAST, QUICK / 3, 2 * LEAST), (LEAST, 9.0, LEAST), (MOST, QUICK / 3, MOST), (MOST, 2 * QUICK, MOST // 2),
        (4 * LEAST, QUICK * 0.7, 4 * LEAST),
    ],
)  # fmt: skip
def test_much_comes_at_once_where_the_way_is_quick(piece: int, seconds: float, expected: int) -> None:
    assert next_piece(piece, seconds) == expected


def test_an_image_that_is_too_short_is_not_read_for_ever(tmp_path: Path) -> None:
    part, pages = Part(0, PAGE, 0), tmp_path / "pages-1.img"
    pages.touch()
    saved = SavedMemory(pages, [(0, PAGE)], [Piece(part, later=True, place=0)])
    with socket.socket() as nobody, pytest.raises(ValueError, match="too short"):
        Pager(nobody)._ask(Memory(0, 1, saved, Parts([part])), 0, PAGE)


@pytest.mark.parametrize(
    ("errors", "why"),
    [
        ("Traceback …\nEOFError: the other end has gone\n", "the machine that it left did not give it its memory"),
        ("Traceback …\nBrokenPipeError: [Errno 32] Broken pipe\n", "the machine that it left"),
        ("Traceback …\nOSError: [Errno 12] Cannot allocate\n", "not get its memory here: OSError: .* Cannot allocate$"),
        ("", "here: the program that gives it was ended"),
    ],
)
def test_whose_fault_it_is_that_memory_does_not_come_is_said(errors: str, why: str) -> None:
    assert re.search(why, why_none(errors))


@given(st.binary(max_size=60), st.binary(max_size=60))
@example(b"", b"")
def test_images_that_are_none_are_refused(memory: bytes, pages: bytes) -> None:
    with TemporaryDirectory() as folder:
        Path(folder, "mm-7.img").write_bytes(b"magicnum" + memory)
        Path(folder, "pagemap-7.img").write_bytes(b"magicnum" + pages)
        with suppress(MigrationError):
            assert saved_memory(Path(folder), 7).missing() == [], "there is nothing in it"
