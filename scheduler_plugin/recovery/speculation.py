"""Which tasks run more than once: those that ask for replicas, those on machines that fell silent, and stragglers."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from statistics import median

from dask.typing import Key
from distributed import metrics
from distributed.scheduler import TaskState

from computemesh import config
from computemesh.models.node import HarvestState, Health
from computemesh.models.task_annotations import TaskOptionsReader
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.task_state import get_priority
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

REMEMBERED = 101
"""Run times of a prefix that its median is taken from."""
PREFIXES = 1_000
"""Most prefixes with a median."""
ENOUGH = 3
"""Run times from which a median says something."""
AT_ONCE = 256
"""Most tasks of one silent machine that get a shadow: each costs the scheduler a message."""


@dataclass(frozen=True, slots=True)
class SpeculationConfig:
    """When a task counts as a straggler, from configuration (``computemesh.speculation``)."""

    factor: float = 1.5
    """Times the median run time of its prefix."""
    min_runtime: float = 0.5
    """Seconds that it has run at least."""
    all_tasks: bool = False
    """Tasks of plain Dask too, not only those of `@mesh.task` and ``%%mesh``."""

    @classmethod
    def from_config(cls) -> SpeculationConfig:
        """Return what is configured."""
        factor, least = config.get("speculation.factor"), config.get_seconds("speculation.min-runtime")
        return cls(factor, least, config.get("speculation.all-tasks"))


def is_straggler(elapsed: float, known: Iterable[float], patience: SpeculationConfig) -> bool:
    """Return whether a task that runs for `elapsed` seconds is late, given run times of others of its prefix."""
    times = tuple(known)
    return len(times) >= ENOUGH and elapsed > max(patience.min_runtime, patience.factor * median(times))


class SpeculationPolicy:
    """Decides which tasks get shadows."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        shadows: DuplicateAttempts,
        patience: SpeculationConfig,
    ) -> None:
        self._scheduler, self._roster, self._needs, self._shadows = adapter.scheduler, roster, needs, shadows
        self._patience = patience
        self._reader = TaskOptionsReader()
        self._short: dict[Key, None] = {}
        """Tasks that run on fewer machines than they ask for, by key, oldest first."""
        self.extra_attempts: dict[Key, int] = {}
        """How many more executions than it asked for a task needs until its results agree, by key."""
        self.migrating: Collection[Key] = ()
        """Tasks that are on their way to another machine, by key."""
        self.node_unresponsive: Hook[[]] = Hook()
        """Called before the tasks of an unresponsive node are duplicated."""
        self.snapshotted: Collection[Key] = ()
        """Tasks of which there is an image: they go on from that, and need not begin anew beside a late one."""
        self.throttled: dict[Key, int | None] = {}
        """Tasks that somebody has slowed or paused: their being late says nothing of their machines."""
        self._times: dict[str, deque[float]] = {}
        self.replenish_soon = adapter.defer(self.replenish)

    def start_duplicates(self) -> None:
        """Called once a second: see what no event announces."""
        if self._short:
            self.replenish()
        for place in self._roster.workers.values():
            if place.unschedulable_reasons:
                self.duplicate_if_unresponsive(place)
        self._speculate()

    # ------------------------------------------------------------ replicas

    def on_transition(self, key: Key, finish: str) -> None:
        """A task that asks for something went to `finish`."""
        if finish == "processing":
            if self.get_replica_target(key) > 1:
                self.request_replica(key)
        elif finish == "forgotten":
            self._short.pop(key, None)
            self.extra_attempts.pop(key, None)

    def request_replica(self, key: Key) -> None:
        """`key` should run on one machine more."""
        self._short[key] = None
        self.replenish_soon()

    def get_replica_target(self, key: Key) -> int:
        """Return on how many machines `key` is to run."""
        need = self._needs.by_key.get(key)
        asked = need.options.copies if isinstance(need, ConstraintClass) else 1
        return asked + self.extra_attempts.get(key, 0)

    def replenish(self) -> None:
        """Start what is missing of replicas, as far as there are machines."""
        for key in list(self._short):
            ts = self._scheduler.tasks.get(key)
            if ts is None or ts.state != "processing":
                del self._short[key]
                continue
            while 1 + len(self._shadows.by_key.get(key, ())) < self.get_replica_target(key):
                if not self._shadows.add(ts):
                    break
            else:
                del self._short[key]

    def on_worker_removed(self) -> None:
        """A worker has gone, and with it perhaps replicas."""
        if not any(need.options.copies > 1 for need in self._needs.get_classes()):
            return
        for key in self._needs.by_key:
            ts = self._scheduler.tasks.get(key)
            if ts is not None and ts.state == "processing" and self.get_replica_target(key) > 1:
                self.request_replica(key)

    # ------------------------------------------------------------ silent machines

    def duplicate_if_unresponsive(self, place: WorkerInfo) -> bool:
        """Double all that a machine was given if it is merely silent; return whether it is."""
        if place.node is None or place.node.health is not Health.SUSPECTED:
            return False
        # What can move loses nothing so, should the machine only be slow to answer.
        self.node_unresponsive()
        for ts in sorted(place.worker.processing, key=get_priority)[:AT_ONCE]:
            if ts.key not in self._shadows.by_key and ts.key not in self.snapshotted and self.can_duplicate(ts):
                self._shadows.add(ts)
        return True

    def can_duplicate(self, ts: TaskState) -> bool:
        """Return whether nothing forbids a second execution of `ts` beside its first, such as its way elsewhere."""
        if ts.key in self.migrating:
            return False
        need = self._needs.by_key.get(ts.key)
        spec = need.options if isinstance(need, ConstraintClass) else self._reader.read(ts.run_spec, ts.annotations)
        return bool(spec.speculation)

    def can_reattach(self, ts: TaskState) -> bool:
        """Return whether a run of `ts` on a machine that is back may go on beside the one that has begun since.

        Not where that went on from an image: of two copies of one process nobody could tell what each has said.
        """
        return ts.key not in self.snapshotted and self.can_duplicate(ts)

    # ------------------------------------------------------------ stragglers

    def record_runtime(self, prefix: str, seconds: float) -> None:
        """A task has run for so long."""
        times = self._times.get(prefix)
        if times is None:
            if len(self._times) >= PREFIXES:
                del self._times[next(iter(self._times))]
            times = self._times[prefix] = deque(maxlen=REMEMBERED)
        times.append(seconds)

    def get_runtimes(self, prefix: str) -> Iterable[float]:
        """Return the newest run times of a prefix, in seconds; none of a prefix whose tasks are short."""
        return self._times.get(prefix, ())

    def _speculate(self) -> None:
        """Give stragglers a shadow on machines that are idle."""
        s = self._scheduler
        if not s.idle_task_count or s.queued or not self._times:
            return
        now = metrics.time()
        late: list[tuple[float, int, TaskState]] = []
        for ws in s.workers.values():
            place = self._roster.workers.get(ws.address)
            frozen = place is not None and place.node is not None and place.node.harvest is HarvestState.SUSPENDED
            since = 0.0 if frozen else max(0.0, now - ws.last_seen)
            for ts, seconds in ws.executing.items():
                if ts.processing_on is not ws or ts.key in self._shadows.by_key or ts in ws.long_running:
                    continue
                if ts.key in self.snapshotted or ts.key in self.throttled:
                    continue
                known = self._times.get(ts.prefix.name, ())
                if frozen or is_straggler(seconds + since, known, self._patience):
                    late.append((-seconds, len(late), ts))
        for _, _, ts in sorted(late)[: len(s.idle_task_count)]:
            if (
                self._patience.all_tasks or self._reader.is_mesh_task(ts.run_spec, ts.annotations)
            ) and self.can_duplicate(ts):
                self._shadows.add(ts, idle_only=True)
