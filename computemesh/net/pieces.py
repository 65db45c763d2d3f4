"""Split a serialized Dask message into pieces of bounded size, and join the pieces again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from distributed.protocol.utils import host_array
from distributed.utils import ensure_memoryview

Frame = bytes | bytearray | memoryview

FIRST_PIECE_SIZE = 2**18
"""Bytes. The scheduler requests the first piece from many workers at once, so it is small."""
PIECE_SIZE = 2**23  # bytes


def split_frames(frames: Iterable[Frame]) -> Iterator[list[memoryview]]:
    """Yield pieces without copying. A piece is a list of consecutive slices, each of which lies within one frame."""
    piece: list[memoryview] = []
    free = FIRST_PIECE_SIZE
    for frame in frames:
        rest = ensure_memoryview(frame)
        while len(rest) > free:
            yield [*piece, rest[:free]] if free else piece
            piece, rest, free = [], rest[free:], PIECE_SIZE
        piece.append(rest)
        free -= len(rest)
    yield piece


class FrameAssembler:
    """Restores the frames that were passed to `split_frames`. `sizes` are their lengths in bytes."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self.frames: list[Frame] = []
        self._sizes = sizes
        self._partial: memoryview | None = None
        self._offset = 0

    @property
    def complete(self) -> bool:
        """Whether all pieces were added."""
        return len(self.frames) == len(self._sizes)

    def add(self, piece: Iterable[Frame]) -> None:
        """Append the next piece."""
        for data in piece:
            size = self._sizes[len(self.frames)]
            if self._partial is None:
                if len(data) == size:
                    self.frames.append(data)
                    continue
                self._partial, self._offset = host_array(size), 0
            self._partial[self._offset : self._offset + len(data)] = data
            self._offset += len(data)
            if self._offset == size:
                self.frames.append(self._partial)
                self._partial = None
