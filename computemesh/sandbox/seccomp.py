"""System call filters, built with libseccomp. Blocked calls fail with EPERM. Child processes inherit the filters."""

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
    # kernel keyrings
    "add_key", "request_key", "keyctl",
)  # fmt: skip
"""System calls that tasks do not need and that are common in sandbox escapes."""

NEW_NAMESPACES = (0x00020000, 0x02000000, 0x04000000, 0x08000000, 0x10000000, 0x20000000, 0x40000000)
"""The CLONE_NEW* flags of clone(2): NS, CGROUP, UTS, IPC, USER, PID and NET. It does not support CLONE_NEWTIME."""
DENIED_SOCKET_FAMILIES = tuple(
    getattr(socket, name, number)
    for name, number in (
        ("AF_PACKET", 17), ("AF_ALG", 38), ("AF_VSOCK", 40), ("AF_BLUETOOTH", 31), ("AF_KEY", 15), ("AF_XDP", 44),
        ("AF_TIPC", 30), ("AF_RDS", 21), ("AF_CAN", 29),
    )
)  # fmt: skip
_TERMINAL_INJECTION_IOCTLS = (0x5412, 0x541C)
"""TIOCSTI and TIOCLINUX, which inject input into a terminal."""

_FCHMODAT2 = 452  # Older libseccomp versions do not know the name.
_MODE_ARGUMENT: dict[str | int, int] = {
    "chmod": 1,
    "fchmod": 1,
    "fchmodat": 2,
    _FCHMODAT2: 2,
    "creat": 1,
    "mknod": 1,
    "mknodat": 2,
}
_CREATE_MODE_ARGUMENT = {"open": 2, "openat": 3}
"""Index of the mode argument. For the open calls, the mode applies only if the preceding flags create a file."""

_UNMEASURED_MEMORY = ("memfd_create", "memfd_secret", "shmget", "msgget", "semget")
"""Calls that allocate memory outside the resident set of any process."""
_UNCHECKED_BY_LANDLOCK = (
    "chmod", "fchmod", "fchmodat", "chown", "fchown", "lchown", "fchownat", "chown32", "fchown32", "lchown32",
    "setxattr", "lsetxattr", "fsetxattr", "removexattr", "lremovexattr", "fremovexattr",
    "utime", "utimes", "futimesat", "utimensat", "utimensat_time64", "truncate", "truncate64",
    "tkill", "pidfd_send_signal", "setpriority", "ioprio_set", "sched_setscheduler", "sched_setattr",
    "shmat", "shmctl", "msgsnd", "msgrcv", "msgctl", "semop", "semtimedop", "semctl",
)  # fmt: skip
"""Calls that affect the same user's files and processes, and that some or all Landlock versions allow."""
_UNCHECKED_SYSCALL_NUMBERS = (_FCHMODAT2, 463, 466, 469)
"""fchmodat2, setxattrat, removexattrat and file_setattr. Older libseccomp versions do not know these names."""
_SET_SIGNAL_OWNER = {"fcntl": (8, 15), "fcntl64": (8, 15), "ioctl": (0x8901, 0x8902)}
"""F_SETOWN, F_SETOWN_EX, FIOSETOWN and SIOCSPGRP, which direct SIGIO to any process."""

_SCMP_ACT_ALLOW, _SCMP_ACT_ERRNO = 0x7FFF0000, 0x00050000
_SCMP_CMP_NE, _SCMP_CMP_MASKED_EQ = 1, 7


class _Compare(ctypes.Structure):  # struct scmp_arg_cmp: a condition on the system call argument with this index
    _fields_ = (("argument", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))


@cache
def library() -> ctypes.CDLL | None:
    """Load libseccomp, or return None if it is not installed."""
    try:
        lib = ctypes.CDLL("libseccomp.so.2")
    except OSError:
        return None
    lib.seccomp_init.restype = ctypes.c_void_p
    lib.seccomp_init.argtypes = [ctypes.c_uint32]
    lib.seccomp_rule_add_array.argtypes = [
        ctypes.c_void_p, ctypes.c_uint32, ctypes.c_int, ctypes.c_uint, ctypes.POINTER(_Compare),
    ]  # fmt: skip
    lib.seccomp_load.argtypes = [ctypes.c_void_p]
    lib.seccomp_release.argtypes = [ctypes.c_void_p]
    lib.seccomp_export_bpf.argtypes = [ctypes.c_void_p, ctypes.c_int]
    lib.seccomp_syscall_resolve_name.argtypes = [ctypes.c_char_p]
    return lib


def deny() -> None:
    """Install the default filter in this thread. ``no_new_privs`` must already be set.

    Raises
    ------
    OSError
        If libseccomp is not installed, or the kernel rejects the filter.
    """
    with _default_rules() as (seccomp, rules):
        if failed := seccomp.seccomp_load(rules):
            raise OSError(-failed, "The kernel rejected the seccomp filter")


