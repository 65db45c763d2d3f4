"""Bindings for landlock(7), with which an unprivileged process restricts its access to files, signals and sockets."""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress

LINUX = sys.platform == "linux"

# Constants from <linux/landlock.h>. The system call numbers are the same on all architectures.
_SYS_CREATE_RULESET, _SYS_ADD_RULE, _SYS_RESTRICT_SELF = 444, 445, 446
_CREATE_RULESET_VERSION, _RULE_PATH_BENEATH = 1, 1

EXECUTE, WRITE_FILE, READ_FILE, READ_DIR = 1 << 0, 1 << 1, 1 << 2, 1 << 3
_REMOVE_AND_MAKE = 0x1FF0  # Bits 4 to 12: all REMOVE_* and MAKE_* rights.
_REFER, _TRUNCATE, _RESOLVE_UNIX = 1 << 13, 1 << 14, 1 << 16
SCOPE_ABSTRACT_SOCKETS, SCOPE_SIGNALS = 1 << 0, 1 << 1
SCOPES_SINCE = 6
"""The first ABI version that restricts signals and abstract sockets."""
SOCKET_FILES_SINCE = 9
"""The first version that restricts connections to Unix socket files."""

READ = EXECUTE | READ_FILE | READ_DIR
_FILE_RIGHTS = EXECUTE | WRITE_FILE | READ_FILE | _TRUNCATE | _RESOLVE_UNIX  # The others apply only to directories.


def version() -> int:
    """Return the kernel's Landlock ABI version, or 0 if Landlock is unavailable."""
    if not LINUX:
        return 0
    return max(0, int(ctypes.CDLL(None, use_errno=True).syscall(_SYS_CREATE_RULESET, None, 0, _CREATE_RULESET_VERSION)))


def all_rights(abi: int) -> int:
    """Return the mask of all file access rights of this ABI version, except device ioctls."""
    rights = READ | WRITE_FILE | _REMOVE_AND_MAKE
    if abi >= 2:
        rights |= _REFER
    if abi >= 3:
        rights |= _TRUNCATE
    if abi >= SOCKET_FILES_SINCE:
        rights |= _RESOLVE_UNIX
    return rights


def restrict(
    readable: Iterable[str] | None,
    writable: Iterable[str],
    devices: Iterable[str],
    abi: int,
    listable: Iterable[str] = (),
) -> None:
    """Restrict this thread and its future children to the given paths. Missing paths are ignored.

    Signals and abstract socket connections to outside processes are blocked too, if the kernel supports it.

    Parameters
    ----------
    readable, writable
        Read-only and read-write paths. If `readable` is None, file access is not restricted.
    devices
        Paths in which files can be read and written, but not created or removed.
    abi
        The result of `version`.
    listable
        Directories that can only be listed.
    """
    handled = all_rights(abi) if readable is not None else 0  # Landlock denies these rights unless a rule allows them.
    scopes = SCOPE_ABSTRACT_SOCKETS | SCOPE_SIGNALS if abi >= SCOPES_SINCE else 0
    if not handled and not scopes:
        return
    # Once a later call restricts files, a ruleset that does not allow this right prevents renames between directories.
    handled = handled or _REFER
    attributes = struct.pack("=QQQ", handled, 0, scopes)  # struct landlock_ruleset_attr, without network restrictions
    ruleset = _syscall(_SYS_CREATE_RULESET, attributes, len(attributes), 0)
    try:
        if readable is None:
            _allow(ruleset, "/", _REFER)
        else:
            for paths, rights in (
                (readable, READ),
                (listable, READ_DIR),
                (writable, handled),
                (devices, (READ | WRITE_FILE | _TRUNCATE) & handled),
            ):
                for path in paths:
                    with suppress(FileNotFoundError, PermissionError):
                        _allow(ruleset, path, rights)
        _syscall(_SYS_RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)


def _allow(ruleset: int, path: str, rights: int) -> None:
    fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        if not os.path.isdir(path):  # noqa: PTH112 - runs for every path at every task start
            rights &= _FILE_RIGHTS
        rule = struct.pack("=Qi", rights, fd)  # struct landlock_path_beneath_attr
        _syscall(_SYS_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
    finally:
        os.close(fd)


def _syscall(*arguments: int | bytes) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*arguments)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"Cannot restrict access with Landlock: {os.strerror(number)}")
    return result
