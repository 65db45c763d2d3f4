"""Slot accounting, which decides whether a worker can be sent another task.

Unlike Dask's accounting, it includes multi-core tasks and duplicate attempts. If node speeds differ, it oversaturates
workers only with short tasks.

Dask calls `check_idle_saturated` twice per task, so the override reimplements it instead of wrapping it. The result for
a plain worker is the same as Dask's.

A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
A *slot* is a worker's capacity for one task. A task *allowlist* limits the tasks that a node accepts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from distributed.core import Status
from distributed.scheduler import WorkerState

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

SHORT_TASK_DURATION = 0.1
"""Seconds of work per thread up to which oversaturation pays off. This is about 100 times the scheduling latency."""

_RUNNING = Status.running


class SlotTracker:
    """Maintains the scheduler's ``idle``, ``saturated`` and ``idle_task_count`` collections.

    A restricted worker (see `WorkerRegistry.restricted`) is added to `reserved` instead of ``idle_task_count``,
    which hides its free slots.
    """

    def __init__(self, adapter: SchedulerAdapter, registry: WorkerRegistry, reserved: set[WorkerState]) -> None:
        self._scheduler, self._workers = adapter.scheduler, registry.workers
        self._restricted, self._reserved = registry.restricted, reserved
        self._original = adapter.original.check_idle_saturated
        self._slot_limits: dict[int, float] = {}

    def check_idle_saturated(self, ws: WorkerState, occ: float = -1.0) -> None:
        """Update whether `ws` is idle or saturated, and whether it has a free slot.

        `occ` is the occupancy in seconds, or negative if unknown. Computing it doubles the cost of this method, so that
        is done only when needed.
        """
        scheduler = self._scheduler
        # Compare by identity, because Status.__eq__ is implemented in Python and slow.
        if ws.status is not _RUNNING or not scheduler.total_nthreads:
            self._original(ws, occ)
            return
        assigned, threads, address = len(ws.processing), ws.nthreads, ws.address
        saturated, idle = False, assigned < threads
        if not idle:
            occ = ws.occupancy if occ < 0 else occ
            mean = scheduler.total_occupancy / scheduler.total_nthreads
            idle = occ < threads * mean / 2  # Dask's threshold: less than half of the mean occupancy
            if not idle and assigned > threads:
                # Dask's thresholds: the backlog per thread exceeds both 0.4 s and 1.9 times the mean occupancy.
                saturated = 0.4 < occ * (assigned - threads) / (assigned * threads) > 1.9 * mean
        if idle:
            if address not in scheduler.idle:
                scheduler.idle[address] = ws
        elif address in scheduler.idle:
            del scheduler.idle[address]
        if saturated:
            scheduler.saturated.add(ws)
        elif scheduler.saturated:
            scheduler.saturated.discard(ws)
        info = self._workers.get(address)
        busy = assigned - len(ws.long_running)
        if info is not None:
            busy += info.extra_slots + info.duplicate_slots
        limit = self._slot_limits.get(threads) or self._compute_slot_limit(threads)
        free = busy < limit
        if free and busy >= threads:
            # Oversaturation hides scheduling latency. If node speeds differ, allow it only for short tasks.
            free = (
                limit == math.inf
                or info is None
                or not info.heterogeneous
                or ((ws.occupancy if occ < 0 else occ) * info.slowness <= SHORT_TASK_DURATION * threads)
            )
        if self._restricted or self._reserved:
            free = self._hide_if_restricted(ws, free)
        if free:
            scheduler.idle_task_count.add(ws)
        else:
            scheduler.idle_task_count.discard(ws)

    def _compute_slot_limit(self, threads: int) -> float:
        saturation = self._scheduler.WORKER_SATURATION
        limit = math.inf if saturation == math.inf else max(math.ceil(saturation * threads), 1)
        self._slot_limits[threads] = limit
        return limit

    def _hide_if_restricted(self, ws: WorkerState, free: bool) -> bool:
        """Hide the free slot of a restricted worker. Return whether a slot remains visible to Dask."""
        restricted = ws in self._restricted
        if free and restricted:
            self._reserved.add(ws)
        else:
            self._reserved.discard(ws)
        return free and not restricted

    def update(self, workers: Iterable[WorkerInfo]) -> bool:
        """Apply changed slots and allowlists. Return whether any worker can take more unconstrained tasks."""
        grown = False
        for info in workers:
            ws = info.worker
            restricted = ws in self._restricted
            threads, was_restricted = info.applied_capacity
            if (threads, was_restricted) != (ws.nthreads, restricted):
                info.applied_capacity = ws.nthreads, restricted
                self.check_idle_saturated(ws)
                grown = grown or (not restricted and (was_restricted or ws.nthreads > threads))
        return grown
