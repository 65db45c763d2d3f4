"""Policy for duplicate attempts: requested replicas, tasks on unresponsive nodes, and stragglers.

A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`). A *straggler* is a
task that runs much longer than others with its prefix.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from statistics import median

from dask.typing import Key
from distributed import metrics
from distributed.scheduler import TaskState

from computemesh import config
from computemesh.models.node import HarvestState, Health
from computemesh.models.task_annotations import TaskOptionsReader
from computemesh.scheduler_plugin.allocation.demand import AttemptRequest
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MAX_SAMPLES = 101
"""Number of recent runtimes stored per task prefix."""
MAX_PREFIXES = 1_000
MIN_SAMPLES = 3
"""Minimum number of runtimes for a meaningful median."""
MAX_REQUESTED_STRAGGLERS = 4
"""Number of stragglers for which additional slots are requested at one time."""
MAX_DUPLICATES_PER_NODE = 256
"""Limit on the tasks duplicated for an unresponsive node, because each costs the scheduler a message."""


@dataclass(frozen=True, slots=True)
class SpeculationConfig:
    """Thresholds for detecting stragglers (``computemesh.speculation``)."""

    factor: float = 1.5
    """Multiple of the median runtime of its prefix that a task must exceed."""
    min_runtime: float = 0.5  # seconds
    all_tasks: bool = False
    """Whether to include plain Dask tasks, in addition to `@mesh.task` and ``%%mesh``."""

    @classmethod
    def from_config(cls) -> SpeculationConfig:
        """Read the thresholds from the configuration."""
        factor, min_runtime = config.get("speculation.factor"), config.get_seconds("speculation.min-runtime")
        return cls(factor, min_runtime, config.get("speculation.all-tasks"))


def is_straggler(elapsed: float, runtimes: Iterable[float], thresholds: SpeculationConfig) -> bool:
    """Return whether `elapsed` seconds is unusually long compared with the `runtimes` of similar tasks."""
    if elapsed <= thresholds.min_runtime:
        return False
    samples = tuple(runtimes)
    return len(samples) >= MIN_SAMPLES and elapsed > thresholds.factor * median(samples)


class SpeculationPolicy:
    """Decides which tasks get duplicate attempts."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        duplicates: DuplicateAttempts,
        thresholds: SpeculationConfig,
    ) -> None:
        self._scheduler, self._registry, self._constraints = adapter.scheduler, registry, constraints
        self._duplicates, self._thresholds = duplicates, thresholds
        self._reader = TaskOptionsReader()
        self._under_replicated: dict[Key, None] = {}
        """Ordered set of tasks that have fewer attempts than their target, oldest first."""
        self.extra_attempts: dict[Key, int] = {}
        """Number of attempts added to each task because its results disagreed."""
        self.migrating: Collection[Key] = ()
        self.node_unresponsive: Hook[[]] = Hook()
        """Called before the tasks of an unresponsive node are duplicated."""
        self.snapshotted: Collection[Key] = ()
        """Tasks with a process snapshot. They are restored from it instead of being duplicated."""
        self.throttled: dict[Key, int | None] = {}
        """Run IDs of tasks that a user has throttled or paused. They do not count as stragglers."""
        self._stragglers: list[TaskState] = []
        """Stragglers for which no worker was idle at the last check."""
        self._runtimes: dict[str, deque[float]] = {}
        self.replenish_soon = adapter.defer(self.replenish)

    def start_duplicates(self) -> None:
        """Start all duplicates that are due. Called once per second."""
        if self._under_replicated:
            self.replenish()
        for info in self._registry.workers.values():
            if info.unschedulable_reasons:
                self.duplicate_if_unresponsive(info)
        self._speculate()

    def iter_requests(self) -> Iterator[AttemptRequest]:
        """Yield the replicas and speculative attempts for which no worker was available."""
        tasks, duplicates = self._scheduler.tasks, self._duplicates.by_key
        for key in self._under_replicated:
            if (ts := tasks.get(key)) is not None and ts.state == "processing":
                yield AttemptRequest(ts, self.get_replica_target(key) - 1 - len(duplicates.get(key, ())))
        yield from (AttemptRequest(ts) for ts in self._stragglers if ts.state == "processing")

    # Replicas

    def on_transition(self, key: Key, finish: str) -> None:
        """Request the replicas of a constrained task when it starts."""
        if finish == "processing":
            if self.get_replica_target(key) > 1:
                self.request_replica(key)
        elif finish == "forgotten":
            self._under_replicated.pop(key, None)
            self.extra_attempts.pop(key, None)

    def request_replica(self, key: Key) -> None:
        """Schedule additional attempts until the task reaches its target."""
        self._under_replicated[key] = None
        self.replenish_soon()

    def get_replica_target(self, key: Key) -> int:
        """Return the desired number of attempts, including the primary."""
        constraint = self._constraints.by_key.get(key)
        requested = constraint.options.copies if isinstance(constraint, ConstraintClass) else 1
        return requested + self.extra_attempts.get(key, 0)

    def replenish(self) -> None:
        """Start missing replicas on the available workers."""
        for key in list(self._under_replicated):
            ts = self._scheduler.tasks.get(key)
            if ts is None or ts.state != "processing":
                del self._under_replicated[key]
                continue
            while 1 + len(self._duplicates.by_key.get(key, ())) < self.get_replica_target(key):
                if not self._duplicates.add(ts):
                    break
            else:
                del self._under_replicated[key]

    def on_worker_removed(self) -> None:
        """Schedule the replacement of lost replicas."""
        if not any(constraint.options.copies > 1 for constraint in self._constraints.get_classes()):
            return
        for key in self._constraints.by_key:
            ts = self._scheduler.tasks.get(key)
            if ts is not None and ts.state == "processing" and self.get_replica_target(key) > 1:
                self.request_replica(key)

    # Unresponsive nodes

    def duplicate_if_unresponsive(self, info: WorkerInfo) -> bool:
        """Duplicate the worker's tasks if its node is suspected of having failed. Return whether it is."""
        if info.node is None or info.node.health is not Health.SUSPECTED:
            return False
        # Try migration first. It loses no work if the node is only slow to respond.
        self.node_unresponsive()
        for ts in sorted(info.worker.processing, key=get_priority)[:MAX_DUPLICATES_PER_NODE]:
            if ts.key not in self._duplicates.by_key and ts.key not in self.snapshotted and self.can_duplicate(ts):
                self._duplicates.add(ts)
        return True

    def can_duplicate(self, ts: TaskState) -> bool:
        """Return whether the task allows speculation and is not migrating."""
        if ts.key in self.migrating:
            return False
        constraint = self._constraints.by_key.get(ts.key)
        if isinstance(constraint, ConstraintClass):
            return bool(constraint.options.speculation)
        return bool(self._reader.read(ts.run_spec, ts.annotations).speculation)

    def can_reattach(self, ts: TaskState) -> bool:
        """Return whether an attempt on a reconnected worker may continue alongside the task's new attempt.

        Tasks with a snapshot are excluded, because the output of two copies of one process cannot be told apart.
        """
        return ts.key not in self.snapshotted and self.can_duplicate(ts)

    # Stragglers

    def record_runtime(self, prefix: str, seconds: float) -> None:
        """Record the runtime of a finished task."""
        samples = self._runtimes.get(prefix)
        if samples is None:
            if len(self._runtimes) >= MAX_PREFIXES:
                del self._runtimes[next(iter(self._runtimes))]
            samples = self._runtimes[prefix] = deque(maxlen=MAX_SAMPLES)
        samples.append(seconds)

    def _speculate(self) -> None:
        """Duplicate the longest-running stragglers on idle workers. Any task on a suspended node is a straggler."""
        scheduler = self._scheduler
        self._stragglers = []
        if scheduler.queued or not self._runtimes:
            return
        now = metrics.time()
        stragglers: dict[TaskState, float] = {}
        for ws in scheduler.workers.values():
            info = self._registry.workers.get(ws.address)
            suspended = info is not None and info.node is not None and info.node.harvest is HarvestState.SUSPENDED
            heartbeat_age = 0.0 if suspended else max(0.0, now - ws.last_seen)
            for ts, seconds in ws.executing.items():
                if ts.processing_on is not ws or ts.key in self._duplicates.by_key or ts in ws.long_running:
                    continue
                if ts.key in self.snapshotted or ts.key in self.throttled:
                    continue
                runtimes = self._runtimes.get(ts.prefix.name, ())
                if suspended or is_straggler(seconds + heartbeat_age, runtimes, self._thresholds):
                    stragglers[ts] = seconds
        idle_workers = len(scheduler.idle_task_count)
        for ts in sorted(stragglers, key=lambda ts: -stragglers[ts])[: max(idle_workers, MAX_REQUESTED_STRAGGLERS)]:
            enabled = self._thresholds.all_tasks or self._reader.is_mesh_task(ts.run_spec, ts.annotations)
            if not enabled or not self.can_duplicate(ts):
                continue
            if idle_workers and self._duplicates.add(ts, idle_only=True):
                idle_workers -= 1
            else:
                self._stragglers.append(ts)
