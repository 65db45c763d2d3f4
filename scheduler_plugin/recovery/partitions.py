"""Handling of network partitions between workers that can both reach the scheduler.

A Dask worker that cannot fetch a dependency asks the scheduler for its location and retries forever. Usually the data
has only moved and arrives shortly afterward. If it does not, the dependent tasks are moved to another worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from dask.typing import Key
from distributed.scheduler import Scheduler

from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.workers.drain import NodeDrainer
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

FETCH_TIMEOUT = 2.0
"""Seconds that a dependency may take to arrive after a worker has asked for its location."""
MISSING_STIMULUS_PREFIX = "find-missing"
"""Identifies requests for missing data. Workers also ask for locations when the holders are only busy."""


class PartitionHandler:
    """Moves tasks away from workers that cannot fetch their dependencies."""

    def __init__(self, scheduler: Scheduler, registry: WorkerRegistry, drainer: NodeDrainer) -> None:
        self._scheduler, self._registry, self._drainer = scheduler, registry, drainer
        self.pending_fetches: set[tuple[str, Key]] = set()
        """The (worker address, dependency) pairs whose timeout is running."""

    def on_who_has_request(self, keys: Iterable[Key], worker: str, stimulus_id: str) -> None:
        """Start the timeout for dependencies that a worker reports as missing."""
        if self._registry.has_nodes and stimulus_id.startswith(MISSING_STIMULUS_PREFIX):
            fetches = {(worker, key) for key in keys} - self.pending_fetches
            if fetches:
                self.pending_fetches |= fetches
                asyncio.get_running_loop().call_later(FETCH_TIMEOUT, self._on_timeout, worker, fetches)

    def _on_timeout(self, worker: str, fetches: set[tuple[str, Key]]) -> None:
        self.pending_fetches -= fetches
        info, tasks = self._registry.workers.get(worker), self._scheduler.tasks
        if info is None:
            return
        ws = info.worker
        missing = [
            ts for _, key in fetches if (ts := tasks.get(key)) is not None and ts.who_has and ws not in ts.who_has
        ]
        assigned = {dependent for ts in missing for dependent in ts.dependents if dependent.processing_on is ws}
        self._drainer.move(info, sorted(assigned - set(ws.executing), key=get_priority))
