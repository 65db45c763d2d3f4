"""What root has enabled on this machine, so that agents of ordinary users can move running tasks too: where it lies."""

from __future__ import annotations

import os
import stat
import struct
import zlib
from pathlib import Path

import msgspec

from computemesh.node_agent.migration import MigrationError

SOCKET = Path("/run/computemesh-mover/socket")
"""On which the mover's service listens."""
SETTINGS = Path("/var/lib/computemesh/migration.json")
CAPSULES = Path("/var/lib/computemesh/capsules")
"""Where such agents' capsules have their folders: one a user, and in it one an agent."""
PLACE, SHOWN = Path("/var/lib/computemesh/place"), Path("/var/lib/computemesh/shown")
"""Over which each mover has mounts of its own. Nothing is ever removed there: another's files may be mounted."""
PROGRAM = Path("/usr/local/lib/computemesh-mover")
"""Root's own copy of the service."""


class Settings(msgspec.Struct, frozen=True):
    """Root's alone to read."""

    key: str
    """In hex, the same on all machines that exchange tasks: proves that root's own program made an image."""
    users: dict[int, int]
    """Whose agents may ask, and who their capsules are."""
    brought: bool = False
    """CRIU was brought with it."""


def settings() -> Settings:
    """Return what was enabled.

    Raises:
        MigrationError: nothing, or not for this user to know.
    """
    try:
        return msgspec.json.decode(SETTINGS.read_bytes(), type=Settings)
    except (OSError, msgspec.DecodeError) as error:
        raise MigrationError(f"{SETTINGS} cannot be read: {error}") from None


def is_service(program: str) -> bool:
    """Return whether capsules are moved by the service, and not by a child of the agent that runs CRIU's `program`."""
    return program == str(SOCKET)


def folder_of(user: int) -> Path:
    """Return where a user's capsules are, which that user's workers must see."""
    return CAPSULES / str(user)


def tasks_of(place: str) -> str:
    """Return where the capsules of this user's agent with the folder `place` are."""
    return str(folder_of(os.getuid()) / f"{zlib.crc32(place.encode()):08x}" / "tasks")


def seen() -> str:
    """Return the folder that workers of this user's must see for it; empty where it is not enabled for them."""
    own = folder_of(os.getuid()) if hasattr(os, "getuid") else None
    return str(own) if own is not None and own.exists() else ""


# What root runs must be root's alone to change; some folders are open for one certain user.


_ACCESS = "system.posix_acl_access"
_VERSION = 2
_OWNER, _USER, _GROUP, _MASK, _OTHERS = 1, 2, 4, 16, 32
_NOBODY = 0xFFFFFFFF
PASS, READ, _ALL = 1, 5, 7


def changeable(place: Path) -> str:
    """Return which part of the way to `place` somebody else than root can change; empty when there is none."""
    for part in (place, *place.parents):
        about = part.lstat()
        open_to_others = about.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not about.st_mode & stat.S_ISVTX
        if about.st_uid != 0 or (open_to_others and not stat.S_ISLNK(about.st_mode)):
            return str(part)
    return ""


def open_for(folder: Path, user: int, rights: int) -> None:
    """Let `user`, beside its owner, read `folder` or only `PASS` through it to what is in it; nobody else may.

    Raises:
        OSError: its file system has no lists of users.
    """
    rows = [(_OWNER, _ALL, _NOBODY), (_USER, rights, user)]
    rows += [(_GROUP, 0, _NOBODY), (_MASK, rights, _NOBODY), (_OTHERS, 0, _NOBODY)]
    listed = b"".join(struct.pack("<HHI", *row) for row in rows)
    os.setxattr(folder, _ACCESS, struct.pack("<I", _VERSION) + listed)
