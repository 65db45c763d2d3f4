"""On a full disk, a worker retires instead of failing its shuffle, and no new worker starts."""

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


def test_shuffle_reports_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskShardsBuffer, "_write_frames", DiskShardsBuffer._write_frames)
    calls: list[str] = []
    dask_compat.on_shuffle_disk_full(lambda: calls.append("full"))
    buffer: Any = SimpleNamespace(directory=tmp_path)
    (tmp_path / "2").symlink_to("/dev/full")
    DiskShardsBuffer._write_frames(buffer, [b"some"], "1")
    assert (tmp_path / "1").read_bytes() == b"some"
    assert calls == []
    with pytest.raises(ShuffleClosedError, match="disk is full"):
        DiskShardsBuffer._write_frames(buffer, [b"some"], "2")
    assert calls == ["full"]
    with pytest.raises(FileNotFoundError):
        DiskShardsBuffer._write_frames(buffer, [b"some"], "no/folder")
    assert calls == ["full"]


def test_is_disk_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not is_disk_full(tmp_path / "nowhere")
    for free, full in ((0, True), (MIN_FREE_DISK, False)):
        monkeypatch.setattr(shutil, "disk_usage", lambda directory, free=free: SimpleNamespace(free=free))
        assert is_disk_full(tmp_path) is full
