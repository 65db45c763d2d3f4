"""Directories that tests share with their tasks."""

from __future__ import annotations

from pathlib import Path

REPOSITORY = Path(__file__).parents[1]


def make_accessible(folder: Path) -> None:
    """Let other users enter one of pytest's private directories. The tasks of a root agent have another user ID."""
    for each in (folder, *folder.parents[:3]):
        if not each.stat().st_mode & 0o001 and (each == folder or each.name.startswith(("pytest-", "popen-"))):
            each.chmod(0o755)
