"""What guests have on the disk: counted, held to its cap, and removed with them."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path

FOLDERS = ("tasks", "tmp", "home", "worker")
"""Of a worker's place on this machine: each capsule's own, /tmp, a home, and the Dask worker's."""


def usage(work: Path) -> dict[str, int]:
    """Return the bytes on disk below each folder of `work`, each capsule's apart (``tasks/123``)."""
    found: dict[str, int] = {}
    for name in FOLDERS:
        if name == "tasks":
            with contextlib.suppress(OSError):
                for each in os.scandir(work / name):
                    found[f"tasks/{each.name}"] = size_below(each.path)
        else:
            found[name] = size_below(str(work / name))
    return found


def size_below(folder: str) -> int:
    """Return the bytes below `folder`, which may change or go meanwhile."""
    total, waiting = 0, [folder]
    while waiting:
        for entry in _entries(waiting.pop()):
            with contextlib.suppress(OSError):
                about = entry.stat(follow_symlinks=False)
                total += about.st_blocks * 512 if hasattr(about, "st_blocks") else about.st_size
                if stat.S_ISDIR(about.st_mode):
                    waiting.append(entry.path)
    return total


def _entries(folder: str) -> list[os.DirEntry[str]]:
    for _ in range(2):
        try:
            with os.scandir(folder) as found:
                return list(found)
        except PermissionError:
            # Nothing is hidden from its cap by being made unreadable.
            if not _open_up(folder):
                return []
        except OSError:
            return []
    return []


def _open_up(folder: str) -> bool:
    """Make a folder of guests readable again; never through a link."""
    if not hasattr(os, "O_PATH"):
        return False  # O_PATH and /proc exist only on Linux
    try:
        opened = os.open(folder, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        Path(f"/proc/self/fd/{opened}").chmod(0o700)
    except OSError:
        return False
    finally:
        os.close(opened)
    return True


def too_full(used: Mapping[str, int], limit: int) -> str | None:
    """Return the folder that is to be emptied when all together are more than `limit` bytes."""
    if sum(used.values()) <= limit:
        return None
    return max(used, key=lambda name: used[name])


def process_inside(number: int, processes: Iterable[int]) -> int | None:
    """Return which of `processes` is `number` to those that live with it (its innermost ``NSpid``)."""
    for process in processes:
        with contextlib.suppress(OSError, ValueError, IndexError):
            for line in Path(f"/proc/{process}/status").read_bytes().splitlines():
                if line.startswith(b"NSpid:") and int(line.split()[-1]) == number:
                    return process
    return None


def remove(work: Path) -> None:
    """Remove what guests have left; they must have ended."""
    for name in FOLDERS:
        folder = work / name
        if folder.exists():
            size_below(str(folder))  # opens up what was made unreadable
            shutil.rmtree(folder, ignore_errors=True)
