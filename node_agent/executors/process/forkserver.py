"""The fork server, which preloads common modules and forks task processes.

A fork takes milliseconds, while a new interpreter takes almost a second. The server has one thread and runs no tasks,
so its children start in a clean state. It reaps them and kills the processes that they leave behind. When the worker
exits, the server kills all its descendants and exits too.

The control socket receives one-byte commands: `FORK`, with the new process's channel as a file descriptor, and
`PRELOAD`, followed by module names. The server sends one line of JSON for each task process that exits, and an empty
object when it has imported all requested modules.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import struct
import sys
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import NoReturn

import msgspec

from computemesh.node_agent.executors.process.channel import read_exactly
from computemesh.node_agent.executors.process.preload import (
    freeze_heap,
    get_deferred_modules,
    get_preload_modules,
    import_deferred,
    preload,
)
from computemesh.node_agent.platforms.descriptors import close_on_fork
from computemesh.node_agent.platforms.processes import (
    become_subreaper,
    die_with_parent,
    kill_children,
    list_children,
    signal_group,
)
from computemesh.sandbox.confinement import Confinement, confine_task_process
from computemesh.utils.directories import remove_tree

FORK, PRELOAD = b"f", b"p"
CLEANUP_TIMEOUT = 10.0
_LENGTH = struct.Struct("!I")


def encode_preload(names: Iterable[str]) -> bytes:
    """Return the command to import these modules."""
    text = " ".join(names).encode()
    return PRELOAD + _LENGTH.pack(len(text)) + text


def _read_module_names(control: socket.socket) -> list[str]:
    (length,) = _LENGTH.unpack(read_exactly(control, _LENGTH.size))
    return read_exactly(control, length).decode().split()


def main() -> None:
    """Run the fork server. Arguments: the control socket's FD, the worker's PID, optional `Confinement` JSON."""
    # Request SIGCONT instead of SIGKILL, so that even a suspended server cleans up after the worker dies.
    die_with_parent(int(sys.argv[2]), signal.SIGCONT)
    become_subreaper()
    os.dup2(2, 1)  # redirect stdout to stderr
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    preload(get_preload_modules())
    get_deferred_modules()  # fill the cache before forking
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    _serve(control, msgspec.json.decode(sys.argv[3], type=Confinement) if len(sys.argv) > 3 else None)


def _serve(control: socket.socket, confinement: Confinement | None) -> None:
    wakeup_read, wakeup_write = os.pipe()
    os.set_blocking(wakeup_read, False)
    os.set_blocking(wakeup_write, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # only handled signals reach the wakeup pipe
    signal.signal(signal.SIGCONT, lambda *_: None)  # the parent death signal
    worker_pid = os.getppid()
    signal.set_wakeup_fd(wakeup_write, warn_on_full_buffer=False)
    children: set[int] = set()
    imports: deque[str] = deque()
    while True:
        ready, _, _ = select.select([control.fileno(), wakeup_read], [], [], 0 if imports else None)
        if not ready:
            _import_next(control, imports)
        if wakeup_read in ready:
            with contextlib.suppress(BlockingIOError):
                os.read(wakeup_read, 4096)
            _reap(control, children, confinement)
            if os.getppid() != worker_pid:
                break  # do not wait for EOF: a child of the worker may keep the socket open
        if control.fileno() in ready:
            try:
                command, descriptors, _, _ = socket.recv_fds(control, 1, 1)
                if command == PRELOAD:
                    imports += _read_module_names(control)
                    continue
            except (ConnectionError, EOFError):
                # If the worker dies with unread data, the kernel reports ECONNRESET instead of EOF.
                command = b""
            if not command:
                break
            children.add(_fork(control, descriptors[0], (wakeup_read, wakeup_write), confinement))
    for pid in children:
        signal_group(pid, signal.SIGKILL)
    kill_children(CLEANUP_TIMEOUT)  # includes descendants that left their process group


def _import_next(control: socket.socket, imports: deque[str]) -> None:
    """Import only one module, so that forks and exit reports do not wait for the others."""
    import_deferred(imports.popleft())
    if not imports:
        freeze_heap()
        with contextlib.suppress(OSError):  # the main loop detects a closed socket
            control.sendall(b"{}\n")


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
        os.setpgid(pid, pid)  # the child does this too, because either process may run first
    return pid


def _run_child(parent: int, channel: socket.socket, confinement: Confinement | None) -> NoReturn:
    from computemesh.node_agent.executors.process.child import serve

    code = 1
    try:
        os.setpgid(0, 0)
        die_with_parent(parent)
        become_subreaper()
        scratch = None if confinement is None else Path(confine_task_process(confinement))
        if scratch is not None:
            os.chdir(scratch)
        channel.set_inheritable(False)
        serve(close_on_fork(channel), scratch=scratch)
        code = 0
    except BaseException:  # never return into the fork server's loop
        sys.excepthook(*sys.exc_info())
    finally:
        with contextlib.suppress(Exception):
            sys.stderr.flush()
        os._exit(code)


def _reap(control: socket.socket, children: set[int], confinement: Confinement | None) -> None:
    """Report exited task processes, and kill their process groups and any orphans."""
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
            remove_tree(Path(confinement.tasks, str(pid)))
        report = {"pid": pid, "code": os.waitstatus_to_exitcode(status), "cpu": usage.ru_utime + usage.ru_stime}
        with contextlib.suppress(OSError):  # the main loop detects a closed socket
            control.sendall(json.dumps(report).encode() + b"\n")
    for pid in list_children(os.getpid()):
        if pid not in children:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    main()
