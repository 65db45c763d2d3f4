"""File operations on directories that a build has written.

A build runs untrusted code, so these functions never follow a symbolic link below the paths that they are given. The
parents of those paths must not be writable by a sandbox.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

from computemesh.utils.directories import remove_tree

MAX_METADATA_SIZE = 2**24
"""Characters. This is enough for a RECORD file with about 100,000 entries."""
LIBRARY_DIRECTORY = "libraries"
"""The name of the node's library in the cache."""


def is_directory(path: Path) -> bool:
    """Return whether `path` is a directory and not a link to one."""
    try:
        return stat.S_ISDIR(path.lstat().st_mode) and not getattr(path.lstat(), "st_reparse_tag", 0)
    except OSError:
        return False


def create_directory(path: Path, mode: int = 0o755) -> Path:
    """Create a directory with `mode`, whatever the umask. An existing directory is left as it is."""
    with contextlib.suppress(FileExistsError):
        path.mkdir()
        path.chmod(mode)
    return path


def write_file(path: Path, data: bytes, mode: int = 0o644) -> Path:
    """Replace a file atomically, in a directory that no sandbox can write."""
    staging = path.with_name(f"{path.name}.{os.getpid()}")
    staging.touch(mode=0o600)
    staging.write_bytes(data)
    staging.chmod(mode)
    return staging.replace(path)


def find_directory(root: Path, *names: str) -> Path | None:
    """Return the directory ``root/names...``, unless it is missing or a component is a link."""
    for name in names:
        root /= name
        if not is_directory(root):
            return None
    return root


def read_text(path: Path, limit: int = MAX_METADATA_SIZE) -> str:
    """Return up to `limit` characters of a regular file, or an empty string for anything else."""
    try:
        flags = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
        with os.fdopen(os.open(path, flags), encoding="utf-8", errors="replace") as file:
            status = os.fstat(file.fileno())
            return file.read(min(status.st_size, limit)) if stat.S_ISREG(status.st_mode) else ""
    except OSError:
        return ""


def merge_directory(source: Path, target: Path) -> None:
    """Move the entries of `source` into `target`. Directories that exist in both, such as namespaces, are merged."""
    pending = [(source, target)]
    while pending:
        entry, destination = pending.pop()
        if is_directory(entry) and is_directory(destination):
            # Metadata is moved last.
            children = sorted(entry.iterdir(), key=lambda path: not path.name.endswith(".dist-info"))
            pending += [(child, destination / child.name) for child in children]
        else:
            remove_tree(destination)
            entry.rename(destination)
