"""Node gates: a worker behind a closed gate counts as paused at the scheduler, so that all of Dask leaves it alone.

The worker itself does not know and goes on with what it has. What it says of its own status is remembered, so that
opening the gate does not wake a worker that paused itself for want of memory.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping

from dask.typing import Key
from distributed.core import Status
from distributed.scheduler import WorkerState

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

_STIMULUS = "mesh-gate-"


class EligibilityFilter:
    """Keeps the scheduler's view of each worker's status in line with its node's gates."""

    def __init__(
        self, adapter: SchedulerAdapter, roster: WorkerRegistry, on_closed: Callable[[WorkerInfo], None]
    ) -> None:
        self._scheduler, self._roster, self._on_closed = adapter.scheduler, roster, on_closed
        self._count = itertools.count()
        self._rebalance = adapter.original.rebalance
        adapter.on_close(self._open_all)

    def apply(self, places: list[WorkerInfo]) -> None:
        """Pause and wake workers as their nodes' gates say."""
        for place in places:
            ws = place.worker
            if ws.status == Status.running and place.unschedulable_reasons:
                self._set(ws, Status.paused)
                self._on_closed(place)
            elif ws.status == Status.paused and not place.unschedulable_reasons and place.reported_status == "running":
                self._set(ws, Status.running)

    def record_status(self, address: str, status: str) -> None:
        """Remember the status that a worker reports for itself."""
        if (info := self._roster.workers.get(address)) is not None:
            info.reported_status = status

    def on_status_change(self, address: str, message: Mapping[str, object]) -> None:
        """Pause an unschedulable worker again as soon as it resumes, before Dask assigns tasks to it."""
        place = self._roster.workers.get(address)
        if place is None or str(message.get("stimulus_id", "")).startswith(_STIMULUS):
            return
        if message.get("status") == "running" and place.unschedulable_reasons:
            self._set(place.worker, Status.paused)

    async def rebalance(
        self, keys: Iterable[Key] | None = None, workers: Iterable[str] | None = None, stimulus_id: str | None = None
    ) -> object:
        """Rebalance as Dask does, but only among workers that run."""
        s = self._scheduler
        if self._roster.has_nodes:
            chosen = s.workers if workers is None else workers
            workers = [address for address in chosen if s.workers.get(address) in s.running]
        return await self._rebalance(keys=keys, workers=workers, stimulus_id=stimulus_id)

    def _set(self, ws: WorkerState, status: Status) -> None:
        self._scheduler.handle_worker_status_change(status, ws, f"{_STIMULUS}{next(self._count)}")

    def _open_all(self) -> None:
        for place in self._roster.workers.values():
            if (
                place.unschedulable_reasons
                and place.worker.status == Status.paused
                and place.reported_status == "running"
            ):
                place.unschedulable_reasons = ()
                self._set(place.worker, Status.running)
