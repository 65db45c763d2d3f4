"""Decide who may use the migration service, and restrict the containers that unprivileged agents request.

The helper is the root process that runs CRIU for an agent. A container isolates one migratable task.
"""

from __future__ import annotations

import fcntl
import os
import re
import socket
import stat
import struct
import time
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container import mounts
from computemesh.node_agent.migration.container.mounts import Bind, ContainerConfig
from computemesh.node_agent.migration.container.verify import parse_mountinfo
from computemesh.node_agent.migration.helper.settings import (
    BINDS_MOUNT_POINT,
    CONTAINER_MOUNT_POINT,
    TASKS_DIRECTORY,
    settings_path,
    user_directory,
)
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.sandbox.layers import SYSTEM
from computemesh.utils.directories import remove_tree

MAX_CONNECTIONS_PER_USER = 64
"""An agent has one connection for each allocation."""
LOCK_TIMEOUT = 10.0
"""Seconds to wait for an agent's previous helper to release the task directory."""
RESERVED_PATHS = (*SYSTEM, "/etc", "/proc", "/dev", "/run", "/tmp", "/var/tmp", str(TASKS_DIRECTORY), mounts.TASK_MOUNT)  # noqa: S108
"""Paths in a container that an unprivileged agent may not mount over."""
_AGENT_DIRECTORY_NAME = re.compile(r"[0-9a-f]{8}")
_SO_PEERGROUPS = 59  # From <asm-generic/socket.h>.


@dataclass(frozen=True, slots=True)
class Caller:
    """Credentials of a connected process, as reported by the kernel."""

    pid: int
    uid: int
    gid: int
    groups: tuple[int, ...] = ()

    @classmethod
    def from_socket(cls, sock: socket.socket) -> Caller:
        """Identify the peer of a Unix socket."""
        pid, uid, gid = struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        groups = sock.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, 1024)
        return cls(pid, uid, gid, struct.unpack(f"{len(groups) // 4}I", groups))

    def is_sandboxed(self) -> bool:
        """Return whether the caller has more seccomp filters than this process, as tasks do."""
        return _count_seccomp_filters(self.pid) > _count_seccomp_filters(os.getpid())

    def is_privileged(self, credential_fd: int | None) -> bool:
        """Return whether the caller is root and has sent a readable descriptor of the settings file.

        User ID 0 is not enough, because some sandboxes run tasks under it. A process that can read the HMAC key can
        forge snapshots, so it gains nothing by being trusted.
        """
        if self.uid != 0 or credential_fd is None:
            return False
        return os.path.samestat(os.fstat(credential_fd), settings_path().stat()) and bool(os.pread(credential_fd, 1, 0))


def rejection_reason(uid: int, enabled_uids: Container[int], sandboxed: bool, connections: int) -> str:
    """Return why a user with this many open `connections` may not connect, or an empty string."""
    if uid not in enabled_uids:
        return f"migration is not enabled for user {uid}. Run `sudo mesh doctor --enable-migration`"
    if sandboxed:
        return "sandboxed processes may not use the migration service"
    if uid != 0 and connections >= MAX_CONNECTIONS_PER_USER:
        return f"user {uid} already has {connections} connections to the migration service"
    return ""


def is_allowed_target(target: str) -> bool:
    """Return whether `target` is a normalized absolute path that does not overlap with a reserved path."""
    if not target.startswith("/") or target.startswith("//") or os.path.normpath(target) != target:
        return False
    if "]" in target:  # It would end the path in CRIU's ``mnt[TARGET]:SOURCE`` option.
        return False
    return not any(Path(target).is_relative_to(path) or Path(path).is_relative_to(target) for path in RESERVED_PATHS)


def has_submounts(directory: str, mountinfo: str) -> bool:
    """Return whether the text of ``/proc/PID/mountinfo`` lists a mount below `directory`."""
    for character in "\\ \t\n":  # mountinfo escapes these in octal.
        directory = directory.replace(character, f"\\{ord(character):03o}")
    prefix = f"{directory.rstrip('/')}/"
    return any(mount.target.startswith(prefix) and mount.target != "/" for mount in parse_mountinfo(mountinfo))


