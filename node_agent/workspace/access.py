"""Decides how a node provides each directory of a workspace. The paths come from a user and are untrusted."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from computemesh.models.workspace import (
    AccessMode,
    DirectoryAccess,
    SharedDirectory,
    WorkspaceAccess,
    WorkspaceSpec,
    find_spec_problem,
    is_inside,
)
from computemesh.sandbox.layers import Sandbox

RESERVED_TREES = ("/proc", "/dev", "/sys", "/etc", "/run", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32")
"""No workspace can be mounted at or below these paths."""
RESERVED_DIRECTORIES = ("/tmp", "/scratch", "/task", "/worker")  # noqa: S108
"""Mount points of the sandbox, which a workspace must not cover."""


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The state of a node that decides its access to a workspace."""

    name: str
    mount_error: str
    """Why the node cannot mount a FUSE file system. Empty if it can."""
    is_client: bool
    """Whether the client runs on this machine, under the agent's account."""
    storage: Sequence[str] = ()
    """Directories that the owner has made readable for tasks."""
    private: Sequence[str] = ()
    """Paths of the mesh's keys and state."""


def select_access(spec: WorkspaceSpec, sandbox: Sandbox, node: NodeFacts) -> WorkspaceAccess:
    """Return the access that a worker in `sandbox` gets. `sandbox` must include the worker's environment."""
    storage = (*sandbox.writable, *node.storage)
    if find_spec_problem(spec):  # The driver rejects such a workspace.
        return WorkspaceAccess(node.name, "/", (), storage)
    scratch = tuple(filter(None, (str(sandbox.work), sandbox.tasks, sandbox.migratable_tasks)))
    directories = tuple(_select_mode(directory, sandbox, node) for directory in spec.directories)
    return WorkspaceAccess(node.name, spec.cwd, directories, storage, scratch)


def _select_mode(directory: SharedDirectory, sandbox: Sandbox, node: NodeFacts) -> DirectoryAccess:
    path, writable = directory.path, directory.writable
    if is_inside(path, sandbox.writable):
        return DirectoryAccess(path, writable, AccessMode.DIRECT)
    # A mount is preferred, because only the file server applies exclusions and publishes files atomically.
    if not (reason := node.mount_error or _find_conflict(path, sandbox)):
        return DirectoryAccess(path, writable, AccessMode.MOUNT)
    if node.is_client and not sandbox.layer.hides_files:
        return DirectoryAccess(path, writable, AccessMode.DIRECT)
    reserved = (*node.private, str(sandbox.work), *RESERVED_DIRECTORIES)
    if node.is_client and sandbox.user is None and not any(is_inside(other, (path,)) for other in reserved):
        return DirectoryAccess(path, writable, AccessMode.DIRECT)
    # The sandbox's user cannot write to the client's files, but can read those that the sandbox already has.
    if is_inside(path, node.storage) or (node.is_client and is_inside(path, sandbox.readable)):
        return DirectoryAccess(path, False, AccessMode.DIRECT)
    return DirectoryAccess(path, writable, AccessMode.NONE, reason)


def _find_conflict(path: str, sandbox: Sandbox) -> str:
    """Return why a mount at `path` would not work, or would hide files that the worker needs."""
    read_only = (*sandbox.system, *sandbox.readable)
    needed = (*read_only, *sandbox.writable, str(sandbox.work), *RESERVED_DIRECTORIES, sandbox.migratable_tasks or "/")
    for other in needed:
        if is_inside(other, (path,)):
            return f"the node has its own files in {other}"
    if is_inside(path, (*RESERVED_TREES, str(sandbox.work))):
        return "the node reserves this path"
    if is_inside(path, read_only) and (not Path(path).is_dir() or Path(path).resolve() != Path(path)):
        return "the path lies in a read-only directory of the node"
    return ""


def add_workspace(sandbox: Sandbox, access: WorkspaceAccess) -> Sandbox:
    """Return a sandbox that also contains the directories of `access`."""
    direct = [item for item in access.select(AccessMode.DIRECT) if not is_inside(item.path, sandbox.writable)]
    sandbox = sandbox.with_readable(item.path for item in direct if not item.writable)
    return replace(
        sandbox,
        writable=(*sandbox.writable, *(item.path for item in direct if item.writable)),
        mounts=tuple(item.path for item in access.select(AccessMode.MOUNT)),
    )
