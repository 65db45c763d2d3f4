"""What a worker, and each capsule once more, gives up for good before it runs anybody's task."""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
import tempfile
from dataclasses import dataclass
from pathlib import Path

from computemesh.sandbox import landlock, seccomp

_PR_SET_DUMPABLE, _PR_SET_NO_NEW_PRIVS = 4, 38
_CAPABILITY_VERSION = 0x20080522
GPU_GROUPS = ("video", "render")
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
    devices: tuple[str, ...] = ()
    """Devices and /proc: may be read and written, nothing made or removed."""
    worker_only: tuple[str, ...] = ()
    """Writable for the worker, readable for its capsules."""
    tasks: str = ""
    """Folder in which each capsule has a folder of its own."""
    migratable_tasks: str = ""
    """Folder of those that travel, for the worker alone; empty: they are in `tasks`."""
    open_files: int = 4096
    processes: int = 2048
    max_file_size: int = 1 << 40
    listable: tuple[str, ...] = ()
    """Directories whose entries can be listed but not read."""
    strict: bool = False
    """Whether `seccomp.deny_host_access` applies too."""
    namespaces: bool = False
    """Whether the process has its own mount, PID and IPC namespaces; used with `strict`."""


def confine(confinement: Confinement) -> None:
    """Give up, in this process, all that `given` does not leave. It must have one thread.

    Raises:
        OSError: the system refuses a part of it; then no task may run here.
    """
    if confinement.user is not None:
        _switch_user(confinement.user)
    set_rlimits(confinement)
    drop_privileges()
    abi = landlock.version()
    if abi:
        writable = (*confinement.writable, *confinement.worker_only, confinement.tasks, confinement.migratable_tasks)
        landlock.restrict(
            confinement.readable if confinement.landlock else None,
            writable,
            confinement.devices,
            abi,
            listable=confinement.listable,
        )
    elif confinement.landlock:
        raise OSError("this kernel has no Landlock")
    if confinement.seccomp:
        seccomp.deny()
        if confinement.strict:
            seccomp.deny_host_access(confinement.namespaces)
    # Nobody else may look into this process: it holds the node's key.
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def confine_task_process(confinement: Confinement) -> str:
    """Give up in a capsule what is its worker's alone; return its own folder, which is made here.

    Raises:
        OSError: the system refuses a part of it; then no task may run here.
    """
    directory = Path(confinement.tasks, str(os.getpid()))
    directory.mkdir(mode=0o700, exist_ok=True)
    abi = landlock.version()
    if abi:
        readable, writable = (*confinement.readable, *confinement.worker_only), (*confinement.writable, str(directory))
        landlock.restrict(readable, writable, confinement.devices, abi, listable=confinement.listable)
    os.environ["TMPDIR"] = str(directory)
    tempfile.tempdir = None  # what the process it was forked from had found
    return str(directory)


def _switch_user(user: int) -> None:
    import grp

    groups = []
    for name in GPU_GROUPS:
        with contextlib.suppress(KeyError):
            groups.append(grp.getgrnam(name).gr_gid)
    os.setgroups(groups)
    os.setresgid(user, user, user)
    os.setresuid(user, user, user)


def set_rlimits(confinement: Confinement) -> None:
    """Hold this process, and what it starts, to the limits in `given`."""
    import resource

    for rlimit, maximum in (
        (resource.RLIMIT_NOFILE, confinement.open_files),
        (resource.RLIMIT_NPROC, confinement.processes + _count_user_threads()),
        (resource.RLIMIT_FSIZE, confinement.max_file_size),
        (resource.RLIMIT_CORE, 0),
    ):
        _, hard = resource.getrlimit(rlimit)
        allowed = maximum if hard == resource.RLIM_INFINITY else min(maximum, hard)
        resource.setrlimit(rlimit, (allowed, allowed))


def _count_user_threads() -> int:
    """Return how many threads this user has already: the limit counts all of a user's, not ours alone."""
    count, uid = 0, os.getuid()
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            with contextlib.suppress(OSError):
                if process.stat().st_uid == uid:
                    count += len(os.listdir(process / "task"))  # noqa: PTH208 - of a thousand processes
    return count


def drop_privileges() -> None:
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
