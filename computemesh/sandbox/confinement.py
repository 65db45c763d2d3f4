"""What a worker, and each capsule once more, gives up for good before it runs anybody's task."""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
import tempfile
from dataclasses import dataclass
from pathlib import Path

from computemesh.sandbox import landlock
from computemesh.sandbox import seccomp as system_calls

_PR_SET_DUMPABLE, _PR_SET_NO_NEW_PRIVS = 4, 38
_CAPABILITY_VERSION = 0x20080522
GRAPHICS = ("video", "render")
"""Groups of the devices that GPUs are used through."""


@dataclass(frozen=True, slots=True)
class Confinement:
    """What is left to a worker and its capsules. Sizes in bytes, paths as seen from inside."""

    user: int | None = None
    """User and group to become; None: stay who we are."""
    seccomp: bool = True
    landlock: bool = False
    """Whether the worker's files are held back by Landlock; a capsule's are wherever the kernel has it."""
    readable: tuple[str, ...] = ()
    writable: tuple[str, ...] = ()
    usable: tuple[str, ...] = ()
    """Devices and /proc: may be read and written, nothing made or removed."""
    worker_only: tuple[str, ...] = ()
    """Writable for the worker, readable for its capsules."""
    tasks: str = ""
    """Folder in which each capsule has a folder of its own."""
    travelling: str = ""
    """Folder of those that travel, for the worker alone; empty: they are in `tasks`."""
    open_files: int = 4096
    processes: int = 2048
    largest_file: int = 1 << 40
    listable: tuple[str, ...] = ()
    """Directories whose entries can be listed but not read."""
    strict: bool = False
    """Whether `system_calls.deny_host_access` applies too."""
    namespaces: bool = False
    """Whether the process has its own mount, PID and IPC namespaces; used with `strict`."""


def confine(given: Confinement) -> None:
    """Give up, in this process, all that `given` does not leave. It must have one thread.

    Raises:
        OSError: the system refuses a part of it; then no task may run here.
    """
    if given.user is not None:
        _become(given.user)
    limit(given)
    no_new_privileges()
    abi = landlock.version()
    if abi:
        writable = (*given.writable, *given.worker_only, given.tasks, given.travelling)
        landlock.restrict(
            given.readable if given.landlock else None, writable, given.usable, abi, listable=given.listable
        )
    elif given.landlock:
        raise OSError("this kernel has no Landlock")
    if given.seccomp:
        system_calls.deny()
        if given.strict:
            system_calls.deny_host_access(given.namespaces)
    # Nobody else may look into this process: it holds the node's key.
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def confine_capsule(given: Confinement) -> str:
    """Give up in a capsule what is its worker's alone; return its own folder, which is made here.

    Raises:
        OSError: the system refuses a part of it; then no task may run here.
    """
    own = Path(given.tasks, str(os.getpid()))
    own.mkdir(mode=0o700, exist_ok=True)
    abi = landlock.version()
    if abi:
        readable, writable = (*given.readable, *given.worker_only), (*given.writable, str(own))
        landlock.restrict(readable, writable, given.usable, abi, listable=given.listable)
    os.environ["TMPDIR"] = str(own)
    tempfile.tempdir = None  # what the process it was forked from had found
    return str(own)


def _become(user: int) -> None:
    import grp

    groups = []
    for name in GRAPHICS:
        with contextlib.suppress(KeyError):
            groups.append(grp.getgrnam(name).gr_gid)
    os.setgroups(groups)
    os.setresgid(user, user, user)
    os.setresuid(user, user, user)


def limit(given: Confinement) -> None:
    """Hold this process, and what it starts, to the limits in `given`."""
    import resource

    for what, most in (
        (resource.RLIMIT_NOFILE, given.open_files),
        (resource.RLIMIT_NPROC, given.processes + _already_running()),
        (resource.RLIMIT_FSIZE, given.largest_file),
        (resource.RLIMIT_CORE, 0),
    ):
        _, hard = resource.getrlimit(what)
        allowed = most if hard == resource.RLIM_INFINITY else min(most, hard)
        resource.setrlimit(what, (allowed, allowed))


def _already_running() -> int:
    """Return how many threads this user has already: the limit counts all of a user's, not ours alone."""
    count, own = 0, os.getuid()
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            with contextlib.suppress(OSError):
                if process.stat().st_uid == own:
                    count += len(os.listdir(process / "task"))  # noqa: PTH208 - of a thousand processes
    return count


def no_new_privileges() -> None:
    """Give up all capabilities, and every way to new rights.

    Raises:
        OSError: the kernel refuses.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "the kernel refused no_new_privs")
    header = struct.pack("=Ii", _CAPABILITY_VERSION, 0)
    if libc.capset(header, bytes(24)):
        raise OSError(ctypes.get_errno(), "the kernel refused to take the capabilities away")
