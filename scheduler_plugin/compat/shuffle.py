"""Adapter that makes Dask's P2P shuffle tolerate unschedulable and departing workers.

Dask assigns output partitions to all workers, including paused ones. The adapter assigns them to running workers only.
A partition stays with its data if its node becomes unschedulable later, and waits for that node.

The adapter also restarts a shuffle after two races that would otherwise fail it:

- A worker still runs the barrier task from before a restart. Its stale report makes Dask release the new barrier and
  discard the shuffle, although all transfers have finished.
- A departing worker closes its shuffle run before the scheduler removes the worker, and the barrier runs in between.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from dask.typing import Key
from distributed.scheduler import WorkerState
from distributed.shuffle import ShuffleSchedulerPlugin
from distributed.shuffle._core import ShuffleId, ShuffleSpec, barrier_key, id_from_key
from distributed.shuffle._exceptions import ShuffleClosedError

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter


class ShuffleAdapter:
    """Patches the shuffle extension. Partition assignment is unchanged while `get_workers` returns none."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        extension: ShuffleSchedulerPlugin,
        get_workers: Callable[[], Collection[WorkerState]],
    ) -> None:
        self._scheduler, self._extension, self._get_workers = adapter.scheduler, extension, get_workers
        self._original_worker_for = extension._calculate_worker_for
        self._original_barrier = adapter.scheduler.handlers["shuffle_barrier"]
        self._released: list[ShuffleId] = []
        self._restart_soon = adapter.defer(self._restart_discarded)
        adapter.patches.patch_method(extension, "_calculate_worker_for", self._calculate_worker_for)
        adapter.patches.patch_handler(adapter.scheduler.handlers, "shuffle_barrier", self._handle_barrier)

    def on_task_released(self, key: Key) -> None:
        """Schedule a restart check if a processing task that Dask released is a shuffle barrier."""
        if shuffle_id := id_from_key(key):
            self._released.append(shuffle_id)
            self._restart_soon()

    def _calculate_worker_for(self, spec: ShuffleSpec[object]) -> dict[object, str]:
        scheduler = self._scheduler
        barrier = scheduler.tasks[barrier_key(spec.id)]
        if barrier.worker_restrictions or not (workers := self._get_workers()):
            return self._original_worker_for(spec)
        # Dask takes the candidates from the restrictions of the barrier task.
        barrier.worker_restrictions = {ws.address for ws in workers}
        try:
            return self._original_worker_for(spec)
        finally:
            barrier.worker_restrictions = None

    async def _handle_barrier(self, id: ShuffleId, run_id: int, consistent: bool) -> None:  # noqa: A002 - Dask's name
        try:
            await self._original_barrier(id=id, run_id=run_id, consistent=consistent)
        except RuntimeError as error:
            shuffle = self._extension.active_shuffles.get(id)
            # Dask includes the worker's exception only as text.
            if ShuffleClosedError.__name__ not in str(error) or shuffle is None or shuffle.run_id != run_id:
                raise
            self._restart(id)

    def _restart_discarded(self) -> None:
        released, self._released = self._released, []
        for shuffle_id in released:
            barrier = self._scheduler.tasks.get(barrier_key(shuffle_id))
            if (
                barrier is not None
                and barrier.state in ("waiting", "processing", "queued", "no-worker")
                and shuffle_id not in self._extension.active_shuffles
                and all(ts.state == "memory" for ts in barrier.dependencies)
            ):
                self._restart(shuffle_id)

    def _restart(self, shuffle_id: ShuffleId) -> None:
        self._extension._restart_shuffle(shuffle_id, self._scheduler, stimulus_id=f"mesh-shuffle-{time.time()}")
