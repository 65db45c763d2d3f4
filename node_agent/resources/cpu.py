"""Throttles process trees by duty cycling, that is, by alternating SIGSTOP and SIGCONT.

This is coarser than a cgroup quota and delays the processes' responses, but it needs no privileges.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator

from computemesh.node_agent.platforms.processes import list_children, walk_tree
from computemesh.node_agent.resources.bandwidth import BandwidthLimiter
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

PERIOD = 0.1
"""Seconds per duty cycle."""
RESCAN_CYCLES = 5
"""Number of cycles between scans for new processes."""
RESCAN_FRACTION = 0.05
"""Below this duty cycle, new processes would use most of the time, so every cycle scans for them."""
BANDWIDTH_POLL_INTERVAL = 0.05


async def duty_cycle(
    root: int,
    fraction: float,
    bandwidth_exceeded: Callable[[], bool] = lambda: False,
    suspended: Callable[[], bool] = lambda: False,
    tree: Callable[[int], Iterable[int]] = walk_tree,  # Yields a PID and its descendants.
    send: Callable[[int, int], None] = os.kill,  # Takes a PID and a signal.
) -> None:
    """Let the process tree of `root` run for `fraction` of the time, and not at all while `bandwidth_exceeded`.

    Cancellation resumes the tree, unless it is `suspended`.
    """
    if sys.platform == "win32":
        logger.warning("Throttling is not supported on Windows: --cpu only limits threads, and network-rate is ignored")
        return
    pids: list[int] = []
    try:
        for cycle in itertools.count():
            if cycle % RESCAN_CYCLES == 0:
                pids = list(tree(root))
            await asyncio.sleep(PERIOD * fraction)
            if fraction == 1 and not bandwidth_exceeded():
                continue
            if fraction < RESCAN_FRACTION:
                pids = list(tree(root))
            _signal(pids, signal.SIGSTOP, send)
            await asyncio.sleep(PERIOD * (1 - fraction))
            while bandwidth_exceeded():
                # The traffic may come from processes that started after the last scan.
                pids = list(tree(root))
                _signal(pids, signal.SIGSTOP, send)
                await asyncio.sleep(BANDWIDTH_POLL_INTERVAL)
            _signal(pids, signal.SIGCONT, send)
    finally:
        if not suspended():
            _signal([*pids, *tree(root)], signal.SIGCONT, send)


async def _keep_stopped(root: int, suspended: Callable[[], bool], tree: Callable[[int], Iterable[int]]) -> None:
    if sys.platform == "win32":
        return
    try:
        while True:
            # Repeating the signal catches new processes, and those that were resumed with the whole tree.
            _signal(tree(root), signal.SIGSTOP)
            await asyncio.sleep(PERIOD)
    finally:
        if not suspended():
            _signal(tree(root), signal.SIGCONT)


def _signal(pids: Iterable[int], signum: int, send: Callable[[int, int], None] = os.kill) -> None:
    for pid in pids:
        with log_and_suppress(PermissionError), contextlib.suppress(ProcessLookupError):
            send(pid, signum)


class CpuThrottle:
    """Runs the duty cycles of a process tree and of individually throttled tasks in it.

    No process is resumed while `suspended` returns True.
    """

    def __init__(self, bandwidth: BandwidthLimiter, suspended: Callable[[], bool]) -> None:
        self._bandwidth, self._suspended = bandwidth, suspended
        self._root, self._fraction = 0, 1.0
        self._cycles: dict[int, asyncio.Task[None]] = {}
        self.task_fractions: dict[int, float] = {}
        """The fractions passed to `throttle_task`, by PID."""

    def start(self, root: int, fraction: float) -> None:
        """Let the tree of `root` run for `fraction` of the time."""
        self.stop()
        self._root, self._fraction = root, fraction
        if fraction < 1 or self._bandwidth.duty_cycling:
            cycle = duty_cycle(root, fraction, self._bandwidth.is_exceeded, self._suspended, self._walk_unthrottled)
            self._cycles[root] = asyncio.create_task(cycle)
        for pid in self.task_fractions:
            self._start_task_cycle(pid)

    def throttle_task(self, pid: int, fraction: float) -> None:
        """Let a subtree run for `fraction` of the whole tree's time. 0 pauses it, and 1 removes the limit."""
        self.task_fractions.pop(pid, None)
        if pid in self._cycles:
            self._cycles.pop(pid).cancel()
        if fraction < 1:
            self.task_fractions[pid] = fraction
            if not self._suspended():  # otherwise the next `start` applies it
                self._start_task_cycle(pid)

    def stop(self) -> None:
        """Cancel all duty cycles."""
        for cycle in self._cycles.values():
            cycle.cancel()
        self._cycles = {}

    def reset(self) -> None:
        """Cancel all duty cycles and remove the limits of individual tasks."""
        self.stop()
        self.task_fractions.clear()

    def _start_task_cycle(self, pid: int) -> None:
        if fraction := self.task_fractions[pid] * self._fraction:
            cycle = duty_cycle(pid, fraction, self._bandwidth.is_exceeded, self._suspended, self._walk_task)
        else:
            cycle = _keep_stopped(pid, self._suspended, self._walk_task)
        self._cycles[pid] = asyncio.create_task(cycle)

    def _walk_unthrottled(self, root: int) -> Iterator[int]:
        """Yield the tree of `root` without the tasks that have their own duty cycle."""
        stack = [root]
        while stack:
            pid = stack.pop()
            if pid not in self.task_fractions:
                yield pid
                stack.extend(list_children(pid))

    def _walk_task(self, pid: int) -> Iterable[int]:
        # An unrelated process may have reused the PID of a finished task.
        return walk_tree(pid) if pid in walk_tree(self._root) else ()
