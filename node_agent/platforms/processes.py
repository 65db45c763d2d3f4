"""What we ask of the operating system about processes: that they die together, step back, and can be counted."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

logger = logging.getLogger("computemesh.node_agent")


LINUX = sys.platform == "linux"
KILL: int = getattr(signal, "SIGKILL", signal.SIGTERM)
"""Ends a process without asking; Windows knows one way only."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_IOPRIO_IDLE = 3 << 13
_IOPRIO_SYSCALL = {"x86_64": 251, "aarch64": 30, "riscv64": 30, "ppc64le": 273, "s390x": 282}


def die_with_parent(parent: int, signum: int = KILL) -> None:
    """Have the kernel send `number` to this process when its parent's starting thread ends (Linux; else pipes do it).

    `parent` is the process that should be it; when that one is already gone, this process ends here.
    """
    if LINUX:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
    # In a virtual environment on Windows, the direct parent is the python.exe launcher.
    if sys.platform != "win32" and os.getppid() != parent:
        os._exit(1)


def become_subreaper() -> None:
    """Make this process the parent of descendants whose own parent ends (Linux), so that none escapes it."""
    if LINUX:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def lower_own_priority(dedicated: bool) -> None:
    """Give this process and its future children low priority against the owner's.

    In a session of its own nice and SCHED_IDLE mean nothing while autogroup is on, so the session's autogroup is
    lowered too. Each step is tried on its own: what the system refuses is left out. A dedicated machine has no owner
    to protect; there the worker only leaves the agent and the system some precedence.
    """
    nice = 5 if dedicated else 19
    if sys.platform == "win32":
        import psutil

        quiet = psutil.BELOW_NORMAL_PRIORITY_CLASS if dedicated else psutil.IDLE_PRIORITY_CLASS
        psutil.Process().nice(quiet)
        return
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, max(nice, os.getpriority(os.PRIO_PROCESS, 0)))
    if not LINUX:
        return
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(nice), "ascii")
    if dedicated:
        return
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    signum = _IOPRIO_SYSCALL.get(os.uname().machine)
    if signum is not None:
        ctypes.CDLL(None).syscall(signum, 1, 0, _IOPRIO_IDLE)


def list_children(pid: int) -> list[int]:
    """Return the living and unreaped children of `process`; empty when it is gone."""
    if not LINUX:
        import psutil

        with contextlib.suppress(psutil.Error):
            return [child.pid for child in psutil.Process(pid).children()]
        return []
    found: list[int] = []
    try:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                found.extend(map(int, (thread / "children").read_bytes().split()))
    except OSError:
        return found  # it ended meanwhile
    return found


def walk_tree(root: int) -> Iterator[int]:
    """Yield `root` and all its descendants."""
    waiting = [root]
    while waiting:
        pid = waiting.pop()
        yield pid
        waiting.extend(list_children(pid))


def kill_tree(root: int) -> None:
    """Kill `root` and everything below it, also what was stopped or has left its process group."""
    for pid in list(walk_tree(root)):
        with contextlib.suppress(OSError):
            os.kill(pid, KILL)


def kill_child(pid: int) -> None:
    """Kill a child of this process, and wait until it is gone.

    Raises:
        OSError: it is gone already, or is none.
    """
    os.kill(pid, KILL)
    os.waitpid(pid, 0)


def kill_children(timeout: float) -> None:
    """Kill all children, and what becomes one when its own parent ends, until there is none; POSIX.

    The kernel's list of children may miss some while others end, so only its word that none is left to wait for
    counts. Gives up after `patience` seconds.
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
    logger.warning("processes that were killed are still there: %s", list_children(os.getpid()))


def signal_group(group: int, signum: int) -> None:
    """Send a signal to a process group; one that is gone is no error."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signum)


@dataclass(frozen=True, slots=True)
class ProcessUsage:
    """CPU seconds and memory of one process. `cpu` includes what its ended and reaped children used."""

    cpu: float
    memory: int
    group: int


def get_usage(pid: int) -> ProcessUsage | None:
    """Return what `process` has used so far; None when it is gone."""
    if not LINUX:
        import psutil

        try:
            seen = psutil.Process(pid)
            times = seen.cpu_times()
            spent = times.user + times.system
            spent += getattr(times, "children_user", 0.0) + getattr(times, "children_system", 0.0)
            group = os.getpgid(pid) if sys.platform != "win32" else pid
            return ProcessUsage(spent, seen.memory_info().rss, group)
        except (psutil.Error, OSError):
            return None
    try:
        line = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return None
    # The name may hold blanks and brackets; after its last bracket the fields are plain.
    rest = line[line.rindex(b")") + 2 :].split()
    ticks = sum(map(int, rest[11:15]))
    return ProcessUsage(ticks / _TICKS, int(rest[21]) * _PAGE, int(rest[2]))


_TICKS = os.sysconf("SC_CLK_TCK") if hasattr(os, "sysconf") else 100
_PAGE = os.sysconf("SC_PAGE_SIZE") if hasattr(os, "sysconf") else 4096


