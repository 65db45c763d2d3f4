"""Dask's P2P shuffle divides its outputs among all workers there are: the mesh lets it count those that run.

Outputs that are already pinned to a node when its gate closes stay there, since their data do; they run when it opens.

A shuffle that lost a worker begins anew. One whose barrier a worker was running then may take that for the new one, and
Dask gives up the new one when it hears the old one's end: the shuffle would be over, with all its data in place. It
begins anew once more instead.

A worker that is leaving closes its part of a shuffle a moment before the scheduler hears that it leaves. Dask gives the
shuffle up when the barrier falls into that moment; it begins anew as well.
"""

from __future__ import annotations

import time
from typing import Any

from dask.typing import Key
from distributed.scheduler import Scheduler
from distributed.shuffle._core import barrier_key, id_from_key
from distributed.shuffle._exceptions import ShuffleClosedError

from computemesh.scheduler_plugin.compat.patches import PatchSet
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry


class ShuffleAdapter:
    """Override of the shuffle extension's one placement decision, and care for shuffles that were given up."""

    def __init__(self, scheduler: Scheduler, extension: Any, roster: WorkerRegistry) -> None:
        self._scheduler, self._extension, self._roster = scheduler, extension, roster
        self._stock = extension._calculate_worker_for
        self._stock_barrier = scheduler.handlers["shuffle_barrier"]
        self.given_up: list[Key] = []
        """Barriers that are not being run any more, though nobody has said that they are done."""

    def install(self, overrides: PatchSet) -> None:
        """Put the override on."""
        overrides.method(self._extension, "_calculate_worker_for", self.calculate_worker_for)
        overrides.entry(self._scheduler.handlers, "shuffle_barrier", self.barrier)

    def calculate_worker_for(self, spec: Any) -> Any:
        """Return which worker gets which output, with gated workers left out unless the user chose the workers."""
        s = self._scheduler
        barrier = s.tasks[barrier_key(spec.id)]
        if not self._roster.awake or barrier.worker_restrictions or not s.running:
            return self._stock(spec)
        barrier.worker_restrictions = {ws.address for ws in s.workers.values() if ws in s.running}
        try:
            return self._stock(spec)
        finally:
            barrier.worker_restrictions = None

    async def barrier(self, id: Any, run_id: int, consistent: bool) -> None:  # noqa: A002 - Dask's name
        """Tell all workers that the inputs are done; begin the shuffle anew if one of them is leaving."""
        try:
            await self._stock_barrier(id=id, run_id=run_id, consistent=consistent)
        except RuntimeError as error:
            shuffle = self._extension.active_shuffles.get(id)
            # What a worker raises comes as text.
            if ShuffleClosedError.__name__ not in str(error) or shuffle is None or shuffle.run_id != run_id:
                raise
            self._restart(id)

    def _restart(self, shuffle: Any) -> None:
        self._extension._restart_shuffle(shuffle, self._scheduler, stimulus_id=f"mesh-shuffle-{time.time()}")

    def begin_anew(self) -> None:
        """Begin those shuffles anew whose barrier alone was given up."""
        s, extension = self._scheduler, self._extension
        keys, self.given_up = self.given_up, []
        for key in keys:
            barrier, shuffle = s.tasks.get(key), id_from_key(key)
            if barrier is None or barrier.state not in ("waiting", "processing", "queued", "no-worker"):
                continue
            if shuffle not in extension.active_shuffles and all(ts.state == "memory" for ts in barrier.dependencies):
                self._restart(shuffle)
