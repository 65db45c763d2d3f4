"""Measure and remove directories that untrusted code has written.

`shutil.rmtree` and `os.walk` fail on deep nesting or on paths above ``PATH_MAX``. These functions handle any depth with
a constant number of descriptors, and never follow a symbolic link below the parent of the given path.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

HAS_DESCRIPTORS = sys.platform != "win32"
"""Whether directories can be opened. Windows has no sandbox, so the functions use paths there."""
_READ = stat.S_IRUSR | stat.S_IXUSR


@dataclass(slots=True)
class _Level:
    name: str
    status: os.stat_result
    pending: list[str]


def walk(path: Path, access: int = _READ) -> Iterator[tuple[int, str, os.stat_result]]:
    """Yield the parent's descriptor, the name and the status of `path` and each entry below it, children first.

    Entries that disappear or cannot be read are skipped. A descriptor is valid until the next entry. POSIX only.

    Parameters
    ----------
    access : int
        The permission bits to restore on this user's directories, so that a mode cannot hide their contents.
    """
    with contextlib.ExitStack() as stack:
        try:
            # O_PATH needs no permission to list the parent.
            top = os.open(path.parent, getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY)
            stack.callback(os.close, top)
            levels, current = [_Level("", os.fstat(top), [path.name])], os.dup(top)
        except OSError:
            return
        stack.callback(lambda: os.close(current))
        while levels[-1].pending or len(levels) > 1:
            if not levels[-1].pending:
                finished, depth = levels.pop(), len(levels)
                previous, current = current, _open_parent(current, top, levels)
                os.close(previous)
                if len(levels) == depth:
                    yield current, finished.name, finished.status
                continue
            name = levels[-1].pending.pop()
            try:
                status = os.stat(name, dir_fd=current, follow_symlinks=False)
            except OSError:
                continue
            if stat.S_ISDIR(status.st_mode) and (child := _enter(current, name, status, access)):
                previous, current = current, child[0]
                os.close(previous)
                levels.append(child[1])
            else:
                yield current, name, status


def _open(parent: int, name: str, flags: int = os.O_RDONLY) -> int:
    return os.open(name, flags | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)


def _enter(parent: int, name: str, status: os.stat_result, access: int) -> tuple[int, _Level] | None:
    """Open and list a directory. Return None if that fails."""
    needs_access = status.st_mode & access != access and status.st_uid == os.geteuid()
    if needs_access:
        with contextlib.suppress(OSError, NotImplementedError):
            _change_mode(parent, name, stat.S_IMODE(status.st_mode) | access)
    with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
        descriptor = _open(parent, name)
        undo.callback(os.close, descriptor)
        level = _Level(name, os.fstat(descriptor), os.listdir(descriptor))  # noqa: PTH208 - not a path
        if needs_access and not level.pending:  # It hides nothing, and staged workspaces rely on its mode.
            os.fchmod(descriptor, stat.S_IMODE(status.st_mode))
            return None
        undo.pop_all()
        return descriptor, level
    return None


def _change_mode(parent: int, name: str, mode: int) -> None:
    if not hasattr(os, "O_PATH"):
        os.chmod(name, mode, dir_fd=parent, follow_symlinks=False)
        return
    descriptor = _open(parent, name, os.O_PATH)
    try:
        Path(f"/proc/self/fd/{descriptor}").chmod(mode)
    finally:
        os.close(descriptor)


def _open_parent(child: int, top: int, levels: list[_Level]) -> int:
    """Open the last of `levels`, which contained `child`. Drop the levels that no longer exist."""
    if len(levels) > 1:
        with contextlib.suppress(OSError):
            parent = _open(child, "..")
            if os.path.samestat(os.fstat(parent), levels[-1].status):
                return parent
            os.close(parent)
    # If the child was moved, ".." could lead out of the tree.
    current = os.dup(top)
    for depth, level in enumerate(levels[1:], 1):
        try:
            previous, current = current, _open(current, level.name)
        except OSError:
            del levels[depth:]
            break
        os.close(previous)
    return current


def measure_size(path: Path) -> int:
    """Return the disk usage of `path` and its contents in bytes. A file with several hard links counts once."""
    total = 0
    if not HAS_DESCRIPTORS:
        with contextlib.suppress(RecursionError):
            for parent, _, names in os.walk(path):
                for name in names:
                    with contextlib.suppress(OSError):
                        total += Path(parent, name).lstat().st_size
        return total
    linked: set[tuple[int, int]] = set()
    for _, _, status in walk(path):
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            if (status.st_dev, status.st_ino) in linked:
                continue
            linked.add((status.st_dev, status.st_ino))
        total += status.st_blocks * 512  # The unit is the same on every file system.
    return total


def remove_tree(path: Path) -> None:
    """Remove a directory, file or link, as far as possible."""
    if not HAS_DESCRIPTORS:
        with contextlib.suppress(OSError, RecursionError):
            shutil.rmtree(path, ignore_errors=True)
            path.unlink()
        return
    for parent, name, status in walk(path, stat.S_IRWXU):
        with contextlib.suppress(OSError):
            (os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink)(name, dir_fd=parent)