def reset_peak_memory() -> None:
    """Let this process's peak be counted from now on (Linux; elsewhere it stays that of its whole life)."""
    if LINUX:
        with contextlib.suppress(OSError):
            Path("/proc/self/clear_refs").write_text("5", "ascii")


def get_peak_memory(pid: int | str = "self") -> int:
    """Return the largest resident memory of `process` so far in bytes; 0 when it cannot be known.

    Not from `resource.getrusage`: its peak includes that of the process it was forked from.
    """
    if LINUX:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/status").read_bytes().splitlines():
                if line.startswith(b"VmHWM:"):
                    return int(line.split()[1]) * 1024
        return 0
    import psutil

    with contextlib.suppress(psutil.Error):
        info = psutil.Process(None if pid == "self" else int(pid)).memory_info()
        return int(getattr(info, "peak_wset", info.rss))
    return 0


# Freezes, thaws and ends everything of the mesh that runs on this machine.  Freezing is SIGSTOP over the whole tree
# of processes (`psutil.suspend` where there are no signals): it needs no rights and holds within milliseconds. A
# stopped process is still killed with its parent.


PASSES = 20
"""Looks at the tree until all in it stands still; a process that forks faster than that is stopped itself before."""
LANDING_SECONDS = 0.0005
"""Between two looks, while nobody new is there and somebody has not come to a stop yet."""

STOPPED_STATES, STILL = "Tt", "TtZXx"
"""The kernel's letters for processes that are stopped, and for those that do not run: also ended ones."""


def suspend_trees(roots: Iterable[int], exclude: frozenset[int] = frozenset()) -> set[int]:
    """Stop the trees below `roots`, but for the processes `but` themselves; return whom it stopped.

    Most stand still when this returns. One that a busy machine does not let come to a stop may start another before
    it does (a fork that has begun ends, whatever signal waits): ask again until all of them stand still.
    """
    stopped: set[int] = set()
    asked = list(roots)
    for _ in range(PASSES):
        new = [pid for root in asked for pid in walk_tree(root) if pid not in stopped | exclude]
        for pid in new:
            _stop(pid)
            stopped.add(pid)
        if not new:
            if all(map(is_stopped, stopped)):
                break
            time.sleep(LANDING_SECONDS)
    return stopped


def resume_tree(root: int) -> None:
    """Let the tree below `root` go on, the leaves first: whoever goes on finds its children awake."""
    resume_processes(reversed(list(walk_tree(root))))


def resume_processes(processes: Iterable[int]) -> None:
    """Let these processes go on, in order; what is below them stays as it is."""
    for pid in processes:
        _go_on(pid)


def interrupt(root: int) -> None:
    """Interrupt what the first child of `root` does, and all in its group."""
    for child in list_children(root)[:1]:
        with contextlib.suppress(ProcessLookupError):
            signal_group(os.getpgid(child), signal.SIGINT)


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped or gone, as far as one can tell: on Linux alone.

    One that was just starting another (vfork) waits for that one, uninterruptibly, and is as still as it.
    """
    state = get_process_state(pid)
    return state in STILL or (state == "D" and any(get_process_state(child) in STOPPED_STATES for child in list_children(pid)))


def select_task_cores(cores: frozenset[int], owner_present: bool) -> frozenset[int]:
    """Return which of a machine's `cores` tasks may use: all but the last while its owner is present, if it has two."""
    return cores - {max(cores)} if owner_present and len(cores) > 1 else cores


def set_tree_affinity(cores: frozenset[int], root: int) -> None:
    """Let the tree below `root`, every thread of it, run on these cores alone; what it starts inherits that. Linux."""
    for pid in walk_tree(root):
        with contextlib.suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 - of many processes
                with contextlib.suppress(OSError):
                    os.sched_setaffinity(int(thread), cores)


def get_process_state(pid: int) -> str:
    """Return the kernel's letter for the state of a process; X when it is gone."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123 - asked a thousand times a second
            line = file.read()
    except OSError:
        return "X"
    return chr(line[line.rindex(b")") + 2])


def _stop(pid: int) -> None:
    with contextlib.suppress(OSError):
        if LINUX or hasattr(signal, "SIGSTOP"):
            os.kill(pid, signal.SIGSTOP)
        else:
            _psutil(pid, "suspend")


def _go_on(pid: int) -> None:
    with contextlib.suppress(OSError):
        if LINUX or hasattr(signal, "SIGCONT"):
            os.kill(pid, signal.SIGCONT)
        else:
            _psutil(pid, "resume")


def _psutil(pid: int, what: str) -> None:
    import psutil

    with contextlib.suppress(psutil.Error):
        getattr(psutil.Process(pid), what)()


def walk_descendants(root: int) -> Iterator[int]:
    """Yield what runs below `root`, without it."""
    tree = walk_tree(root)
    next(tree, None)
    yield from tree
