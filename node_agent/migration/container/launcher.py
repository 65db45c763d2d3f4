"""Subprocess of the helper that starts one container without privileges.

It takes the process name as its argument and a JSON `ContainerConfig` on stdin, and prints ``{"pid": ...}`` or
``{"error": ...}``. When it exits, the helper becomes the container's parent.

The helper is the root process that runs CRIU for an agent. A container isolates one migratable task (see `mounts`).
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
from collections.abc import Callable
from importlib import import_module
from typing import NoReturn

import msgspec

from computemesh.node_agent.migration.container.mounts import LOG_FILE, TASK_MOUNT, ContainerConfig, enter
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.platforms.processes import lower_own_priority
from computemesh.sandbox import seccomp
from computemesh.sandbox.confinement import Confinement, drop_privileges, set_rlimits

MIN_ERROR_FD = 100
"""Keeps the error pipe clear of the descriptors that the container uses."""


def main() -> None:
    """Start the container and print the result."""
    container = msgspec.json.decode(sys.stdin.buffer.read(), type=ContainerConfig)
    read_fd, write_fd = os.pipe()
    namespaces.unshare(namespaces.CLONE_NEWPID | namespaces.CLONE_NEWNS | namespaces.CLONE_NEWIPC)
    pid = os.fork()
    if pid == 0:
        _exec_in_container(container, sys.argv[1], fcntl.fcntl(write_fd, fcntl.F_DUPFD_CLOEXEC, MIN_ERROR_FD))
    os.close(write_fd)
    # A successful exec closes the pipe without writing to it.
    with os.fdopen(read_fd, "rb") as error_pipe:
        error = error_pipe.read().decode(errors="replace")
    sys.stdout.write(json.dumps({"error": error} if error else {"pid": pid}))


def _exec_in_container(container: ContainerConfig, name: str, error_pipe: int) -> NoReturn:
    try:
        os.setsid()

        def enter_container() -> None:
            enter(container, f"{container.tasks_directory}/{name}")
            _open_standard_streams()
            os.chdir(f"{TASK_MOUNT}/home")

        drop_to_task_user(container, enter_container)
        # Python ignores SIGPIPE, and exec would preserve that.
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.execve(container.command[0], container.command, container.environment)  # noqa: S606
    except BaseException as error:  # The child must not run the parent's code.
        os.write(error_pipe, f"{type(error).__name__}: {error}".encode())
    os._exit(1)


def drop_to_task_user(container: ContainerConfig, enter_container: Callable[[], None]) -> None:
    """Call `enter_container` as root, and then give up all privileges that a task does not have."""
    if container.lower_priority:
        lower_own_priority(container.dedicated)
    # Load these now. Inside the container, root could load code from paths that the user controls.
    seccomp.library()
    import_module("resource")
    enter_container()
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


def _open_standard_streams() -> None:
    """Reopen the standard streams, because CRIU cannot dump files that were opened outside the container."""
    log = (f"{TASK_MOUNT}/{LOG_FILE}", os.O_WRONLY | os.O_APPEND)
    for target_fd, (path, flags) in enumerate((("/dev/null", os.O_RDONLY), log, log)):
        fd = os.open(path, flags)
        if fd == target_fd:
            os.set_inheritable(fd, True)
        else:
            os.dup2(fd, target_fd)
            os.close(fd)


if __name__ == "__main__":
    main()
