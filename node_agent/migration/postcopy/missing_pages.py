"""What a process that came without its memory still lacks of it: parts of its addresses, and where they were before."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class AddressRange(NamedTuple):
    """Addresses from `start` up to `end`, in bytes."""

    start: int
    end: int
    origin: int
    """Where `start` was when the process was saved; it may have moved its memory since."""

    def clip(self, start: int, end: int) -> AddressRange:
        """Return what of it lies between two addresses; the end comes first where there is nothing."""
        first = max(self.start, start)
        return AddressRange(first, min(self.end, end), self.origin + first - self.start)


class RangeSet:
    """Parts in the order of their addresses; none overlaps another."""

    def __init__(self, ranges: Iterable[AddressRange] = ()) -> None:
        self._ranges = sorted(ranges)

    def __iter__(self) -> Iterator[AddressRange]:
        return iter(self._ranges)

    def __len__(self) -> int:
        return len(self._ranges)

    def find(self, address: int) -> AddressRange | None:
        """Return the part with this address."""
        for span in self._ranges[self._find_index(address) :][:1]:
            if span.start <= address:
                return span
        return None

    def add(self, span: AddressRange) -> None:
        """Add one that overlaps none."""
        insort(self._ranges, span)

    def remove(self, start: int, end: int) -> list[AddressRange]:
        """Remove what lies between two addresses, and return it."""
        first, last = self._find_index(start), bisect_left(self._ranges, (end,))
        overlapping = self._ranges[first:last] if start < end else []
        remainders = [
            remainder for span in overlapping for remainder in (span.clip(0, start), span.clip(end, span.end))
        ]
        self._ranges[first : first + len(overlapping)] = [span for span in remainders if span.start < span.end]
        return [span.clip(start, end) for span in overlapping]

    def remap(self, old: int, new: int, length: int) -> None:
        """Follow memory that its process has moved from one address to another."""
        for span in self.remove(old, old + length):
            self.add(AddressRange(span.start + new - old, span.end + new - old, span.origin))

    def _find_index(self, address: int) -> int:
        """Return the number of the first part that does not end before an address or there."""
        index = bisect_left(self._ranges, (address,))
        return index - 1 if index and self._ranges[index - 1].end > address else index
