"""Restricts this process and then runs a command: ``python -m computemesh.node_agent.resources.launcher COMMAND``.

The launcher waits for one line of `LaunchConfig` on stdin, which gives the agent time to move it into its cgroup. The
rest of stdin belongs to the command. The launcher runs with the agent's Python, so no code from a user's environment
runs before the restrictions apply. The command ``-m MODULE`` runs in this process, which saves a start of Python.
"""

from __future__ import annotations

import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import msgspec

from computemesh.node_agent.platforms.processes import die_with_parent, lower_own_priority
from computemesh.sandbox.confinement import Confinement, confine


class WorkspaceMounts(msgspec.Struct, frozen=True):
    """The client's directories to mount, its working directory, and the directory of the worker's credentials."""

    paths: tuple[str, ...]
    cwd: str
    credentials: str


class LaunchConfig(msgspec.Struct, frozen=True):
    """The restrictions that a process must apply to itself. `parent_pid` is the PID inside the sandbox."""

    parent_pid: int
    lower_priority: bool
    dedicated: bool  # Whether the machine has no interactive owner to yield to.
    confinement: Confinement | None  # The permissions in the sandbox, or None without a sandbox.
    variables: dict[str, str] = {}  # Environment variables of the command. They must not affect the launcher.
    mounts: WorkspaceMounts | None = None


def _confine(confinement: Confinement) -> None:
    confine(confinement)
    os.chdir(os.environ["HOME"])


def _confine_with_mounts(confinement: Confinement, mounts: WorkspaceMounts) -> None:
    # This import would double the time to start a sandbox without mounts.
    from computemesh.node_agent.workspace.mount import MOUNT_FAILED, mount_in_sandbox, start_servers

    try:
        devices = mount_in_sandbox(mounts.paths, confinement.user)
    except OSError as error:
        print(error, file=sys.stderr)
        sys.exit(MOUNT_FAILED)
    _confine(confinement)
    start_servers(devices, mounts.cwd, Path(mounts.credentials))


def _main(command: list[str]) -> None:
    with open(0, "rb", buffering=0, closefd=False) as stdin:
        config = msgspec.json.decode(stdin.readline(), type=LaunchConfig)
    if config.lower_priority:
        lower_own_priority(config.dedicated)
    if config.confinement is not None:
        if config.mounts is None:
            _confine(config.confinement)
        else:
            _confine_with_mounts(config.confinement, config.mounts)
    # This comes last because changing the user clears the parent death signal.
    die_with_parent(config.parent_pid)
    os.environ.update(config.variables)
    if command[0] == "-m":
        runpy.run_module(command[1], run_name="__main__")
    elif sys.platform == "win32":
        sys.exit(subprocess.call(command))
    else:
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and exec would preserve that
            signal.signal(signum, signal.SIG_DFL)
        os.execvp(command[0], command)  # noqa: S606


if __name__ == "__main__":
    _main(sys.argv[1:])
