"""Splitting frames into pieces, and joining them."""

from __future__ import annotations

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from computemesh.net import pieces


@given(st.lists(st.binary(max_size=30), min_size=1, max_size=8))
def test_round_trip(frames):
    with patch.multiple(pieces, FIRST_PIECE_SIZE=3, PIECE_SIZE=7):
        split = list(pieces.split_frames(frames))
    assert sum(map(len, split[0])) <= 3
    assert all(sum(map(len, piece)) <= 7 for piece in split)
    assembler = pieces.FrameAssembler([len(frame) for frame in frames])
    for piece in split:
        assert not assembler.complete
        assembler.add(piece)
    assert assembler.complete
    assert list(map(bytes, assembler.frames)) == frames