@contextmanager
def restrict_container(requested: ContainerConfig, caller: Caller, task_uid: int) -> Iterator[ContainerConfig]:
    """Yield a version of `requested` that gives the caller no additional privileges.

    `task_uid` selects the caller's range of user IDs (see `mounts.derive_task_uid`).
    Moves this process, which must be single-threaded, to a new mount namespace. Removes the task directory on exit.

    Raises
    ------
    MigrationError
        If the caller may not use a requested directory.
    """
    with _lock_tasks_directory(Path(requested.tasks_directory).parent.name, caller.uid) as tasks:
        namespaces.unshare(namespaces.CLONE_NEWNS)
        namespaces.mount("", "/", flags=namespaces.MS_REC | namespaces.MS_SLAVE)
        # The agent may omit system directories, for example one that contains its keys.
        binds = mounts.select_binds(
            {bind.target: False for bind in requested.binds if bind.target in mounts.SYSTEM_BINDS}
        )
        user_binds = [bind for bind in requested.binds if bind.target not in mounts.SYSTEM_BINDS]
        binds += _pin_sources(user_binds, caller)
        # A nested mount point lies in the caller's directory, where a symlink could redirect root's mount to any path.
        for outer, inner in permutations((Path(bind.target) for bind in user_binds), 2):
            if inner.is_relative_to(outer):
                raise MigrationError(
                    f"directories that are shared with tasks must not nest: {inner} is inside {outer}. "
                    "Change computemesh.agent.task-limits"
                )
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        yield replace(
            requested,
            runtime_directory=str(CONTAINER_MOUNT_POINT),
            tasks_directory=str(tasks),
            uid=mounts.derive_task_uid(task_uid, requested.user),
            worker_gid=caller.gid,
            binds=tuple(sorted(binds, key=lambda bind: bind.target)),
            symlinks=mounts.list_system_symlinks(),
            shm_size=min(requested.shm_size, memory),
            max_image_size=min(requested.max_image_size, memory),
            seccomp=True,
        )


def _count_seccomp_filters(pid: int) -> int:
    match = re.search(rb"^Seccomp_filters:\s*(\d+)", Path(f"/proc/{pid}/status").read_bytes(), re.MULTILINE)
    return int(match[1]) if match else 0


def _pin_sources(binds: Iterable[Bind], caller: Caller) -> tuple[Bind, ...]:
    """Open each source as the caller and mount it at a private path, so that it cannot be swapped after the check."""
    os.setgroups(caller.groups)
    os.setegid(caller.gid)
    os.seteuid(caller.uid)
    try:
        sources = [(bind, _open_source(bind)) for bind in binds]
    except OSError as error:
        raise MigrationError(f"cannot mount {error.filename} for tasks: {error.strerror}") from None
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups([])
    BINDS_MOUNT_POINT.mkdir(mode=0o700, exist_ok=True)
    flags = namespaces.MS_NOSUID | namespaces.MS_NODEV
    namespaces.mount("tmpfs", str(BINDS_MOUNT_POINT), "tmpfs", flags, "mode=700,size=1m")
    pinned = []
    for index, (bind, fd) in enumerate(sources):
        mount_point = BINDS_MOUNT_POINT / str(index)
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            mount_point.mkdir()
        else:
            mount_point.touch()
        namespaces.mount(f"/proc/self/fd/{fd}", str(mount_point), flags=namespaces.MS_BIND)
        os.close(fd)
        pinned.append(replace(bind, source=str(mount_point)))
    return tuple(pinned)


def _open_source(bind: Bind) -> int:
    if not is_allowed_target(bind.target):
        raise MigrationError(f"{bind.target} is not allowed as a mount point for tasks")
    fd = os.open(bind.source, os.O_PATH | os.O_CLOEXEC)
    path = Path(f"/proc/self/fd/{fd}")
    if not os.access(path, os.R_OK | (os.W_OK if bind.writable else 0), effective_ids=True):
        raise MigrationError(f"user {os.geteuid()} has no access to {bind.source}")
    # A non-recursive bind mount would reveal the files that the submounts hide.
    if has_submounts(str(path.readlink()), Path("/proc/self/mountinfo").read_text("utf-8")):
        raise MigrationError(f"cannot mount {bind.source} for tasks, because it contains other mounts")
    return fd


@contextmanager
def _lock_tasks_directory(name: str, uid: int) -> Iterator[Path]:
    if not _AGENT_DIRECTORY_NAME.fullmatch(name):
        raise MigrationError(f"invalid agent directory name {name!r}")
    directory, deadline = user_directory(uid) / name, time.monotonic() + LOCK_TIMEOUT
    while True:
        directory.mkdir(mode=0o711, exist_ok=True)
        lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        with suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The previous holder may have removed the directory.
            if os.path.samestat(os.fstat(lock), directory.stat()):
                break
        os.close(lock)
        if time.monotonic() > deadline:
            raise MigrationError(f"{directory} is in use by another agent")
        time.sleep(0.02)
    try:
        # Clean up after a helper that was killed.
        mounts.kill_orphans(directory / "tasks")
        for leftover in directory.iterdir():
            remove_tree(leftover)
        (directory / "tasks").mkdir(mode=0o711)
        yield directory / "tasks"
    finally:
        remove_tree(directory)
        os.close(lock)
