"""Proof that a workspace belongs to the account that runs an agent.

A client names its directories itself, so an agent must not expose them just because they exist. The client therefore
leaves a *grant* in a directory that only its account can write to. Sandboxed tasks have no access to that directory.
"""

from __future__ import annotations

import hashlib
import os
import stat
from contextlib import suppress
from pathlib import Path

from computemesh.models.workspace import WorkspaceSpec


def _get_grant_file(user: str, spec: WorkspaceSpec) -> Path:
    # TMPDIR and HOME can differ between a notebook and a service of the same account.
    directory = Path(f"/tmp/computemesh-workspaces-{os.geteuid()}")  # noqa: S108 - `_is_private` checks it
    return directory / hashlib.sha256(repr((user, spec)).encode()).hexdigest()


def _is_private(directory: Path) -> bool:
    status = directory.lstat()
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def grant(user: str, spec: WorkspaceSpec) -> None:
    """Allow this account's agents to give the directories of `spec` to the mesh user `user`, if that is possible."""
    file = _get_grant_file(user, spec)
    with suppress(OSError):
        file.parent.mkdir(mode=0o700, exist_ok=True)
        if _is_private(file.parent):
            file.touch()


def is_granted(user: str, spec: WorkspaceSpec) -> bool:
    """Return whether this account has called `grant` on this machine."""
    if os.name != "posix":
        return False
    file = _get_grant_file(user, spec)
    with suppress(OSError):
        return _is_private(file.parent) and file.exists()
    return False
