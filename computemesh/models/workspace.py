"""The directories that a client shares with its cluster, and a node's access to them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

WORKSPACE_VARIABLE = "COMPUTEMESH_WORKSPACE"
"""Holds the `WorkspaceAccess` as JSON. The agent sets it for the worker and its descendants."""
MAX_DIRECTORIES = 16
MAX_PATH_LENGTH = 1024


@dataclass(frozen=True, slots=True)
class SharedDirectory:
    """A directory of the client. `path` is absolute and has no symbolic links."""

    path: str
    writable: bool = True


@dataclass(frozen=True, slots=True)
class WorkspaceSpec:
    """A client's workspace. Only clients with equal workspaces share a cluster."""

    origin: str
    """Identifies the client's machine, its account and its exclusions."""
    cwd: str
    """The working directory of tasks."""
    directories: tuple[SharedDirectory, ...] = ()
    """None of them contains another one."""


class AccessMode(StrEnum):
    """How a node provides a shared directory."""

    MOUNT = "mount"  # A FUSE file system forwards each access to the client.
    DIRECT = "direct"  # The node has the directory itself, because it is the client's machine or has shared storage.
    NONE = "none"


@dataclass(frozen=True, slots=True)
class DirectoryAccess:
    """A node's access to one shared directory. `reason` explains `AccessMode.NONE`."""

    path: str
    writable: bool
    mode: AccessMode
    reason: str = ""


@dataclass(frozen=True, slots=True)
class WorkspaceAccess:
    """A node's access to a workspace."""

    node: str
    cwd: str
    directories: tuple[DirectoryAccess, ...] = ()
    storage: tuple[str, ...] = ()
    """Directories outside the workspace that the node's owner has given to tasks."""
    scratch: tuple[str, ...] = ()
    """Directories in which the worker and its tasks keep their own files."""

    def find(self, path: str) -> DirectoryAccess | None:
        """Return the directory that contains the normalized absolute `path`."""
        return next((directory for directory in self.directories if is_inside(path, (directory.path,))), None)

    def select(self, mode: AccessMode) -> tuple[DirectoryAccess, ...]:
        """Return the directories that have this mode."""
        return tuple(directory for directory in self.directories if directory.mode is mode)

    def provides(self, path: str) -> bool:
        """Return whether tasks can use the client's `path`."""
        directory = self.find(path)
        return is_inside(path, self.storage) if directory is None else directory.mode is not AccessMode.NONE


def is_inside(path: str, directories: Iterable[str]) -> bool:
    """Return whether `path` is one of `directories` or lies below one. All paths are normalized POSIX paths."""
    return f"{path}/".startswith(tuple(f"{directory.rstrip('/')}/" for directory in directories))


def find_spec_problem(spec: WorkspaceSpec) -> str:
    """Return why a workspace is invalid, or an empty string. Nodes use its paths as mount points."""
    paths = [directory.path for directory in spec.directories]
    if len(paths) > MAX_DIRECTORIES:
        return f"it has {len(paths)} directories, and the limit is {MAX_DIRECTORIES}"
    if not (spec.origin.isascii() and spec.origin.isalnum() and len(spec.origin) <= 64):
        return f"its origin {spec.origin!r:.100} is not a hash"
    for path in paths if spec.cwd == "/" else (spec.cwd, *paths):
        first, *names = path.split("/")
        if first or not names or {"", ".", ".."} & set(names) or len(path) > MAX_PATH_LENGTH or not path.isprintable():
            return f"{path!r:.200} is not a normalized absolute path of printable characters below the root directory"
    for index, path in enumerate(paths):
        if is_inside(path, paths[:index] + paths[index + 1 :]):
            return f"{path} lies inside another of its directories"
    return ""
