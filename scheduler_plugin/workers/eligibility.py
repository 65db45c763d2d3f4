"""Marks the workers of unschedulable nodes as paused on the scheduler, so that all parts of Dask avoid them.

The worker is not notified and continues its tasks. Its self-reported status is tracked separately, so that a worker
that paused because of memory pressure stays paused when its node becomes schedulable.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping

from dask.typing import Key
from distributed.core import Status
from distributed.scheduler import WorkerState

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

_STIMULUS_PREFIX = "mesh-eligibility-"


class EligibilityFilter:
    """Keeps each worker's status on the scheduler consistent with the state of its node."""

    def __init__(
        self, adapter: SchedulerAdapter, registry: WorkerRegistry, on_unschedulable: Callable[[WorkerInfo], None]
    ) -> None:
        self._scheduler, self._registry, self._on_unschedulable = adapter.scheduler, registry, on_unschedulable
        self._count = itertools.count()
        self._rebalance = adapter.original.rebalance
        adapter.on_close(self._resume_all)

    def apply(self, workers: list[WorkerInfo]) -> None:
        """Pause the workers of unschedulable nodes and resume the others."""
        for info in workers:
            ws = info.worker
            if ws.status == Status.running and info.unschedulable_reasons:
                self._set_status(ws, Status.paused)
                self._on_unschedulable(info)  # lets the caller move or duplicate the worker's tasks
            elif ws.status == Status.paused and not info.unschedulable_reasons and info.reported_status == "running":
                self._set_status(ws, Status.running)

    def record_status(self, address: str, status: str) -> None:
        """Remember the status that a worker reports for itself."""
        if (info := self._registry.workers.get(address)) is not None:
            info.reported_status = status

    def on_status_change(self, address: str, message: Mapping[str, object]) -> None:
        """Pause an unschedulable worker again as soon as it resumes, before Dask assigns tasks to it."""
        info = self._registry.workers.get(address)
        if info is None or str(message.get("stimulus_id", "")).startswith(_STIMULUS_PREFIX):
            return
        if message.get("status") == "running" and info.unschedulable_reasons:
            self._set_status(info.worker, Status.paused)

    async def rebalance(
        self, keys: Iterable[Key] | None = None, workers: Iterable[str] | None = None, stimulus_id: str | None = None
    ) -> object:
        """Call Dask's ``rebalance`` with running workers only."""
        scheduler = self._scheduler
        if self._registry.has_nodes:
            addresses = scheduler.workers if workers is None else workers
            workers = [address for address in addresses if scheduler.workers.get(address) in scheduler.running]
        return await self._rebalance(keys=keys, workers=workers, stimulus_id=stimulus_id)

    def _set_status(self, ws: WorkerState, status: Status) -> None:
        self._scheduler.handle_worker_status_change(status, ws, f"{_STIMULUS_PREFIX}{next(self._count)}")

    def _resume_all(self) -> None:
        for info in self._registry.workers.values():
            if info.unschedulable_reasons and info.worker.status == Status.paused and info.reported_status == "running":
                info.unschedulable_reasons = ()
                self._set_status(info.worker, Status.running)
