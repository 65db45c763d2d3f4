"""Measuring and removing directories that hostile code has written."""

import os
import sys

import pytest

from computemesh.sandbox import scratch
from computemesh.utils.directories import measure_size, remove_tree, walk

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs directory descriptors")
SIZE = 100_000


def test_deep_tree(tmp_path):
    (tmp_path / "tmp").mkdir()
    current = os.open(tmp_path / "tmp", os.O_RDONLY)
    for _ in range(1100):  # above both the recursion limit and PATH_MAX
        os.mkdir("nested", dir_fd=current)
        parent, current = current, os.open("nested", os.O_RDONLY, dir_fd=current)
        os.close(parent)
    empty = scratch.usage(tmp_path)["tmp"]
    with os.fdopen(os.open("file", os.O_WRONLY | os.O_CREAT, dir_fd=current), "wb") as file:
        file.write(os.urandom(SIZE))
    os.close(current)
    assert scratch.usage(tmp_path)["tmp"] >= empty + SIZE
    descriptors = [parent for parent, _, _ in walk(tmp_path / "tmp")]
    assert len(set(descriptors)) < 10
    scratch.remove(tmp_path)
    assert not list(tmp_path.iterdir())


def test_links(tmp_path):
    work, outside = tmp_path / "work", tmp_path / "outside"
    for directory in (work, outside):
        directory.mkdir()
        (directory / "file").write_bytes(os.urandom(SIZE))
    (work / "symbolic").symlink_to(outside)
    (work / "hard").hardlink_to(work / "file")
    assert SIZE <= measure_size(work) < 2 * SIZE
    remove_tree(work / "symbolic")
    (work / "symbolic").symlink_to(outside)
    remove_tree(work)
    assert sorted(tmp_path.rglob("*")) == [outside, outside / "file"]


@pytest.mark.parametrize("mode", [0, 0o400, 0o500])
def test_modes_hide_nothing(tmp_path, mode):
    (work := tmp_path / "work").mkdir()
    (work / "file").write_bytes(os.urandom(SIZE))
    work.chmod(mode)
    assert measure_size(work) >= SIZE
    assert work.stat().st_mode & 0o777 == 0o500
    remove_tree(work)
    assert not work.exists()


def test_moved_directory_does_not_lead_outside(tmp_path):
    for name in ("work/parent/a/file", "work/parent/b/file", "outside/a/secret", "outside/b/secret"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()
    entries = walk(tmp_path / "work")
    first = os.fstat(next(entries)[0])
    moved = next(path for path in (tmp_path / "work/parent").iterdir() if os.path.samestat(path.stat(), first))
    moved.rename(tmp_path / "outside" / "moved")
    names = [name for _, name, _ in entries]
    assert "file" in names
    assert "secret" not in names
