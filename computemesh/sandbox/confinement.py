"""Irreversible restrictions that a sandboxed process applies to itself before it runs user code."""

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
_LINUX_CAPABILITY_VERSION_3 = 0x20080522
GPU_GROUPS = ("video", "render")
"""Groups that grant access to GPU devices."""


@dataclass(frozen=True, slots=True)
class Confinement:
    """Permissions of a worker and its task processes. Sizes are in bytes. Paths are as seen in the sandbox."""

    user: int | None = None
    """User and group ID to switch to. None keeps the current IDs."""
    seccomp: bool = True
    landlock: bool = False
    """Whether Landlock restricts the worker's file access. Task processes use Landlock whenever it is available."""
    readable: tuple[str, ...] = ()
    writable: tuple[str, ...] = ()
    devices: tuple[str, ...] = ()
    """Devices and /proc. Existing files can be read and written, but not created or removed."""
    worker_only: tuple[str, ...] = ()
    """Writable for the worker, read-only for task processes."""
    tasks: str = ""
    """Parent of the scratch directories of task processes."""
    migratable_tasks: str = ""
    """Worker-only parent of the directories of migratable task processes. If empty, they are in `tasks`."""
    open_files: int = 4096
    processes: int = 2048
    max_file_size: int = 1 << 40
    listable: tuple[str, ...] = ()
    """Directories whose entries can be listed but not read."""
    strict: bool = False
    """Whether `seccomp.deny_host_access` applies too."""
    namespaces: bool = False
    """Whether the process has its own mount, PID and IPC namespaces; used with `strict`."""
    installs: bool = False
    """Whether the process installs packages; used with `strict`."""


def confine(confinement: Confinement) -> None:
    """Apply `confinement` to this process, which must be single-threaded.

    Raises
    ------
    OSError
        If a restriction cannot be applied. The process must not run tasks then.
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
            seccomp.deny_host_access(confinement.namespaces, confinement.installs)
    set_non_dumpable()


def set_non_dumpable() -> None:
    """Block ptrace and /proc access to this process's memory and descriptors, until it calls exec. Linux only."""
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def confine_task_process(confinement: Confinement) -> str:
    """Drop worker-only access in a task process. Create its scratch directory and return the path.

    Raises
    ------
    OSError
        If a restriction cannot be applied. The process must not run tasks then.
    """
    directory = Path(confinement.tasks, str(os.getpid()))
    directory.mkdir(mode=0o700, exist_ok=True)
    abi = landlock.version()
    if abi:
        readable, writable = (*confinement.readable, *confinement.worker_only), (*confinement.writable, str(directory))
        landlock.restrict(readable, writable, confinement.devices, abi, listable=confinement.listable)
    os.environ["TMPDIR"] = str(directory)
    tempfile.tempdir = None  # Discard the value cached before the fork.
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
    """Set the resource limits of this process. Its children inherit them."""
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
    """Count the existing threads of this user, because RLIMIT_NPROC applies to all of them."""
    count, uid = 0, os.getuid()
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            with contextlib.suppress(OSError):
                if process.stat().st_uid == uid:
                    count += len(os.listdir(process / "task"))  # noqa: PTH208 - faster than iterdir
    return count


def drop_privileges() -> None:
    """Set ``no_new_privs`` and drop all capabilities. Raises `OSError` on failure."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "Cannot set no_new_privs")
    header = struct.pack("=Ii", _LINUX_CAPABILITY_VERSION_3, 0)  # PID 0 is the calling thread.
    if libc.capset(header, bytes(3 * 8)):  # Empty effective, permitted and inheritable sets of 64 bits each.
        raise OSError(ctypes.get_errno(), "Cannot drop capabilities")
