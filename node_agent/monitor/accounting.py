"""CPU time and memory usage of the process trees that the agent starts."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.platforms.base import ProcessStats
from computemesh.node_agent.platforms.processes import LINUX, get_usage, walk_tree


@dataclass(frozen=True, slots=True)
class TrackedProcess:
    """A process in a tracked tree."""

    pid: int
    usage: ProcessStats
    root: int = 0
    """PID of the tree's root."""


class ProcessAccounting:
    """Sums the CPU time of process trees, including processes that have exited.

    A parent's CPU time includes its reaped children. A tree's sum can drop briefly between a child's exit and its
    reaping, so the maximum so far is used.
    """

    def __init__(
        self,
        own_time: Callable[[], float] = time.process_time,  # Returns the agent's own CPU seconds.
        members: Callable[[int], list[TrackedProcess]] | None = None,  # Replaces `sample_tree`.
    ) -> None:
        self._own_time = own_time
        self._sample_tree = members or sample_tree
        self._roots: dict[int, float] = {}
        self._untracked_cpu = 0.0

    def track(self, root: int) -> None:
        """Start tracking `root` and its descendants."""
        self._roots[root] = 0.0

    def untrack(self, root: int) -> None:
        """Stop tracking a tree. Its CPU time remains in the total."""
        self._untracked_cpu += self._roots.pop(root, 0.0)

    def is_tracked(self, root: int) -> bool:
        """Return whether `root` is the root of a tracked tree."""
        return root in self._roots

    def get_cpu_time(self, root: int) -> float:
        """Return the CPU seconds of a tree as of the last sample."""
        return self._roots.get(root, 0.0)

    def sample(self) -> tuple[float, list[TrackedProcess]]:
        """Return the total CPU seconds, including the agent's, and the current processes."""
        processes: list[TrackedProcess] = []
        for root, cpu_time in self._roots.items():
            members = self._sample_tree(root)
            processes.extend(members)
            self._roots[root] = max(cpu_time, sum(member.usage.cpu for member in members))
        return self._own_time() + self._untracked_cpu + sum(self._roots.values()), processes


def sample_tree(root: int) -> list[TrackedProcess]:
    """Return the usage of `root` and its descendants, parents first."""
    usages = ((pid, get_usage(pid)) for pid in walk_tree(root))
    return [TrackedProcess(pid, usage, root) for pid, usage in usages if usage is not None]


def read_pss(pid: int) -> int | None:
    """Return the proportional set size (PSS) of a process in bytes, or None if it is unavailable.

    Task processes share most of their pages with the fork server, so a sum of RSS would count those repeatedly.
    """
    if LINUX:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/smaps_rollup").read_bytes().splitlines():
                if line.startswith(b"Pss:"):
                    return int(line.split()[1]) * 1024
    return None


def measure_tree_memory(roots: Iterable[int]) -> int:
    """Return the memory of the trees in bytes. Uses RSS where PSS is unreadable, as for other users' processes."""
    members = (member for root in roots for member in sample_tree(root))
    return sum(read_pss(member.pid) or member.usage.memory for member in members)
