"""What guests have on the disk: counted, held to its cap, and removed with them."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path

SUBDIRECTORIES = ("tasks", "tmp", "home", "worker")
"""Of a worker's place on this machine: each capsule's own, /tmp, a home, and the Dask worker's."""


def usage(work: Path) -> dict[str, int]:
    """Return the bytes on disk below each folder of `work`, each capsule's apart (``tasks/123``)."""
    sizes: dict[str, int] = {}
    for name in SUBDIRECTORIES:
        if name == "tasks":
            with contextlib.suppress(OSError):
                for entry in os.scandir(work / name):
                    sizes[f"tasks/{entry.name}"] = directory_size(entry.path)
        else:
            sizes[name] = directory_size(str(work / name))
    return sizes


def directory_size(directory: str) -> int:
    """Return the bytes below `folder`, which may change or go meanwhile."""
    total, pending = 0, [directory]
    while pending:
        for entry in _entries(pending.pop()):
            with contextlib.suppress(OSError):
                info = entry.stat(follow_symlinks=False)
                total += info.st_blocks * 512 if hasattr(info, "st_blocks") else info.st_size
                if stat.S_ISDIR(info.st_mode):
                    pending.append(entry.path)
    return total


def _entries(directory: str) -> list[os.DirEntry[str]]:
    for _ in range(2):
        try:
            with os.scandir(directory) as entries:
                return list(entries)
        except PermissionError:
            # Nothing is hidden from its cap by being made unreadable.
            if not _make_readable(directory):
                return []
        except OSError:
            return []
    return []


def _make_readable(directory: str) -> bool:
    """Make a folder of guests readable again; never through a link."""
    if not hasattr(os, "O_PATH"):
        return False  # O_PATH and /proc exist only on Linux
    try:
        fd = os.open(directory, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        Path(f"/proc/self/fd/{fd}").chmod(0o700)
    except OSError:
        return False
    finally:
        os.close(fd)
    return True


def largest_over_limit(used: Mapping[str, int], limit: int) -> str | None:
    """Return the folder that is to be emptied when all together are more than `limit` bytes."""
    if sum(used.values()) <= limit:
        return None
    return max(used, key=lambda name: used[name])


def find_host_pid(namespace_pid: int, pids: Iterable[int]) -> int | None:
    """Return which of `processes` is `number` to those that live with it (its innermost ``NSpid``)."""
    for pid in pids:
        with contextlib.suppress(OSError, ValueError, IndexError):
            for line in Path(f"/proc/{pid}/status").read_bytes().splitlines():
                if line.startswith(b"NSpid:") and int(line.split()[-1]) == namespace_pid:
                    return pid
    return None


def remove(work: Path) -> None:
    """Remove what guests have left; they must have ended."""
    for name in SUBDIRECTORIES:
        directory = work / name
        if directory.exists():
            directory_size(str(directory))  # opens up what was made unreadable
            shutil.rmtree(directory, ignore_errors=True)
