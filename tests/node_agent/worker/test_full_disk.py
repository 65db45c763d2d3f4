"""A worker leaves a disk that is full, so that others do its part of a shuffle, and none starts on one."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from distributed.shuffle._disk import DiskShardsBuffer
from distributed.shuffle._exceptions import ShuffleClosedError

from computemesh.node_agent.resources.manager import MIN_FREE_DISK, is_disk_full
from computemesh.node_agent.worker import dask_compat


def test_a_shuffle_that_finds_the_disk_full_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskShardsBuffer, "_write_frames", DiskShardsBuffer._write_frames)
    told: list[str] = []
    dask_compat.on_shuffle_disk_full(lambda: told.append("full"))
    buffer: Any = SimpleNamespace(directory=tmp_path)
    (tmp_path / "2").symlink_to("/dev/full")
    DiskShardsBuffer._write_frames(buffer, [b"some"], "1")
    assert (tmp_path / "1").read_bytes() == b"some"
    assert told == []
    with pytest.raises(ShuffleClosedError, match="disk is full"):
        DiskShardsBuffer._write_frames(buffer, [b"some"], "2")
    assert told == ["full"]
    with pytest.raises(FileNotFoundError):
        DiskShardsBuffer._write_frames(buffer, [b"some"], "no/folder")
    assert told == ["full"]


def test_when_there_is_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not is_disk_full(tmp_path / "nowhere")
    for free, full in ((0, True), (MIN_FREE_DISK, False)):
        monkeypatch.setattr(shutil, "disk_usage", lambda folder, free=free: SimpleNamespace(free=free))
        assert is_disk_full(tmp_path) is full
