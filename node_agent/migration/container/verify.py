"""Looks at processes that CRIU has made from another machine's images, before any of them runs.

An image says who its processes are, what they may do and what is mounted for them, and CRIU, which is root, does as it
says. So what came of it is compared with what a capsule started here would be.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.migration.container.mounts import House, externals
from computemesh.node_agent.platforms.processes import walk_tree
from computemesh.sandbox import seccomp

# Which system calls another process may use, as the kernel itself says: the programs that filter a thread's.


_SEIZE, _INTERRUPT, _DETACH, _GET_FILTER = 0x4206, 0x4207, 17, 0x420C
_WAIT_FOR_THREADS = 0x40000000
_INSTRUCTION = 8
"""Bytes."""


def filters_of(thread: int) -> list[bytes]:
    """Return the programs that filter a thread's system calls; it stands still meanwhile, and then as before.

    Raises:
        OSError: the kernel does not say, as to a process whose own calls are filtered.
    """
    _trace(_SEIZE, thread, 0, None)
    try:
        _trace(_INTERRUPT, thread, 0, None)
        os.waitpid(thread, _WAIT_FOR_THREADS)
        found: list[bytes] = []
        while length := _length(thread, len(found)):
            program = ctypes.create_string_buffer(length * _INSTRUCTION)
            _trace(_GET_FILTER, thread, len(found), program)
            found.append(program.raw)
        return found
    finally:
        _trace(_DETACH, thread, 0, None)


def _length(thread: int, number: int) -> int:
    """Return how many instructions a thread's filter has; 0 when it has no further one."""
    try:
        return _trace(_GET_FILTER, thread, number, None)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EINVAL):
            return 0
        raise


def _trace(request: int, thread: int, address: int, data: ctypes.Array[ctypes.c_char] | None) -> int:
    call = ctypes.CDLL(None, use_errno=True).ptrace
    call.restype = ctypes.c_long
    call.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
    result = int(call(request, thread, address, data))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), f"process {thread}")
    return result


NO_RIGHTS = ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")
OWN_MOUNTS = {"/proc": ("proc", False), "/dev/shm": ("tmpfs", True)}  # noqa: S108
"""What a capsule has mounted that is nobody else's: its kind, and whether it may write there."""
NAMESPACES = ("pid", "mnt", "ipc")


@dataclass(frozen=True, slots=True)
class Mounted:
    """One line of a process's table of mounts."""

    target: str
    writable: bool
    kind: str


def mounts_in(table: str) -> list[Mounted]:
    """Read ``/proc/PID/mountinfo``."""
    found = []
    for line in table.splitlines():
        own, _, rest = line.partition(" - ")
        fields = own.split()
        found.append(Mounted(fields[4], "rw" in fields[5].split(","), rest.split()[0]))
    return found


def strange_mounts(found: Iterable[Mounted], expected: Mapping[str, bool]) -> str:
    """Return what is mounted that should not be, or can be written and should not; empty when all is well.

    `expected` says of each folder that the machine gives whether it may be written.
    """
    for mount in found:
        own = OWN_MOUNTS.get(mount.target)
        allowed = own[1] if own is not None else expected.get(mount.target)
        if allowed is None or (own is not None and mount.kind != own[0]):
            return f"a {mount.kind} at {mount.target} that no capsule has"
        if mount.writable and not allowed:
            return f"a writable {mount.target}"
    return ""


def strange_rights(status: str, user: int) -> str:
    """Return what a thread may do that a capsule's may not, from its ``status`` in /proc; empty when all is well."""
    said = {name: value.split() for name, _, value in (line.partition(":") for line in status.splitlines())}
    if any(int(said[name][0], 16) for name in NO_RIGHTS):
        return "capabilities"
    if set(said["Uid"] + said["Gid"]) != {str(user)}:
        return f"the user {said['Uid'][0]}, group {said['Gid'][0]} instead of {user}"
    if said["Groups"]:
        return f"the supplementary groups {', '.join(said['Groups'])}"
    return "a way to new rights" if said["NoNewPrivs"] != ["1"] else ""


def strange_device(mode: int, device: int, allowed: Iterable[int]) -> str:
    """Return what device an open file is that no capsule has; empty when it is none."""
    if stat.S_ISBLK(mode) or (stat.S_ISCHR(mode) and device not in allowed):
        return f"the device {os.major(device)}:{os.minor(device)}"
    return ""


def strange(process: int, house: House, folder: str) -> str:
    """Return what about the capsule that `process` is the first of is not as here; empty when all is well."""
    given = externals(house, folder)
    writable = {bind.target: bind.writable for bind in house.binds} | {"/dev": False, "/": False, "/task": True}
    if found := strange_mounts(mounts_in(Path(f"/proc/{process}/mountinfo").read_text("utf-8")), writable):
        return found
    for target, source in ({"/": f"{house.place}/root"} | given).items():
        if not os.path.samestat(Path(f"/proc/{process}/root{target}").stat(), Path(source).stat()):
            return f"another {target}"
    allowed = {each.lstat().st_rdev for each in Path(house.place, "dev").rglob("*")}
    for each in walk_tree(process):
        for name in NAMESPACES:
            own = Path(f"/proc/{each}/ns/{name}").stat()
            if os.path.samestat(own, Path(f"/proc/self/ns/{name}").stat()):
                return f"the machine's own {name} namespace"
            if not os.path.samestat(own, Path(f"/proc/{process}/ns/{name}").stat()):
                return f"two {name} namespaces"
        for descriptor in Path(f"/proc/{each}/fd").iterdir():
            about = descriptor.stat()
            if found := strange_device(about.st_mode, about.st_rdev, allowed):
                return found
        for thread in Path(f"/proc/{each}/task").iterdir():
            if found := strange_rights((thread / "status").read_text("utf-8"), house.user):
                return found
            if house.filtered and seccomp.program() not in filters_of(int(thread.name)):
                return "other system calls than tasks have here"
    return ""
