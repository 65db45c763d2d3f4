"""The process that capsules are forked from: it has imported what tasks need and then does nothing else.

A fork of it is a warm spare within milliseconds, where a fresh interpreter takes most of a second. It has one thread
and no state, so its forks start clean. It is every capsule's parent: it reaps them, ends what they leave behind, and
reports how they ended. It ends with its worker, and they end with it.

On its control socket it receives one byte per wanted capsule with the capsule's channel as a passed descriptor, or
one that tells it to import more; it sends one line of JSON per ended capsule.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import select
import shutil
import signal
import socket
import sys
from collections.abc import Iterable
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import NoReturn

import msgspec

import computemesh
from computemesh.node_agent.platforms.descriptors import close_on_fork
from computemesh.node_agent.platforms.processes import (
    become_subreaper,
    die_with_parent,
    kill_children,
    list_children,
    signal_group,
)
from computemesh.sandbox.confinement import Confinement, confine_task_process

# What the process that capsules are forked from imports: at once what every task needs, later what few do.  What few
# need would cost every machine memory and seconds of CPU at each start of its worker; so it is imported once a task
# has shown that it is wanted here. Other rooms name their modules by entry points.


PRELOAD_MODULES = (
    "cloudpickle",
    "msgspec.msgpack",
    "distributed.worker",
    "computemesh.node_agent.worker.dask_compat",
    "numpy.random",
    "computemesh.runtime.multiprocessing_pickle",
    "computemesh.runtime.output",
)
PRELOAD_ATTRIBUTES = ("checkpoint", "progress", "restore", "resume")
"""Public names that tasks call: to find them takes reading what is installed."""
PRELOAD_GROUP, DEFERRED_GROUP = "computemesh.task_preload", "computemesh.task_preload_deferred"


@cache
def get_preload_modules() -> tuple[str, ...]:
    """Return the modules that are imported at once."""
    return (*PRELOAD_MODULES, *(entry.value for entry in entry_points(group=PRELOAD_GROUP)))


@cache
def get_deferred_modules() -> tuple[str, ...]:
    """Return the modules that are imported when they have been wanted."""
    return tuple(entry.value for entry in entry_points(group=DEFERRED_GROUP))


def preload(names: Iterable[str]) -> None:
    """Import modules, those that are installed, so that forks have them and the collector leaves them alone."""
    for name in names:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    for name in PRELOAD_ATTRIBUTES:
        with contextlib.suppress(AttributeError):
            getattr(computemesh, name)
    gc.collect()
    gc.freeze()


def uses_deferred_modules() -> bool:
    """Return whether a task in this process has used what is imported later."""
    return any(name in sys.modules for name in get_deferred_modules())


FORK, PRELOAD_DEFERRED = b"f", b"l"
"""What it is told: to fork a capsule, or to import what few tasks need."""
CLEANUP_TIMEOUT = 10.0
"""How long the end of everything below may take."""


def main() -> None:
    """Serve as a worker's zygote.

    The arguments are the control socket's descriptor, the worker's process id, and the worker's `Confinement` in JSON
    where it has one.
    """
    # Not killed with its worker but woken, in case it was stopped: it then sees its socket's end, and sweeps.
    die_with_parent(int(sys.argv[2]), signal.SIGCONT)
    become_subreaper()
    os.dup2(2, 1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    preload(get_preload_modules())
    get_deferred_modules()  # read here, so that forks need not
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    _serve(control, msgspec.json.decode(sys.argv[3], type=Confinement) if len(sys.argv) > 3 else None)


def _serve(control: socket.socket, confinement: Confinement | None) -> None:
    wakeup_read, wakeup_write = os.pipe()
    os.set_blocking(wakeup_read, False)
    os.set_blocking(wakeup_write, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.signal(signal.SIGCONT, lambda *_: None)  # the kernel's word that the worker has ended
    worker_pid = os.getppid()
    signal.set_wakeup_fd(wakeup_write, warn_on_full_buffer=False)
    children: set[int] = set()
    while True:
        ready, _, _ = select.select([control.fileno(), wakeup_read], [], [])
        if wakeup_read in ready:
            with contextlib.suppress(BlockingIOError):
                os.read(wakeup_read, 4096)
            _reap(control, children, confinement)
            if os.getppid() != worker_pid:
                break  # a child that a task forked in the worker may still hold the socket's other end
        if control.fileno() in ready:
            try:
                command, descriptors, _, _ = socket.recv_fds(control, 1, 1)
            except ConnectionError:
                # The worker died with one of our reports unread: the kernel then says reset where it else says end.
                command = b""
            if not command:
                break
            if command == PRELOAD_DEFERRED:
                preload(get_deferred_modules())
            else:
                children.add(_fork(control, descriptors[0], (wakeup_read, wakeup_write), confinement))
    _kill_descendants(children)


def _kill_descendants(children: set[int]) -> None:
    """End all capsules and whatever they started, also what has left their groups."""
    for pid in children:
        signal_group(pid, signal.SIGKILL)
    kill_children(CLEANUP_TIMEOUT)


def _fork(control: socket.socket, channel: int, pipe: tuple[int, int], confinement: Confinement | None) -> int:
    parent = os.getpid()
    pid = os.fork()
    if pid == 0:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGCONT, signal.SIG_DFL)
        control.close()
        os.close(pipe[0])
        os.close(pipe[1])
        _run_child(parent, socket.socket(fileno=channel), confinement)
    os.close(channel)
    with contextlib.suppress(OSError):
        os.setpgid(pid, pid)
    return pid


def _run_child(parent: int, channel: socket.socket, confinement: Confinement | None) -> NoReturn:
    from computemesh.node_agent.executors.process.child import serve

    code = 1
    try:
        os.setpgid(0, 0)
        die_with_parent(parent)
        become_subreaper()
        if confinement is not None:
            os.chdir(confine_task_process(confinement))
        channel.set_inheritable(False)
        if "numpy.random" in sys.modules:
            # A fork inherits the generator's state; without this every capsule would draw the same numbers.
            import numpy as np

            np.random.seed()
        serve(close_on_fork(channel))
        code = 0
    except BaseException:  # nothing may unwind into the zygote's own frames
        sys.excepthook(*sys.exc_info())
    finally:
        with contextlib.suppress(Exception):
            sys.stderr.flush()
        os._exit(code)


def _reap(control: socket.socket, children: set[int], confinement: Confinement | None) -> None:
    """Report ended capsules, and end what they left behind: their group, and whatever had left the group."""
    while True:
        try:
            pid, status, usage = os.wait4(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            break
        if pid not in children:
            continue
        children.discard(pid)
        signal_group(pid, signal.SIGKILL)
        if confinement is not None:
            shutil.rmtree(Path(confinement.tasks, str(pid)), ignore_errors=True)
        report = {
            "pid": pid,
            "code": os.waitstatus_to_exitcode(status),
            "cpu": usage.ru_utime + usage.ru_stime,
        }
        with contextlib.suppress(OSError):  # the worker may be closing; then its end of the socket says so too
            control.sendall(json.dumps(report).encode() + b"\n")
    for pid in list_children(os.getpid()):
        if pid not in children:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    main()
