"""Takes system calls away from a process and all that it starts, with libseccomp. They then fail with EPERM."""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

DENIED = (
    # other processes
    "ptrace", "process_vm_readv", "process_vm_writev", "process_madvise", "pidfd_getfd", "kcmp",
    # file systems and namespaces
    "mount", "umount", "umount2", "pivot_root", "chroot", "setns", "unshare", "open_tree", "move_mount", "fsopen",
    "fsmount", "fsconfig", "fspick", "mount_setattr", "open_by_handle_at", "name_to_handle_at", "quotactl",
    "quotactl_fd", "swapon", "swapoff", "acct", "fanotify_init",
    # the kernel
    "bpf", "perf_event_open", "kexec_load", "kexec_file_load", "init_module", "finit_module", "delete_module",
    "userfaultfd", "io_uring_setup", "io_uring_enter", "io_uring_register", "syslog", "iopl", "ioperm", "modify_ldt",
    "reboot", "settimeofday", "clock_settime", "clock_adjtime", "adjtimex", "stime", "sethostname", "setdomainname",
    "vhangup", "lookup_dcookie", "nfsservctl",
    # keys of the session
    "add_key", "request_key", "keyctl",
)  # fmt: skip
"""What no task needs, and what has most often led out of a sandbox."""

NEW_NAMESPACES = (0x00020000, 0x02000000, 0x04000000, 0x08000000, 0x10000000, 0x20000000, 0x40000000, 0x00000080)
"""The flags of clone(2) that make a namespace."""
SOCKETS = tuple(
    getattr(socket, name, number)
    for name, number in (
        ("AF_PACKET", 17), ("AF_ALG", 38), ("AF_VSOCK", 40), ("AF_BLUETOOTH", 31), ("AF_KEY", 15), ("AF_XDP", 44),
        ("AF_TIPC", 30), ("AF_RDS", 21), ("AF_CAN", 29),
    )
)  # fmt: skip
"""Families of sockets that no task needs."""
_INTO_TERMINALS = (0x5412, 0x541C)
"""TIOCSTI and TIOCLINUX type into a terminal as its user would."""

_MODES = {"chmod": 1, "fchmod": 1, "fchmodat": 2, "fchmodat2": 2, "creat": 1, "mknod": 1, "mknodat": 2}
_MODES_IF_MADE = {"open": 2, "openat": 3}
"""Which argument is a file's mode; of the second kind it is one if the argument before it says that one is made."""

_ALLOW = 0x7FFF0000
_SCMP_CMP_EQ, _SCMP_CMP_MASKED_EQ = 4, 7


class _Compare(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("how", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))


@cache
def library() -> ctypes.CDLL | None:
    """Return libseccomp; None where it is not installed."""
    try:
        found = ctypes.CDLL("libseccomp.so.2")
    except OSError:
        return None
    found.seccomp_init.restype = ctypes.c_void_p
    found.seccomp_init.argtypes = [ctypes.c_uint32]
    found.seccomp_rule_add_array.argtypes = [
        ctypes.c_void_p, ctypes.c_uint32, ctypes.c_int, ctypes.c_uint, ctypes.POINTER(_Compare),
    ]  # fmt: skip
    found.seccomp_load.argtypes = [ctypes.c_void_p]
    found.seccomp_release.argtypes = [ctypes.c_void_p]
    found.seccomp_export_bpf.argtypes = [ctypes.c_void_p, ctypes.c_int]
    found.seccomp_syscall_resolve_name.argtypes = [ctypes.c_char_p]
    return found


def deny() -> None:
    """Take the calls away from this thread and what it starts; `no_new_privs` must be set.

    Raises:
        OSError: libseccomp is not installed, or the kernel refuses.
    """
    with _rules() as (seccomp, rules):
        if failed := seccomp.seccomp_load(rules):
            raise OSError(-failed, "the kernel refused the filter of system calls")


@cache
def program() -> bytes:
    """Return what `deny` gives the kernel: its program for each call, by which a process that has it is known.

    Raises:
        OSError: libseccomp is not installed.
    """
    with _rules() as (seccomp, rules), open(os.memfd_create("filter"), "r+b") as file:  # noqa: PTH123 - it has no path
        if failed := seccomp.seccomp_export_bpf(rules, file.fileno()):
            raise OSError(-failed, "libseccomp cannot write its filter")
        file.seek(0)
        return file.read()


@contextmanager
def _rules() -> Iterator[tuple[ctypes.CDLL, int]]:
    seccomp = library()
    if seccomp is None:
        raise OSError(errno.ENOENT, "libseccomp is not installed")
    rules = seccomp.seccomp_init(_ALLOW)
    try:
        for name in DENIED:
            _add(seccomp, rules, name, errno.EPERM)
        for flag in NEW_NAMESPACES:
            if flag != 0x80:  # of clone it is part of the signal's number; CLONE_NEWTIME is unshare's alone
                _add(seccomp, rules, "clone", errno.EPERM, _Compare(0, _SCMP_CMP_MASKED_EQ, flag, flag))
        for family in SOCKETS:
            _add(seccomp, rules, "socket", errno.EPERM, _Compare(0, _SCMP_CMP_EQ, family, 0))
        for request in _INTO_TERMINALS:
            _add(seccomp, rules, "ioctl", errno.EPERM, _Compare(1, _SCMP_CMP_MASKED_EQ, 0xFFFFFFFF, request))
        # A file that runs as its owner would take whoever starts it outside into what the guests' user may do there.
        for name, place in _MODES.items():
            _add(seccomp, rules, name, errno.EPERM, _has(place, stat.S_ISUID))
        for name, place in _MODES_IF_MADE.items():
            for made in (os.O_CREAT, os.O_TMPFILE):
                _add(seccomp, rules, name, errno.EPERM, _has(place - 1, made), _has(place, stat.S_ISUID))
        # Their flags lie in memory, where no filter sees them; the C library then uses the calls before them.
        for name in ("clone3", "openat2"):
            _add(seccomp, rules, name, errno.ENOSYS)
        yield seccomp, rules
    finally:
        seccomp.seccomp_release(rules)


def _has(argument: int, bit: int) -> _Compare:
    return _Compare(argument, _SCMP_CMP_MASKED_EQ, bit, bit)


def _add(seccomp: ctypes.CDLL, rules: int, name: str, error: int, *when: _Compare) -> None:
    number = seccomp.seccomp_syscall_resolve_name(name.encode())
    if number < 0:
        return  # this architecture has no such call
    array = (_Compare * len(when))(*when)
    if failed := seccomp.seccomp_rule_add_array(rules, 0x00050000 | error, number, len(when), array):
        raise OSError(-failed, f"libseccomp refused a rule for {name}")
