"""Measure and remove the scratch files of a sandbox."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterable
from pathlib import Path

SUBDIRECTORIES = ("tasks", "tmp", "home", "worker")
"""Contents of the work directory: per-task directories, /tmp, the home directory and Dask's local directory."""


def usage(work: Path) -> dict[str, int]:
    """Return the disk usage in bytes per subdirectory of `work`, with one entry per task process (``tasks/123``)."""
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
    """Return the disk usage of `directory` in bytes. Files that disappear during the scan are ignored."""
    total, pending = 0, [directory]
    while pending:
        for entry in _entries(pending.pop()):
            with contextlib.suppress(OSError):
                info = entry.stat(follow_symlinks=False)
                # st_blocks counts units of 512 bytes on every file system. Windows does not have it.
                total += info.st_blocks * 512 if hasattr(info, "st_blocks") else info.st_size
                if stat.S_ISDIR(info.st_mode):
                    pending.append(entry.path)
    return total


def _entries(directory: str) -> list[os.DirEntry[str]]:
    for _ in range(2):  # Retry once after restoring access.
        try:
            with os.scandir(directory) as entries:
                return list(entries)
        except PermissionError:
            # A task must not evade the disk limit by making a directory unreadable.
            if not _make_readable(directory):
                return []
        except OSError:
            return []
    return []


def _make_readable(directory: str) -> bool:
    """Reset a directory's mode without following symbolic links. Return whether that succeeded."""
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


def find_host_pid(namespace_pid: int, pids: Iterable[int]) -> int | None:
    """Return the member of `pids` whose ID in its innermost PID namespace is `namespace_pid`."""
    for pid in pids:
        with contextlib.suppress(OSError, ValueError, IndexError):
            for line in Path(f"/proc/{pid}/status").read_bytes().splitlines():
                if line.startswith(b"NSpid:") and int(line.split()[-1]) == namespace_pid:
                    return pid
    return None


def remove(work: Path) -> None:
    """Remove all scratch files. The sandboxed processes must have exited."""
    for name in SUBDIRECTORIES:
        directory = work / name
        if directory.exists():
            directory_size(str(directory))  # The scan restores access to unreadable directories.
            shutil.rmtree(directory, ignore_errors=True)
