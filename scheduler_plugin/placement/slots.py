"""How many more tasks a worker should be sent: Dask's count, less the cores of large tasks, and no long over-commit.

Dask counts a worker's free slots in `check_idle_saturated`, twice for every task. The override here is that method with
the mesh's count in it, written out in one piece: it decides of a plain worker what Dask's decides, and costs less.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from distributed.core import Status
from distributed.scheduler import WorkerState

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

SHORT_TASK_DURATION = 0.1
"""Seconds of work on a thread up to which a worker may be sent a task more than it has threads: that one hides the
way from the scheduler, which is a hundredth of this."""

_RUNNING = Status.running


class SlotTracker:
    """Keeps Dask's sets of idle, saturated and open workers on one scheduler."""

    def __init__(self, adapter: SchedulerAdapter, roster: WorkerRegistry, reserved: set[WorkerState]) -> None:
        """`reserved` holds the workers with a slot that Dask is not to see, since their owners are choosy."""
        self._scheduler, self._places = adapter.scheduler, roster.workers
        self._choosy, self._reserved = roster.restricted, reserved
        self._original = adapter.original.check_idle_saturated
        self._by_threads: dict[int, float] = {}

    def check_idle_saturated(self, ws: WorkerState, occ: float = -1.0) -> None:
        """Note whether `ws` is idle or saturated, and whether it may be sent a task from the queue.

        `occ` is its occupancy in seconds where the caller knows it; what it costs to find out is half of this method's
        time, so it is asked for where it decides something alone.
        """
        s = self._scheduler
        # Dask's Status compares in Python; its members are single objects.
        if ws.status is not _RUNNING or not s.total_nthreads:
            self._original(ws, occ)
            return
        assigned, threads, address = len(ws.processing), ws.nthreads, ws.address
        saturated, idle = False, assigned < threads
        if not idle:
            occ = ws.occupancy if occ < 0 else occ
            mean = s.total_occupancy / s.total_nthreads
            idle = occ < threads * mean / 2
            if not idle and assigned > threads:
                saturated = 0.4 < occ * (assigned - threads) / (assigned * threads) > 1.9 * mean
        if idle:
            if address not in s.idle:
                s.idle[address] = ws
        elif address in s.idle:
            del s.idle[address]
        if saturated:
            s.saturated.add(ws)
        elif s.saturated:
            s.saturated.discard(ws)
        place = self._places.get(address)
        busy = assigned - len(ws.long_running)
        if place is not None:
            busy += place.extra_slots + place.duplicate_slots
        most = self._by_threads.get(threads) or self._most(threads)
        free = busy < most
        if free and busy >= threads:
            # One task more than threads hides the way from here; on uneven nodes only while it is short.
            free = (
                most == math.inf
                or place is None
                or not place.heterogeneous
                or ((ws.occupancy if occ < 0 else occ) * place.slowness <= SHORT_TASK_DURATION * threads)
            )
        if self._choosy or self._reserved:
            free = self._shown(ws, free)
        if free:
            s.idle_task_count.add(ws)
        else:
            s.idle_task_count.discard(ws)

    def _most(self, threads: int) -> float:
        """Find out how many tasks a worker of so many threads is sent at most."""
        saturation = self._scheduler.WORKER_SATURATION
        most = math.inf if saturation == math.inf else max(math.ceil(saturation * threads), 1)
        self._by_threads[threads] = most
        return most

    def _shown(self, ws: WorkerState, free: bool) -> bool:
        """Return whether Dask may see the free slot of `ws`; a choosy owner's is kept aside."""
        choosy = ws in self._choosy
        if free and choosy:
            self._reserved.add(ws)
        else:
            self._reserved.discard(ws)
        return free and not choosy

    def update_reserved(self, places: Iterable[WorkerInfo]) -> bool:
        """Hide or show the slots of workers whose owners have changed their terms; return whether any is shown."""
        shown = False
        for place in places:
            ws = place.worker
            was, choosy = ws in self._reserved, ws in self._choosy
            if was is not choosy and (was or ws in self._scheduler.idle_task_count):
                self.check_idle_saturated(ws)
                shown = shown or was
        return shown
