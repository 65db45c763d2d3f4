"""Two workers that cannot reach one another, though both reach the scheduler: Dask's would try for ever.

A worker that cannot fetch a result from who has it asks the scheduler again where it is, and hears the same. Most often
it has just moved, and is there a moment later. If not, the tasks that wait for it go to where they can have it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from dask.typing import Key
from distributed.scheduler import Scheduler

from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.workers.drain import NodeDrainer
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

PATIENCE = 2.0
"""Seconds that a result may take to come after its worker has asked where it is."""
MISSING = "find-missing"
"""What Dask's worker calls the question; it asks too while those who have a result are merely busy."""


class PartitionHandler:
    """Moves tasks whose worker cannot have what they need, on one scheduler."""

    def __init__(self, scheduler: Scheduler, roster: WorkerRegistry, draining: NodeDrainer) -> None:
        self._scheduler, self._roster, self._draining = scheduler, roster, draining
        self.pending_fetches: set[tuple[str, Key]] = set()
        """Workers with the results that they asked for a moment ago."""

    def on_who_has_request(self, keys: Iterable[Key], worker: str, stimulus_id: str) -> None:
        """A worker asks where results are."""
        if self._roster.has_nodes and stimulus_id.startswith(MISSING):
            new = {(worker, key) for key in keys} - self.pending_fetches
            if new:
                self.pending_fetches |= new
                asyncio.get_running_loop().call_later(PATIENCE, self._look, worker, new)

    def _look(self, worker: str, asked: set[tuple[str, Key]]) -> None:
        self.pending_fetches -= asked
        place, tasks = self._roster.workers.get(worker), self._scheduler.tasks
        if place is None:
            return
        ws = place.worker
        missed = [ts for _, key in asked if (ts := tasks.get(key)) is not None and ts.who_has and ws not in ts.who_has]
        waiting = {each for ts in missed for each in ts.dependents if each.processing_on is ws} - set(ws.executing)
        self._draining.move(place, sorted(waiting, key=get_priority))
