"""What a process that came without its memory still lacks of it: parts of its addresses, and where they were before."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class Part(NamedTuple):
    """Addresses from `start` up to `end`, in bytes."""

    start: int
    end: int
    kept: int
    """Where `start` was when the process was saved; it may have moved its memory since."""

    def within(self, start: int, end: int) -> Part:
        """Return what of it lies between two addresses; the end comes first where there is nothing."""
        first = max(self.start, start)
        return Part(first, min(self.end, end), self.kept + first - self.start)


class Parts:
    """Parts in the order of their addresses; none overlaps another."""

    def __init__(self, parts: Iterable[Part] = ()) -> None:
        self._parts = sorted(parts)

    def __iter__(self) -> Iterator[Part]:
        return iter(self._parts)

    def __len__(self) -> int:
        return len(self._parts)

    def at(self, address: int) -> Part | None:
        """Return the part with this address."""
        for part in self._parts[self._first(address) :][:1]:
            if part.start <= address:
                return part
        return None

    def add(self, part: Part) -> None:
        """Add one that overlaps none."""
        insort(self._parts, part)

    def take(self, start: int, end: int) -> list[Part]:
        """Remove what lies between two addresses, and return it."""
        first, last = self._first(start), bisect_left(self._parts, (end,))
        met = self._parts[first:last] if start < end else []
        around = [each for part in met for each in (part.within(0, start), part.within(end, part.end))]
        self._parts[first : first + len(met)] = [part for part in around if part.start < part.end]
        return [part.within(start, end) for part in met]

    def move(self, old: int, new: int, length: int) -> None:
        """Follow memory that its process has moved from one address to another."""
        for part in self.take(old, old + length):
            self.add(Part(part.start + new - old, part.end + new - old, part.kept))

    def _first(self, address: int) -> int:
        """Return the number of the first part that does not end before an address or there."""
        place = bisect_left(self._parts, (address,))
        return place - 1 if place and self._parts[place - 1].end > address else place
