"""Inspect, suspend, resume and kill process trees."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator

from computemesh.utils.errors import log_and_suppress

if sys.platform == "linux":
    from computemesh.node_agent.platforms.linux.processes import LinuxProcessBackend as _Backend
elif sys.platform == "win32":
    from computemesh.node_agent.platforms.windows import WindowsProcessBackend as _Backend
else:
    from computemesh.node_agent.platforms.base import ProcessBackend as _Backend

logger = logging.getLogger(__name__)

LINUX = sys.platform == "linux"
KILL: int = getattr(signal, "SIGKILL", signal.SIGTERM)
"""SIGKILL, or its equivalent on Windows."""
MAX_SUSPEND_PASSES = 20
SUSPEND_POLL_INTERVAL = 0.0005
STOPPED_STATES, EXITED_STATES = "Tt", "ZXx"  # state letters in /proc/PID/stat

_backend = _Backend()
become_subreaper = _backend.become_subreaper
lower_own_priority = _backend.lower_own_priority
list_children = _backend.list_children
get_usage = _backend.get_usage
get_peak_memory = _backend.get_peak_memory
reset_peak_memory = _backend.reset_peak_memory


def die_with_parent(parent: int, signum: int = KILL) -> None:
    """Receive `signum` when the parent exits (Linux only). Exit now if process `parent` has already exited."""
    _backend.set_parent_death_signal(signum)
    # In a virtual environment on Windows, the direct parent is the python.exe launcher.
    if sys.platform != "win32" and os.getppid() != parent:
        os._exit(1)


def walk_tree(root: int) -> Iterator[int]:
    """Yield `root` and its descendants, parents first."""
    stack = [root]
    while stack:
        pid = stack.pop()
        yield pid
        stack.extend(list_children(pid))


def kill_tree(root: int) -> None:
    """Kill `root` and its descendants, including those in other process groups."""
    for pid in list(walk_tree(root)):
        with log_and_suppress(OSError), contextlib.suppress(ProcessLookupError):
            os.kill(pid, KILL)


def kill_child(pid: int) -> None:
    """Kill and reap a child. Raise `OSError` if there is no such child."""
    os.kill(pid, KILL)
    os.waitpid(pid, 0)


def kill_children(timeout: float) -> None:
    """Kill and reap all children, including adopted orphans, for up to `timeout` seconds. POSIX only.

    The list of children can be incomplete while processes exit, so this repeats until `os.waitpid` finds none.
    """
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        for pid in list_children(os.getpid()):
            kill_tree(pid)
        try:
            reaped, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if not reaped:
            time.sleep(0.002)
    logger.warning("Killed processes have not exited: %s", list_children(os.getpid()))


def signal_group(group: int, signum: int) -> None:
    """Send a signal to a process group, if it still exists."""
    with log_and_suppress(PermissionError), contextlib.suppress(ProcessLookupError):
        os.killpg(group, signum)


def interrupt(root: int) -> None:
    """Send SIGINT to a migratable task. Its process is the first child of `root`, the container's init process."""
    for child in list_children(root)[:1]:
        with contextlib.suppress(ProcessLookupError):
            signal_group(os.getpgid(child), signal.SIGINT)


def suspend_trees(roots: Iterable[int], exclude: frozenset[int] = frozenset()) -> set[int]:
    """Suspend process trees, and return the signaled PIDs. `exclude` exempts processes but not their children.

    This needs no privileges and usually takes milliseconds. On a busy machine, a process may still complete a fork
    afterward. Call this again until `is_stopped` holds for all processes.
    """
    stopped: set[int] = set()
    roots = list(roots)
    for _ in range(MAX_SUSPEND_PASSES):
        new = [pid for root in roots for pid in walk_tree(root) if pid not in stopped | exclude]
        for pid in new:
            _backend.set_suspended(pid, True)
            stopped.add(pid)
        if not new:
            if all(map(is_stopped, stopped)):
                break
            time.sleep(SUSPEND_POLL_INTERVAL)
    return stopped


def resume_tree(root: int) -> None:
    """Resume a tree, children first, so that no parent observes a stopped child."""
    resume_processes(reversed(list(walk_tree(root))))


def resume_processes(pids: Iterable[int]) -> None:
    """Resume the processes in order, but not their descendants."""
    for pid in pids:
        _backend.set_suspended(pid, False)


def get_process_state(pid: int) -> str:
    """Return the state letter from /proc, or "X" if there is no entry."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123 - hot path
            line = file.read()
    except OSError:
        return "X"
    return chr(line[line.rindex(b")") + 2])  # the state follows "PID (command) "


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped or has exited. Always true on systems other than Linux."""
    state = get_process_state(pid)
    if state == "D":  # uninterruptible sleep: a parent in vfork() cannot run while its child is stopped
        return any(get_process_state(child) in STOPPED_STATES for child in list_children(pid))
    return state in STOPPED_STATES + EXITED_STATES


def select_task_cores(cores: frozenset[int], owner_present: bool) -> frozenset[int]:
    """Return the cores that tasks may use. On a multicore machine, one is left free while the owner is present."""
    return cores - {max(cores)} if owner_present and len(cores) > 1 else cores


def set_tree_affinity(cores: frozenset[int], root: int) -> None:
    """Restrict every thread in a process tree to `cores`. Linux only."""
    for pid in walk_tree(root):
        with contextlib.suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 - hot path
                with log_and_suppress(OSError), contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), cores)
