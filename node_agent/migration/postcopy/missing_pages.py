"""Address ranges, used to track the pages that a restored process is still missing."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class AddressRange(NamedTuple):
    """The addresses from `start` to `end`, excluding `end`."""

    start: int
    end: int
    origin: int
    """The value of `start` at dump time. It differs if the process has called mremap(2) since."""

    def clip(self, start: int, end: int) -> AddressRange:
        """Return the intersection with another range. If it is empty, the result has ``end <= start``."""
        first = max(self.start, start)
        return AddressRange(first, min(self.end, end), self.origin + first - self.start)


class RangeSet:
    """A sorted set of disjoint address ranges."""

    def __init__(self, ranges: Iterable[AddressRange] = ()) -> None:
        self._ranges = sorted(ranges)

    def __iter__(self) -> Iterator[AddressRange]:
        return iter(self._ranges)

    def __len__(self) -> int:
        return len(self._ranges)

    def find(self, address: int) -> AddressRange | None:
        """Return the range that contains `address`."""
        index = self._find_index(address)
        return self._ranges[index] if index < len(self._ranges) and self._ranges[index].start <= address else None

    def add(self, span: AddressRange) -> None:
        """Add a range, which must not overlap an existing one."""
        insort(self._ranges, span)

    def remove(self, start: int, end: int) -> list[AddressRange]:
        """Remove and return the parts between `start` and `end`, splitting ranges as needed."""
        first, last = self._find_index(start), bisect_left(self._ranges, (end,))
        overlapping = self._ranges[first:last] if start < end else []
        remainders = [part for span in overlapping for part in (span.clip(0, start), span.clip(end, span.end))]
        self._ranges[first : first + len(overlapping)] = [span for span in remainders if span.start < span.end]
        return [span.clip(start, end) for span in overlapping]

    def remap(self, old: int, new: int, length: int) -> None:
        """Move `length` bytes from address `old` to `new`, keeping their origin."""
        for span in self.remove(old, old + length):
            self.add(AddressRange(span.start + new - old, span.end + new - old, span.origin))

    def _find_index(self, address: int) -> int:
        """Return the index of the first range that ends after `address`."""
        index = bisect_left(self._ranges, (address,))
        return index - 1 if index and self._ranges[index - 1].end > address else index
