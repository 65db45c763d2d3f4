"""The workspace of migratable tasks.

A container cannot use the mount in the worker's sandbox. The helper therefore mounts the workspace again, and runs this
module as its server. The server stays on the node, and CRIU treats the mount as external.

The helper is the root process that runs CRIU for an agent. A container isolates one migratable task (see `mounts`).
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import msgspec

from computemesh.models.workspace import WORKSPACE_VARIABLE, AccessMode, DirectoryAccess, WorkspaceAccess, is_inside
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.environment import CREDENTIALS_DIRECTORY, RUNTIME_MOUNT
from computemesh.node_agent.migration.container.mounts import TASK_MOUNT, WORKER_MOUNT, Bind, ContainerConfig, enter
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.workspace.access import RESERVED_DIRECTORIES, RESERVED_TREES
from computemesh.node_agent.workspace.mount import find_fuse_library, mount_fuse
from computemesh.sandbox.layers import FUSE_DEVICE

MODULE = "computemesh.node_agent.migration.container.workspace"


def find_conflict(path: str, container: ContainerConfig, privileged: bool) -> str:
    """Return why containers cannot have a mount at `path`, or an empty string."""
    targets = [bind.target for bind in container.binds]
    if not path.startswith("/") or path.startswith("//") or os.path.normpath(path) != path or "]" in path:
        return "CRIU does not support its path"
    covers = any(is_inside(other, (path,)) for other in (*targets, *RESERVED_DIRECTORIES, "/var/tmp"))  # noqa: S108
    # In a directory of an unprivileged agent, a symbolic link could redirect root's mount.
    nested = is_inside(path, targets) and not (
        privileged and Path(path).is_dir() and Path(path).resolve() == Path(path)
    )
    links = (link for link, _ in container.symlinks)
    if covers or nested or is_inside(path, (*RESERVED_TREES, TASK_MOUNT, WORKER_MOUNT, *links)):
        return "it overlaps with the files of migratable tasks"
    return ""


def select_container_access(access: WorkspaceAccess, container: ContainerConfig, privileged: bool) -> WorkspaceAccess:
    """Return the access of the migratable tasks of a worker that has `access`."""
    can_mount = find_fuse_library() and Path(FUSE_DEVICE).exists()

    def select(directory: DirectoryAccess) -> DirectoryAccess:
        binds = (bind.target for bind in container.binds if bind.writable or not directory.writable)
        if directory.mode is AccessMode.DIRECT and is_inside(directory.path, binds):
            return directory
        reason = find_conflict(directory.path, container, privileged) if can_mount else "the node has no FUSE"
        return replace(directory, mode=AccessMode.NONE if reason else AccessMode.MOUNT, reason=reason)

    scratch = (TASK_MOUNT, WORKER_MOUNT, RUNTIME_MOUNT)
    return replace(access, directories=tuple(map(select, access.directories)), scratch=scratch)


def add_access(container: ContainerConfig, access: WorkspaceAccess) -> ContainerConfig:
    """Return a configuration whose tasks have `access`."""
    variables = {**container.environment, WORKSPACE_VARIABLE: msgspec.json.encode(access).decode()}
    paths = tuple(directory.path for directory in access.select(AccessMode.MOUNT))
    return replace(container, environment=variables, workspace=paths, cwd=access.cwd)


def check_workspace(container: ContainerConfig, privileged: bool) -> None:
    """Raise `MigrationError` unless the helper may mount the directories that an agent has requested."""
    for index, path in enumerate(container.workspace):
        nested = is_inside(path, container.workspace[:index] + container.workspace[index + 1 :])
        if reason := "it lies inside another one" if nested else find_conflict(path, container, privileged):
            raise MigrationError(f"cannot mount the workspace directory {path!r}, because {reason}")


def mount_workspace(container: ContainerConfig, module_command: Sequence[str]) -> ContainerConfig:
    """Mount the workspace in the helper's namespace and start its servers. Return `container` with the new binds."""
    binds = []
    for index, path in enumerate(container.workspace):
        source = Path(container.runtime_directory, f"workspace-{index}")
        source.mkdir()
        device = mount_fuse(str(source), container.uid, container.uid, allow_other=True)  # CRIU runs as root.
        try:
            server = subprocess.Popen(
                [*module_command, MODULE, path, str(device)], stdin=subprocess.PIPE, pass_fds=[device]
            )
        finally:
            os.close(device)
        if server.stdin is not None:
            with server.stdin:
                server.stdin.write(msgspec.json.encode(container))
        binds.append(Bind(str(source), path, writable=True))
    return replace(container, binds=(*container.binds, *binds))


def _main() -> None:
    # These modules import fcntl, and the agent also imports this module on Windows.
    from computemesh.node_agent.migration.container.launcher import drop_to_task_user
    from computemesh.node_agent.workspace import filesystem

    container = msgspec.json.decode(sys.stdin.buffer.read(), type=ContainerConfig)
    # The container's files belong to the user, so all code is loaded first.
    filesystem.load_library(find_fuse_library())
    for module in ("encodings.idna", "concurrent.futures.thread", "resource"):
        import_module(module)
    sys.path.clear()
    # The server keeps the helper's PID namespace, in which the kernel identifies the callers.
    namespaces.unshare(namespaces.CLONE_NEWNS)
    empty = Path(container.runtime_directory, "empty")
    empty.mkdir(exist_ok=True)
    drop_to_task_user(container, lambda: enter(container, str(empty)))
    filesystem.serve(sys.argv[1], int(sys.argv[2]), container.cwd, Path(RUNTIME_MOUNT, CREDENTIALS_DIRECTORY))


if __name__ == "__main__":
    _main()
