"""Paths, settings and file permissions of the migration service, which forks one root *helper* per agent."""

from __future__ import annotations

import os
import stat
import struct
import zlib
from pathlib import Path

import msgspec

from computemesh.node_agent.migration import MigrationError

PRIVATE_DIRECTORY_VARIABLE = "COMPUTEMESH_MIGRATION_SERVICE"
"""Environment variable with the directory of a private service, which tests use instead of the installed one."""
INSTALL_DIRECTORY = Path("/usr/local/lib/computemesh-migration")
RUNTIME_DIRECTORY = Path("/run/computemesh-migration")
STATE_DIRECTORY = Path("/var/lib/computemesh")
TASKS_DIRECTORY = STATE_DIRECTORY / "tasks"
"""Holds the task directories of unprivileged agents, as ``UID/ALLOCATION/tasks``."""
# Each helper mounts over these two directories in its own mount namespace. Never remove them recursively, because a
# user's files may be mounted there.
CONTAINER_MOUNT_POINT = STATE_DIRECTORY / "container"
BINDS_MOUNT_POINT = STATE_DIRECTORY / "binds"

# From <linux/posix_acl.h> and <linux/posix_acl_xattr.h>.
_ACL_VERSION = 2
_ACL_USER_OBJ, _ACL_USER, _ACL_GROUP_OBJ, _ACL_MASK, _ACL_OTHER = 1, 2, 4, 16, 32
_ACL_UNDEFINED_ID = 0xFFFFFFFF


class ServiceSettings(msgspec.Struct, frozen=True):
    """Contents of the settings file, which only root can read."""

    key: str
    """The HMAC key in hexadecimal. Nodes exchange tasks only if they have the same key."""
    task_uids: dict[int, int]
    """Maps each unprivileged user who may use the service to the `base` of `derive_task_uid` for their tasks."""
    installed_criu: bool = False
    """Whether CRIU was installed with the service, and is therefore removed with it."""


def private_directory() -> Path | None:
    """Return the directory of the private service, or None to use the installed service."""
    directory = os.environ.get(PRIVATE_DIRECTORY_VARIABLE)
    return Path(directory) if directory else None


def socket_path() -> Path:
    """Return the path of the service's Unix socket."""
    return (private_directory() or RUNTIME_DIRECTORY) / "socket"


def settings_path() -> Path:
    """Return the path of the settings file."""
    return (private_directory() or STATE_DIRECTORY) / "migration.json"


def load_settings() -> ServiceSettings:
    """Read the settings file, or raise `MigrationError`."""
    try:
        return msgspec.json.decode(settings_path().read_bytes(), type=ServiceSettings)
    except (OSError, msgspec.DecodeError) as error:
        raise MigrationError(f"cannot read {settings_path()}: {error}") from None


def user_directory(uid: int) -> Path:
    """Return the directory that holds the migratable tasks of a user's agents."""
    return TASKS_DIRECTORY / str(uid)


def agent_tasks_directory(allocation_path: str) -> str:
    """Return the task directory for an allocation of this user's agent, given any path that is unique to it."""
    return str(user_directory(os.getuid()) / f"{zlib.crc32(allocation_path.encode()):08x}" / "tasks")


def find_unsafe_component(path: Path) -> Path | None:
    """Return `path` or its nearest parent that a user other than root can modify, if any."""
    for component in (path, *path.parents):
        status = component.lstat()
        writable = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not status.st_mode & stat.S_ISVTX
        if status.st_uid != 0 or (writable and not stat.S_ISLNK(status.st_mode)):
            return component
    return None


def grant_access(directory: Path, uid: int, permissions: int) -> None:
    """Restrict a directory to its owner and to `uid`, who gets `permissions` such as ``os.R_OK | os.X_OK``.

    Raises
    ------
    OSError
        If the file system does not support POSIX ACLs.
    """
    entries = [
        (_ACL_USER_OBJ, 0o7, _ACL_UNDEFINED_ID),
        (_ACL_USER, permissions, uid),
        (_ACL_GROUP_OBJ, 0, _ACL_UNDEFINED_ID),
        (_ACL_MASK, permissions, _ACL_UNDEFINED_ID),
        (_ACL_OTHER, 0, _ACL_UNDEFINED_ID),
    ]
    acl = struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    os.setxattr(directory, "system.posix_acl_access", acl)
