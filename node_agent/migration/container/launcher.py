"""Starts one movable capsule for the mover: in namespaces of its own, with no right left that it does not need.

``python -m computemesh.node_agent.migration.container.launcher NAME``
with a `House` in JSON on stdin; the process id, or why
there is none, comes on stdout. The capsule is left to the mover, which is told of its end.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
from importlib import import_module
from typing import NoReturn

import msgspec

from computemesh.node_agent.migration.container.mounts import LOG_FILE, TASK_MOUNT, ContainerConfig, enter
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.platforms.processes import lower_own_priority
from computemesh.sandbox import seccomp
from computemesh.sandbox.confinement import Confinement, drop_privileges, set_rlimits

MIN_ERROR_FD = 100
"""Of descriptors: below it is what the capsule gets."""


def main() -> None:
    """Start the capsule, say how that went, and end."""
    container = msgspec.json.decode(sys.stdin.buffer.read(), type=ContainerConfig)
    read_fd, write_fd = os.pipe()
    namespaces.unshare(namespaces.CLONE_NEWPID | namespaces.CLONE_NEWNS | namespaces.CLONE_NEWIPC)
    pid = os.fork()
    if pid == 0:
        _exec_in_container(container, sys.argv[1], fcntl.fcntl(write_fd, fcntl.F_DUPFD_CLOEXEC, MIN_ERROR_FD))
    os.close(write_fd)
    # Nothing comes where the program has started: then the kernel closes the other end.
    with os.fdopen(read_fd, "rb") as error_pipe:
        error = error_pipe.read().decode(errors="replace")
    sys.stdout.write(json.dumps({"error": error} if error else {"pid": pid}))


def _exec_in_container(container: ContainerConfig, name: str, error_pipe: int) -> NoReturn:
    try:
        os.setsid()
        if container.lower_priority:
            lower_own_priority(container.dedicated)
        # Found before the machine's folders are out of sight: what is seen then may be anybody's.
        seccomp.library()
        import_module("resource")
        enter(container, f"{container.tasks_directory}/{name}")
        _open_standard_streams()
        os.chdir(f"{TASK_MOUNT}/home")
        os.umask(0o022)
        set_rlimits(
            Confinement(
                open_files=container.max_open_files,
                processes=container.max_processes,
                max_file_size=container.disk_limit,
            )
        )
        namespaces.drop_bounding_set()
        os.setgroups([])
        os.setresgid(container.uid, container.uid, container.uid)
        os.setresuid(container.uid, container.uid, container.uid)
        drop_privileges()
        if container.seccomp:
            seccomp.deny()
        # What Python ignores its children would ignore too.
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.execve(container.command[0], container.command, container.environment)  # noqa: S606 - no shell is wanted
    except BaseException as error:  # nothing may unwind into the launcher's own frames
        os.write(error_pipe, f"{type(error).__name__}: {error}".encode())
    os._exit(1)


def _open_standard_streams() -> None:
    """Open the standard streams from inside: what was opened outside could not be saved."""
    for target_fd, (path, flags) in enumerate((
        ("/dev/null", os.O_RDONLY),
        (f"{TASK_MOUNT}/{LOG_FILE}", os.O_WRONLY | os.O_APPEND),
        (f"{TASK_MOUNT}/{LOG_FILE}", os.O_WRONLY | os.O_APPEND),
    )):  # fmt: skip
        fd = os.open(path, flags)
        if fd == target_fd:
            os.set_inheritable(fd, True)
        else:
            os.dup2(fd, target_fd)
            os.close(fd)


if __name__ == "__main__":
    main()
