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

from computemesh.node_agent.migration.container.mounts import LOG, TASK, House, enter
from computemesh.node_agent.platforms.linux import namespaces as kernel
from computemesh.node_agent.platforms.processes import lower_own_priority
from computemesh.sandbox import seccomp
from computemesh.sandbox.confinement import Confinement, drop_privileges, set_rlimits

FIRST_FREE = 100
"""Of descriptors: below it is what the capsule gets."""


def main() -> None:
    """Start the capsule, say how that went, and end."""
    house = msgspec.json.decode(sys.stdin.buffer.read(), type=House)
    hears, says = os.pipe()
    kernel.unshare(kernel.CLONE_NEWPID | kernel.CLONE_NEWNS | kernel.CLONE_NEWIPC)
    capsule = os.fork()
    if capsule == 0:
        _become_capsule(house, sys.argv[1], fcntl.fcntl(says, fcntl.F_DUPFD_CLOEXEC, FIRST_FREE))
    os.close(says)
    # Nothing comes where the program has started: then the kernel closes the other end.
    with os.fdopen(hears, "rb") as trouble:
        error = trouble.read().decode(errors="replace")
    sys.stdout.write(json.dumps({"error": error} if error else {"pid": capsule}))


def _become_capsule(house: House, name: str, trouble: int) -> NoReturn:
    try:
        os.setsid()
        if house.lower_priority:
            lower_own_priority(house.dedicated)
        # Found before the machine's folders are out of sight: what is seen then may be anybody's.
        seccomp.library()
        import_module("resource")
        enter(house, f"{house.tasks}/{name}")
        _open_files()
        os.chdir(f"{TASK}/home")
        os.umask(0o022)
        set_rlimits(
            Confinement(open_files=house.open_files, processes=house.processes, max_file_size=house.largest_file)
        )
        kernel.drop_bounding_set()
        os.setgroups([])
        os.setresgid(house.user, house.user, house.user)
        os.setresuid(house.user, house.user, house.user)
        drop_privileges()
        if house.filtered:
            seccomp.deny()
        # What Python ignores its children would ignore too.
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.execve(house.program[0], house.program, house.environment)  # noqa: S606 - no shell is wanted
    except BaseException as error:  # nothing may unwind into the launcher's own frames
        os.write(trouble, f"{type(error).__name__}: {error}".encode())
    os._exit(1)


def _open_files() -> None:
    """Open the standard streams from inside: what was opened outside could not be saved."""
    for wanted, (path, flags) in enumerate((
        ("/dev/null", os.O_RDONLY),
        (f"{TASK}/{LOG}", os.O_WRONLY | os.O_APPEND),
        (f"{TASK}/{LOG}", os.O_WRONLY | os.O_APPEND),
    )):  # fmt: skip
        opened = os.open(path, flags)
        if opened == wanted:
            os.set_inheritable(opened, True)
        else:
            os.dup2(opened, wanted)
            os.close(opened)


if __name__ == "__main__":
    main()
