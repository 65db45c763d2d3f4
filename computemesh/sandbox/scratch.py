"""Measure and remove the scratch files of a sandbox."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from computemesh.utils.directories import measure_size, remove_tree

SUBDIRECTORIES = ("tasks", "tmp", "home", "worker")
"""Contents of the work directory: per-task directories, /tmp, the home directory and Dask's local directory."""


def usage(work: Path) -> dict[str, int]:
    """Return the disk usage in bytes per subdirectory of `work`, with one entry per task process (``tasks/123``)."""
    sizes: dict[str, int] = {}
    for name in SUBDIRECTORIES:
        if name == "tasks":
            with contextlib.suppress(OSError):
                for entry in os.scandir(work / name):
                    sizes[f"tasks/{entry.name}"] = measure_size(Path(entry.path))
        else:
            sizes[name] = measure_size(work / name)
    return sizes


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
        remove_tree(work / name)
