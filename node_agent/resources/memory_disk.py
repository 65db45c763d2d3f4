"""Holds our processes to the memory and disk that are lent: whoever has most of what is too much ends for it."""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import cast

from computemesh.node_agent.monitor.accounting import Member, too_large
from computemesh.node_agent.platforms.processes import tree_of
from computemesh.protocol.base import NodeEvent
from computemesh.sandbox import scratch
from computemesh.sandbox.layers import Layer, Sandbox

logger = logging.getLogger("computemesh.node_agent")


MIN_FREE_DISK = 50_000_000


def is_full(directory: Path) -> bool:
    """Return whether the disk has less than `MIN_FREE_DISK` bytes free."""
    try:
        return shutil.disk_usage(directory).free < MIN_FREE_DISK
    except OSError:
        return False


class Caps:
    """The caps on one worker and its tasks.

    `worker` gives its process id, while there is one; `movable` that of a capsule that travels, by its folder's name;
    `kill` ends a process and all below it.
    """

    def __init__(
        self,
        house: Sandbox,
        worker: Callable[[], int | None],
        movable: Callable[[str], int | None],
        report: Callable[[NodeEvent], None],
        kill: Callable[[int], None],
    ) -> None:
        self._house, self._worker, self._movable, self._report, self._kill = house, worker, movable, report, kill

    def hold_memory(self, members: list[Member], limit: int) -> None:
        """End the largest of our processes when they use more than `limit` bytes: a capsule, else the whole worker."""
        worker = self._worker()
        found = too_large(members, limit) if worker is not None else None
        if found is None or worker is None:
            return
        member, total = found
        apart = member.pid == member.times.group and member.pid != worker
        text = (
            f"our processes used {total / 1e9:.2f} of {limit / 1e9:.2f} GB; "
            f"{'the largest task' if apart else 'the worker'} was ended"
        )
        self._end("memory-exceeded", text, total, member.pid if apart else worker)

    async def hold_disk(self) -> None:
        """Hold what guests have on the disk to its cap, for ever: end the task that has most, else the whole worker."""
        house = self._house
        while house.layer is not Layer.OFF:
            began = time.monotonic()
            used = await asyncio.to_thread(scratch.usage, house.work)
            fullest = scratch.largest_over_limit(used, house.limits.disk)
            if fullest is not None and self._worker() is not None:
                self._end_the_fullest(fullest, sum(used.values()), house.limits.disk)
            # With very many files less often: to count them is not to cost more than a twentieth of a core.
            await asyncio.sleep(max(1.0, 20 * (time.monotonic() - began)))

    def _end_the_fullest(self, folder: str, used: int, limit: int) -> None:
        worker = cast(int, self._worker())
        kind, _, number = folder.partition("/")
        task = self._movable(number) if kind == "tasks" else None
        if kind == "tasks" and number.isdigit():
            task = scratch.find_host_pid(int(number), tree_of(worker))
        text = (
            f"tasks had {used / 1e9:.2f} of {limit / 1e9:.2f} GB on this machine's disk; "
            f"{'the one with most' if task is not None else 'the worker'} was ended"
        )
        self._end("disk-exceeded", text, used, task if task is not None else worker)

    def _end(self, kind: str, text: str, used: int, process: int) -> None:
        logger.warning("%s", text)
        self._report(NodeEvent(kind=kind, text=text, data={"bytes": used}))
        self._kill(process)
