"""Adapter that makes Dask's P2P shuffle tolerate unschedulable workers and node failures.

Dask assigns output partitions to all workers, including paused ones. The adapter assigns them to running workers only.
A partition stays with its data if its node becomes unschedulable later, and waits for that node.

Dask restarts a shuffle when it removes a participating worker, but any error of a shuffle task fails the computation.
Node failures cause such errors in several ways:

- Transfer and barrier tasks return the ID of the shuffle run. If the network delays a fetch of such a result until
  after a restart, the worker uses the old ID in the new run.
- A worker still runs the barrier task from before a restart. Its stale report makes Dask discard the new run.
- A departing worker closes its shuffle run, or a connection breaks, before the scheduler removes the worker.

The adapter therefore restarts the shuffle when a task fails in Dask's shuffle code. The scheduler cannot tell these
errors from those that the data causes, because Dask wraps both in the same exception. `MAX_RESTARTS` ends the latter.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Collection
from weakref import WeakKeyDictionary

from dask._task_spec import Alias
from distributed import Status
from distributed.scheduler import TaskState, WorkerState
from distributed.shuffle import ShuffleSchedulerPlugin
from distributed.shuffle._core import ShuffleId, ShuffleSpec, barrier_key, id_from_key

from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter, WorkerMessage, WorkerRemoval

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_RESTARTS = 3
"""Restarts of one shuffle after errors. The count starts again when the shuffle loses a worker."""
_CLOSING = (Status.closing, Status.closing_gracefully)
_SHUFFLE_FRAME = re.compile(r'distributed[/\\]shuffle[/\\](_core|_worker_plugin)\.py"')
"""Matches the traceback of a shuffle operation, but not that of a merge or of user code in the same task."""


class ShuffleAdapter:
    """Patches the shuffle extension. If `get_workers` returns none, all workers that are not closing get partitions."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        extension: ShuffleSchedulerPlugin,
        get_workers: Callable[[], Collection[WorkerState]],
    ) -> None:
        self._scheduler, self._extension, self._get_workers = adapter.scheduler, extension, get_workers
        self._original_worker_for = extension._calculate_worker_for
        self._restarts: WeakKeyDictionary[TaskState, int] = WeakKeyDictionary()
        """By barrier task, because a later computation can reuse the shuffle's ID."""
        adapter.patches.patch_method(extension, "_calculate_worker_for", self._calculate_worker_for)

    def _calculate_worker_for(self, spec: ShuffleSpec[object]) -> dict[object, str]:
        scheduler = self._scheduler
        barrier = scheduler.tasks[barrier_key(spec.id)]
        workers = self._get_workers() or [ws for ws in scheduler.workers.values() if ws.status not in _CLOSING]
        if barrier.worker_restrictions or not workers:
            return self._original_worker_for(spec)
        # Dask takes the candidates from the restrictions of the barrier task.
        barrier.worker_restrictions = {ws.address for ws in workers}
        try:
            return self._original_worker_for(spec)
        finally:
            barrier.worker_restrictions = None

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Reset the restart count of the worker's shuffles."""
        for shuffle_id, run in self._extension.active_shuffles.items():
            if removal.worker.address in run.participating_workers:
                self._restarts.pop(self._scheduler.tasks[barrier_key(shuffle_id)], None)

    def restart_on_error(self, message: WorkerMessage) -> bool:
        """Restart the shuffles of a task that failed in Dask's shuffle code. Return whether the task runs again."""
        scheduler = self._scheduler
        ts = scheduler.tasks.get(message["key"])
        if ts is None or ts.state != "processing" or ts.run_id != message["run_id"]:
            return False
        if not _SHUFFLE_FRAME.search(str(message.get("traceback_text"))):
            return False
        # A fused transfer task reaches its barrier through an alias.
        aliases = [dependent for dependent in ts.dependents if isinstance(dependent.run_spec, Alias)]
        barriers = _find_barriers({ts}.union(ts.dependencies, ts.dependents, *(alias.dependents for alias in aliases)))
        # The shuffles of a join share their workers. If only one restarted, it would use a departing worker again.
        inputs = {dep for barrier in barriers.values() for output in barrier.dependents for dep in output.dependencies}
        active = self._extension.active_shuffles
        barriers |= {shuffle_id: task for shuffle_id, task in _find_barriers(inputs).items() if shuffle_id in active}
        if not barriers or any(map(_has_failed, barriers.values())):
            return False
        restarts = 1 + max(self._restarts.pop(barrier, 0) for barrier in barriers.values())
        if restarts > MAX_RESTARTS:
            return False
        stimulus_id = f"mesh-shuffle-{time.time()}"
        for shuffle_id, barrier in barriers.items():
            logger.info("Restarting shuffle %s: %s raised %s", shuffle_id, ts.key, message.get("exception_text"))
            self._restarts[barrier] = restarts
            self._extension._restart_shuffle(shuffle_id, scheduler, stimulus_id=stimulus_id)
        if ts.run_id == message["run_id"]:  # Dask restarts only the direct neighbors of a barrier.
            scheduler._reschedule(ts.key, stimulus_id=stimulus_id)
        return True


def _find_barriers(tasks: Collection[TaskState]) -> dict[ShuffleId, TaskState]:
    return {shuffle_id: ts for ts in tasks if (shuffle_id := id_from_key(ts.key))}


def _has_failed(barrier: TaskState) -> bool:
    """Return whether a task of the barrier's shuffle has failed. Dask does not restart such a shuffle."""
    return any(ts.state == "erred" for ts in (barrier, *barrier.dependencies, *barrier.dependents))
