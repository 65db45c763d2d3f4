"""The CPU time and memory of our own processes: the worker and everything below it."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.platforms.processes import LINUX, ProcessUsage, get_usage, walk_tree


@dataclass(frozen=True, slots=True)
class TrackedProcess:
    """One process of ours; memory in bytes."""

    pid: int
    usage: ProcessUsage


class ProcessAccounting:
    """Adds up what our processes have used, whichever of them have ended meanwhile.

    A parent's own figures include the children that it has reaped, so the sum over the living loses nothing; between
    a child's end and its being reaped the sum may dip for a moment, so it counts only as far as it grows.
    """

    def __init__(
        self,
        own_time: Callable[[], float] = time.process_time,
        members: Callable[[int], list[TrackedProcess]] | None = None,
    ) -> None:
        self._own_time = own_time
        self._sample_tree = members or sample_tree
        self._roots: dict[int, float] = {}
        self._untracked_cpu = 0.0

    def track(self, root: int) -> None:
        """Count the tree under `root` from now on, until it is gone."""
        self._roots[root] = 0.0

    def untrack(self, root: int) -> None:
        """Keep what the tree under `root` has used, and look at it no more."""
        self._untracked_cpu += self._roots.pop(root, 0.0)

    def is_tracked(self, root: int) -> bool:
        """Return whether the tree under `root` is one of ours."""
        return root in self._roots

    def sample(self) -> tuple[float, list[TrackedProcess]]:
        """Return the CPU seconds used by us so far, this process included, and who is there now."""
        processes: list[TrackedProcess] = []
        for root, cpu_time in self._roots.items():
            members = self._sample_tree(root)
            processes.extend(members)
            self._roots[root] = max(cpu_time, sum(member.usage.cpu for member in members))
        return self._own_time() + self._untracked_cpu + sum(self._roots.values()), processes


def sample_tree(root: int) -> list[TrackedProcess]:
    """Return `root` and all below it that are alive."""
    usages = ((pid, get_usage(pid)) for pid in walk_tree(root))
    return [TrackedProcess(pid, usage) for pid, usage in usages if usage is not None]


def read_pss(pid: int) -> int | None:
    """Return the memory of a process in bytes with shared pages counted in part (PSS); None when it cannot be known.

    Capsules share most of their pages with the process they were forked from, so adding up resident memory counts
    those once for each.
    """
    if LINUX:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/smaps_rollup").read_bytes().splitlines():
                if line.startswith(b"Pss:"):
                    return int(line.split()[1]) * 1024
    return None


def measure_tree_memory(roots: Iterable[int]) -> int:
    """Return the memory of the trees below `roots` in bytes; resident, where another user's is not told better."""
    members = (member for root in roots for member in sample_tree(root))
    return sum(read_pss(member.pid) or member.usage.memory for member in members)


def select_oom_victim(
    members: list[TrackedProcess], limit: int, get_pss: Callable[[int], int | None] = read_pss
) -> tuple[TrackedProcess, int] | None:
    """Return the process to end, and what all use, when our processes together use more than `limit` bytes.

    Resident memory is looked at first, since it costs nothing more; it is never less than the real sum.
    """
    if sum(member.usage.memory for member in members) <= limit:
        return None
    pss = {member.pid: get_pss(member.pid) for member in members}
    sizes = {member.pid: pss[member.pid] or member.usage.memory for member in members}
    total = sum(sizes.values())
    if total <= limit:
        return None
    return max(members, key=lambda member: sizes[member.pid]), total
