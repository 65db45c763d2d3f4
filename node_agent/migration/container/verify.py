"""Verify the sandbox of a restored process before it runs.

CRIU runs as root and restores any credentials and mounts that the images specify. The result must match a container
started on this node. The ``find_*`` functions describe the first violation, or return an empty string.
*Images* are the files in which CRIU saved the process. A *container* isolates one migratable task (see `mounts`).
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.migration.container.mounts import ContainerConfig, list_external_mounts
from computemesh.node_agent.platforms.processes import walk_tree
from computemesh.sandbox import seccomp

CAPABILITY_SETS = ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")
PRIVATE_MOUNTS = {"/proc": ("proc", False), "/dev/shm": ("tmpfs", True)}  # noqa: S108
"""File system type of the mounts that are not bind mounts, and whether they are writable."""
NAMESPACES = ("pid", "mnt", "ipc")
_PTRACE_SEIZE, _PTRACE_INTERRUPT, _PTRACE_DETACH, _PTRACE_SECCOMP_GET_FILTER = 0x4206, 0x4207, 17, 0x420C
_WALL = 0x40000000  # Makes waitpid(2) accept threads.
_BPF_INSTRUCTION_SIZE = 8


def _read_seccomp_filters(thread: int) -> list[bytes]:
    """Return a thread's BPF programs. The kernel denies this if the caller has a seccomp filter itself."""
    _ptrace(_PTRACE_SEIZE, thread, 0, None)
    try:
        _ptrace(_PTRACE_INTERRUPT, thread, 0, None)
        os.waitpid(thread, _WALL)
        filters: list[bytes] = []
        while length := _get_filter_length(thread, len(filters)):
            program = ctypes.create_string_buffer(length * _BPF_INSTRUCTION_SIZE)
            _ptrace(_PTRACE_SECCOMP_GET_FILTER, thread, len(filters), program)
            filters.append(program.raw)
        return filters
    finally:
        _ptrace(_PTRACE_DETACH, thread, 0, None)


def _get_filter_length(thread: int, index: int) -> int:
    """Return the number of instructions in a filter, or 0 if it does not exist."""
    try:
        return _ptrace(_PTRACE_SECCOMP_GET_FILTER, thread, index, None)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EINVAL):
            return 0
        raise


def _ptrace(request: int, thread: int, address: int, data: ctypes.Array[ctypes.c_char] | None) -> int:
    ptrace = ctypes.CDLL(None, use_errno=True).ptrace
    ptrace.restype = ctypes.c_long
    ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
    result = int(ptrace(request, thread, address, data))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), f"process {thread}")
    return result


@dataclass(frozen=True, slots=True)
class MountEntry:
    """One line of ``/proc/PID/mountinfo``."""

    target: str
    writable: bool
    filesystem: str


def parse_mountinfo(table: str) -> list[MountEntry]:
    """Parse ``/proc/PID/mountinfo``."""
    mounts = []
    for line in table.splitlines():
        mount_fields, _, rest = line.partition(" - ")
        _, _, _, _, target, options, *_ = mount_fields.split()
        mounts.append(MountEntry(target, "rw" in options.split(","), rest.split()[0]))
    return mounts


def find_mount_violation(mounts: Iterable[MountEntry], expected: Mapping[str, bool]) -> str:
    """Check `mounts` against `expected`, which maps each allowed path to whether it may be writable."""
    for mount in mounts:
        filesystem, may_write = PRIVATE_MOUNTS.get(mount.target, (mount.filesystem, expected.get(mount.target)))
        if may_write is None or mount.filesystem != filesystem:
            return f"an unexpected mount of {mount.filesystem} at {mount.target}"
        if mount.writable and not may_write:
            return f"a writable {mount.target}"
    return ""


def find_privilege_violation(status: str, uid: int) -> str:
    """Check the credentials in a thread's ``/proc/PID/status``."""
    fields = {name: value.split() for name, _, value in (line.partition(":") for line in status.splitlines())}
    if any(int(fields[name][0], 16) for name in CAPABILITY_SETS):
        return "capabilities"
    if set(fields["Uid"] + fields["Gid"]) != {str(uid)}:
        return f"the user {fields['Uid'][0]}, group {fields['Gid'][0]} instead of {uid}"
    if fields["Groups"]:
        return f"the supplementary groups {', '.join(fields['Groups'])}"
    return "no_new_privs disabled" if fields["NoNewPrivs"] != ["1"] else ""


def find_device_violation(mode: int, device: int, allowed: Iterable[int]) -> str:
    """Check that an open file is neither a block device nor a character device outside `allowed`."""
    if stat.S_ISBLK(mode) or (stat.S_ISCHR(mode) and device not in allowed):
        return f"the device {os.major(device)}:{os.minor(device)} open"
    return ""


def find_violation(init_pid: int, container: ContainerConfig, directory: str) -> str:
    """Check the mounts, namespaces, devices, credentials and seccomp filters of a container."""
    externals = list_external_mounts(container, directory)
    writable = {bind.target: bind.writable for bind in container.binds} | {"/dev": False, "/": False, "/task": True}
    mounts = parse_mountinfo(Path(f"/proc/{init_pid}/mountinfo").read_text("utf-8"))
    if violation := find_mount_violation(mounts, writable):
        return violation
    for target, source in ({"/": f"{container.runtime_directory}/root"} | externals).items():
        if not os.path.samestat(Path(f"/proc/{init_pid}/root{target}").stat(), Path(source).stat()):
            return f"the wrong source mounted at {target}"
    allowed = {device.lstat().st_rdev for device in Path(container.runtime_directory, "dev").rglob("*")}
    for member in walk_tree(init_pid):
        for name in NAMESPACES:
            namespace = Path(f"/proc/{member}/ns/{name}").stat()
            if os.path.samestat(namespace, Path(f"/proc/self/ns/{name}").stat()):
                return f"the host's {name} namespace"
            if not os.path.samestat(namespace, Path(f"/proc/{init_pid}/ns/{name}").stat()):
                return f"two {name} namespaces"
        for descriptor in Path(f"/proc/{member}/fd").iterdir():
            status = descriptor.stat()
            if violation := find_device_violation(status.st_mode, status.st_rdev, allowed):
                return violation
        for thread in Path(f"/proc/{member}/task").iterdir():
            if violation := find_privilege_violation((thread / "status").read_text("utf-8"), container.uid):
                return violation
            if container.seccomp and seccomp.program() not in _read_seccomp_filters(int(thread.name)):
                return "a missing or different seccomp filter"
    return ""