def deny_host_access(namespaces: bool, installs: bool = False) -> None:
    """Add a stricter filter to that of `deny`.

    The process can no longer connect to Unix sockets, such as those of systemd or Docker, or leave its process group.
    It also cannot create memory files or System V IPC objects.

    Parameters
    ----------
    namespaces
        Whether namespaces hide the host's files and processes. If not, the filter also blocks changes to file
        metadata, and signals to other processes.
    installs
        Whether blocked changes of modes and timestamps report success, without having an effect. Installers
        otherwise fail to copy files.

    Raises
    ------
    OSError
        If libseccomp is not installed, or the kernel rejects the filter.
    """
    with _empty_rules() as (seccomp, rules):

        def block(call: str | int, *conditions: _Compare) -> None:
            _add_rule(seccomp, rules, call, errno.EPERM, *conditions)

        for name in _UNMEASURED_MEMORY:
            block(name)
        block("setsid")
        block("setpgid")
        block("socket", _int_equals(0, socket.AF_UNIX))
        for kind in (socket.SOCK_DGRAM, socket.SOCK_RAW):  # such a pair can send to any address
            block("socketpair", _Compare(1, _SCMP_CMP_MASKED_EQ, 0xF, kind))  # 0xF is SOCK_TYPE_MASK
        if not namespaces:
            for call in (*_UNCHECKED_BY_LANDLOCK, *_UNCHECKED_SYSCALL_NUMBERS):
                ignored = installs and call in ("chmod", "fchmod", "fchmodat", _FCHMODAT2, "utimensat")
                _add_rule(seccomp, rules, call, 0 if ignored else errno.EPERM)
            for name in ("kill", "tgkill", "rt_sigqueueinfo", "rt_tgsigqueueinfo"):
                block(name, _Compare(0, _SCMP_CMP_NE, os.getpid(), 0))
            for name, commands in _SET_SIGNAL_OWNER.items():
                for command in commands:
                    block(name, _int_equals(1, command))
            # Before Linux 6.2, Landlock allows O_TRUNC if the file is not opened for writing.
            for name, flags_index in (("open", 1), ("openat", 2)):
                for mode in (os.O_RDONLY, 3):  # 3 is O_ACCMODE. As a mode, it allows neither reads nor writes.
                    block(name, _Compare(flags_index, _SCMP_CMP_MASKED_EQ, os.O_TRUNC | 3, os.O_TRUNC | mode))
        if failed := seccomp.seccomp_load(rules):
            raise OSError(-failed, "The kernel rejected the seccomp filter")


@cache
def program() -> bytes:
    """Return the BPF program of `deny`, to verify that a process has this filter. Raises `OSError` on failure."""
    with _default_rules() as (seccomp, rules), open(os.memfd_create("filter"), "r+b") as file:  # noqa: PTH123 - it has no path
        if failed := seccomp.seccomp_export_bpf(rules, file.fileno()):
            raise OSError(-failed, "Cannot export the seccomp filter")
        file.seek(0)
        return file.read()


@contextmanager
def _empty_rules() -> Iterator[tuple[ctypes.CDLL, int]]:
    seccomp = library()
    if seccomp is None:
        raise OSError(errno.ENOENT, "libseccomp is not installed")
    rules = seccomp.seccomp_init(_SCMP_ACT_ALLOW)
    try:
        yield seccomp, rules
    finally:
        seccomp.seccomp_release(rules)


@contextmanager
def _default_rules() -> Iterator[tuple[ctypes.CDLL, int]]:
    with _empty_rules() as (seccomp, rules):
        for name in DENIED:
            _add_rule(seccomp, rules, name, errno.EPERM)
        for flag in NEW_NAMESPACES:
            _add_rule(seccomp, rules, "clone", errno.EPERM, _has_bit(0, flag))
        for family in DENIED_SOCKET_FAMILIES:
            _add_rule(seccomp, rules, "socket", errno.EPERM, _int_equals(0, family))
        for request in _TERMINAL_INJECTION_IOCTLS:
            _add_rule(seccomp, rules, "ioctl", errno.EPERM, _int_equals(1, request))
        # Block calls that name a process (argument 0) and pass a new limit (argument 2). Landlock allows them.
        _add_rule(seccomp, rules, "prlimit64", errno.EPERM, *(_Compare(index, _SCMP_CMP_NE, 0, 0) for index in (0, 2)))
        # A setuid file would give the sandbox user's permissions to any account that runs it outside the sandbox.
        for call, index in _MODE_ARGUMENT.items():
            _add_rule(seccomp, rules, call, errno.EPERM, _has_bit(index, stat.S_ISUID))
        for name, index in _CREATE_MODE_ARGUMENT.items():
            for create_flag in (os.O_CREAT, os.O_TMPFILE):
                _add_rule(
                    seccomp, rules, name, errno.EPERM, _has_bit(index - 1, create_flag), _has_bit(index, stat.S_ISUID)
                )
        # A filter cannot inspect flags that are passed in a struct. ENOSYS makes libc fall back to clone and openat.
        for name in ("clone3", "openat2"):
            _add_rule(seccomp, rules, name, errno.ENOSYS)
        yield seccomp, rules


def _int_equals(argument: int, value: int) -> _Compare:
    return _Compare(argument, _SCMP_CMP_MASKED_EQ, 0xFFFFFFFF, value)  # The kernel ignores the upper 32 bits of an int.


def _has_bit(argument: int, bit: int) -> _Compare:
    return _Compare(argument, _SCMP_CMP_MASKED_EQ, bit, bit)


def _add_rule(seccomp: ctypes.CDLL, rules: int, name: str | int, error: int, *conditions: _Compare) -> None:
    number = name if isinstance(name, int) else seccomp.seccomp_syscall_resolve_name(name.encode())
    if number < 0:
        return  # This architecture or this version of libseccomp has no such call.
    array = (_Compare * len(conditions))(*conditions)
    if failed := seccomp.seccomp_rule_add_array(rules, _SCMP_ACT_ERRNO | error, number, len(conditions), array):
        raise OSError(-failed, f"libseccomp refused a rule for {name}")
