"""Wrappers for the namespace, mount and memory system calls that Python lacks. Failures raise `OSError`."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager

CLONE_NEWNS, CLONE_NEWIPC, CLONE_NEWPID = 0x00020000, 0x08000000, 0x20000000
MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_REMOUNT, MS_BIND, MS_REC, MS_PRIVATE, MS_SLAVE = (
    1, 2, 4, 8, 32, 1 << 12, 1 << 14, 1 << 18, 1 << 19,
)  # fmt: skip
"""Flags of mount(2)."""
_MNT_DETACH = 2
_PR_CAPBSET_DROP = 24
_PUNCH_HOLE = 1 | 2  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE
_OPENAT2, _PROCESS_MADVISE = 437, 440  # system call numbers, the same on all supported architectures
_MADV_COLLAPSE = 25
_RESOLVE_BENEATH, _RESOLVE_NO_MAGICLINKS = 8, 2
_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41, "riscv64": 41, "ppc64le": 203, "s390x": 217}


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check(result: int, context: str) -> None:
    if result < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno), context)


def unshare(namespaces: int) -> None:
    """Create new namespaces from ``CLONE_*`` flags. In a new PID namespace, the next child becomes PID 1."""
    _check(_libc().unshare(namespaces), "unshare")


def join_network(pid: int) -> None:
    """Move this thread to the network namespace of process `pid`."""
    with open(f"/proc/{pid}/ns/net", "rb") as namespace:  # noqa: PTH123
        _check(_libc().setns(namespace.fileno(), 0), "setns")


def mount(source: str, target: str, fstype: str = "", flags: int = 0, options: str = "") -> None:
    """Mount `source` at `target`."""
    arguments = [word.encode() or None for word in (source, target, fstype)]
    _check(_libc().mount(*arguments, ctypes.c_ulong(flags), options.encode() or None), target)


def pivot_root(directory: str) -> None:
    """Make the mount point `directory` the root, and unmount the old root."""
    os.chdir(directory)
    _check(_libc().syscall(_PIVOT_ROOT[os.uname().machine], b".", b"."), f"pivot_root {directory}")
    # The old root is now stacked on top of the new one.
    _check(_libc().umount2(b".", _MNT_DETACH), "umount")
    os.chdir("/")


def drop_bounding_set() -> None:
    """Empty the capability bounding set, so that no program can gain capabilities through exec."""
    libc = _libc()
    for capability in range(64):  # the set has 64 bits; unassigned ones fail harmlessly
        libc.prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0)


def punch_hole(descriptor: int, start: int, length: int) -> None:
    """Deallocate a byte range of a file without changing the file's size."""
    _check(_libc().fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(length)), "fallocate")


def open_beneath(directory: int, path: str, flags: int) -> int:
    """Open `path` relative to a directory descriptor. Fail if it resolves outside that directory."""
    how = struct.pack("=QQQ", flags | os.O_CLOEXEC, 0, _RESOLVE_BENEATH | _RESOLVE_NO_MAGICLINKS)
    descriptor = int(_libc().syscall(_OPENAT2, directory, os.fsencode(path), how, len(how)))
    _check(descriptor, path)
    return descriptor


def collapse_huge_pages(pidfd: int, start: int, length: int) -> None:
    """Convert a memory range of another process to transparent huge pages."""
    iovec = struct.pack("@NN", start, length)
    _check(_libc().syscall(_PROCESS_MADVISE, pidfd, iovec, 1, _MADV_COLLAPSE, 0), "process_madvise")


@contextmanager
def filesystem_user(uid: int) -> Iterator[None]:
    """Check this thread's file access as `uid`. Root's other privileges remain."""
    libc = _libc()
    libc.setfsgid(uid)
    libc.setfsuid(uid)
    try:
        yield
    finally:
        libc.setfsuid(os.geteuid())
        libc.setfsgid(os.getegid())
