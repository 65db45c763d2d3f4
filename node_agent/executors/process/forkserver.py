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
    adopt_orphans,
    children_of,
    die_with_parent,
    end_children,
    signal_group,
)
from computemesh.sandbox.confinement import Confinement, confine_task_process

# What the process that capsules are forked from imports: at once what every task needs, later what few do.  What few
# need would cost every machine memory and seconds of CPU at each start of its worker; so it is imported once a task
# has shown that it is wanted here. Other rooms name their modules by entry points.


FIRST = (
    "cloudpickle",
    "msgspec.msgpack",
    "distributed.worker",
    "computemesh.node_agent.worker.dask_compat",
    "numpy.random",
    "computemesh.runtime.multiprocessing_pickle",
    "computemesh.runtime.output",
)
CALLED = ("checkpoint", "progress", "restore", "resume")
"""Public names that tasks call: to find them takes reading what is installed."""
FIRST_GROUP, LATER_GROUP = "computemesh.capsule_preload", "computemesh.capsule_preload_later"


@cache
def first() -> tuple[str, ...]:
    """Return the modules that are imported at once."""
    return (*FIRST, *(point.value for point in entry_points(group=FIRST_GROUP)))


@cache
def later() -> tuple[str, ...]:
    """Return the modules that are imported when they have been wanted."""
    return tuple(point.value for point in entry_points(group=LATER_GROUP))


def load(names: Iterable[str]) -> None:
    """Import modules, those that are installed, so that forks have them and the collector leaves them alone."""
    for name in names:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    for name in CALLED:
        with contextlib.suppress(AttributeError):
            getattr(computemesh, name)
    gc.collect()
    gc.freeze()


def wanted() -> bool:
    """Return whether a task in this process has used what is imported later."""
    return any(name in sys.modules for name in later())


FORK, LATER = b"f", b"l"
"""What it is told: to fork a capsule, or to import what few tasks need."""
SWEEP_SECONDS = 10.0
"""How long the end of everything below may take."""


def main() -> None:
    """Serve as a worker's zygote.

    The arguments are the control socket's descriptor, the worker's process id, and the worker's `Confinement` in JSON
    where it has one.
    """
    # Not killed with its worker but woken, in case it was stopped: it then sees its socket's end, and sweeps.
    die_with_parent(int(sys.argv[2]), signal.SIGCONT)
    adopt_orphans()
    os.dup2(2, 1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    load(first())
    later()  # read here, so that forks need not
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    _serve(control, msgspec.json.decode(sys.argv[3], type=Confinement) if len(sys.argv) > 3 else None)


def _serve(control: socket.socket, confinement: Confinement | None) -> None:
    woken, wake = os.pipe()
    os.set_blocking(woken, False)
    os.set_blocking(wake, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.signal(signal.SIGCONT, lambda *_: None)  # the kernel's word that the worker has ended
    worker = os.getppid()
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    capsules: set[int] = set()
    while True:
        ready, _, _ = select.select([control.fileno(), woken], [], [])
        if woken in ready:
            with contextlib.suppress(BlockingIOError):
                os.read(woken, 4096)
            _reap(control, capsules, confinement)
            if os.getppid() != worker:
                break  # a child that a task forked in the worker may still hold the socket's other end
        if control.fileno() in ready:
            try:
                asked, descriptors, _, _ = socket.recv_fds(control, 1, 1)
            except ConnectionError:
                # The worker died with one of our reports unread: the kernel then says reset where it else says end.
                asked = b""
            if not asked:
                break
            if asked == LATER:
                load(later())
            else:
                capsules.add(_fork(control, descriptors[0], (woken, wake), confinement))
    _sweep(capsules)


def _sweep(capsules: set[int]) -> None:
    """End all capsules and whatever they started, also what has left their groups."""
    for capsule in capsules:
        signal_group(capsule, signal.SIGKILL)
    end_children(SWEEP_SECONDS)


def _fork(control: socket.socket, channel: int, pipe: tuple[int, int], confinement: Confinement | None) -> int:
    parent = os.getpid()
    capsule = os.fork()
    if capsule == 0:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGCONT, signal.SIG_DFL)
        control.close()
        os.close(pipe[0])
        os.close(pipe[1])
        _be_capsule(parent, socket.socket(fileno=channel), confinement)
    os.close(channel)
    with contextlib.suppress(OSError):
        os.setpgid(capsule, capsule)
    return capsule


def _be_capsule(zygote: int, channel: socket.socket, confinement: Confinement | None) -> NoReturn:
    from computemesh.node_agent.executors.process.child import serve

    code = 1
    try:
        os.setpgid(0, 0)
        die_with_parent(zygote)
        adopt_orphans()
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


def _reap(control: socket.socket, capsules: set[int], confinement: Confinement | None) -> None:
    """Report ended capsules, and end what they left behind: their group, and whatever had left the group."""
    while True:
        try:
            process, status, usage = os.wait4(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if process == 0:
            break
        if process not in capsules:
            continue
        capsules.discard(process)
        signal_group(process, signal.SIGKILL)
        if confinement is not None:
            shutil.rmtree(Path(confinement.tasks, str(process)), ignore_errors=True)
        ended = {
            "pid": process,
            "code": os.waitstatus_to_exitcode(status),
            "cpu": usage.ru_utime + usage.ru_stime,
        }
        with contextlib.suppress(OSError):  # the worker may be closing; then its end of the socket says so too
            control.sendall(json.dumps(ended).encode() + b"\n")
    for process in children_of(os.getpid()):
        if process not in capsules:
            with contextlib.suppress(OSError):
                os.kill(process, signal.SIGKILL)


if __name__ == "__main__":
    main()
