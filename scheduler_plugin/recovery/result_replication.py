"""Which results are kept on more than one machine, so that the loss of one makes nobody compute again.

Small results that took some time to compute are copied as they come, unasked; others when somebody asks, as
`mesh.persist` does. A copy goes to another machine, to another site where there is one.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass

from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh import config
from computemesh.models.task_options import parse_replica_count
from computemesh.protocol.dask_extensions import SHARED_INPUT_ANNOTATION
from computemesh.scheduler_plugin.compat.adapter import ReplicaSelector, SchedulerAdapter
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex, check_allowlist
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MOST = 20_000
"""Most results that are copied unasked, the newest: Dask's memory manager looks at each copy every two seconds."""
UNDER_WAY = 60.0
"""Seconds within which a task comes whose result somebody has asked to keep."""
AGAIN = 5.0
"""Seconds after which a copy that has not come is asked for once more."""


@dataclass(frozen=True, slots=True)
class ReplicationConfig:
    """Which results are copied unasked, from configuration (``computemesh.results``)."""

    replicas: int = 2
    """On how many machines they are; 1: nothing is copied."""
    max_size: int = 1_000_000
    """Bytes at most."""
    min_runtime: float = 0.1
    """Run time at least: what is quicker is computed again sooner than copied."""

    @classmethod
    def from_config(cls) -> ReplicationConfig:
        """Return what is configured."""
        return cls(
            config.get("results.replicas"),
            config.get_bytes("results.max-size"),
            config.get_seconds("results.min-runtime"),
        )

    def should_replicate(self, size: int, seconds: float) -> bool:
        """Return whether a result of so many bytes, computed in `seconds`, is copied."""
        return self.replicas > 1 and size <= self.max_size and seconds >= self.min_runtime


class ResultReplicator:
    """Keeps copies of results on one scheduler."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        decisions: PlacementPolicy,
        worth: ReplicationConfig,
    ) -> None:
        self._scheduler, self._roster, self._needs, self._decisions = adapter.scheduler, roster, needs, decisions
        self.config, self._soon = worth, adapter.defer(self.replicate)
        self.replica_targets: dict[Key, int] = {}
        """On how many machines a result is to be, by key, oldest first."""
        self._asked: dict[Key, float] = {}
        """Of them those that somebody asked for, which count when they are computed anew too; by key, and until when a
        task may be unknown."""
        self._short: dict[Key, float] = {}
        """Results with fewer copies than wanted, by key, and when one was last asked for."""
        adapter.add_handlers({"mesh_set_replicas": self.set_replicas})

    def set_replicas(self, keys: Iterable[Key], copies: int) -> int:
        """Have these results on so many machines from now on; return how many they are.

        Their tasks may still be to run, and even be under way to the scheduler.

        Raises:
            InvalidRequirementError: `copies` is no such number.
        """
        copies = parse_replica_count("copies", copies)
        asked = [tuple(key) if isinstance(key, list) else key for key in keys]
        until = time.monotonic() + UNDER_WAY
        for key in asked:
            self.replica_targets[key] = copies
            self._asked[key] = until
            self._short[key] = 0.0
        self._soon()
        return len(asked)

    @property
    def _tasks(self) -> dict[Key, TaskState]:
        return self._scheduler.tasks

    # ------------------------------------------------------------ what comes and goes

    def on_task_finished(self, key: Key, seconds: float) -> None:
        """`key` has come to a result within `seconds`."""
        if key in self._asked:
            self._short[key] = 0.0
        elif self.config.should_replicate(self._tasks[key].get_nbytes(), seconds):
            self.replica_targets[key] = self.config.replicas
            self._short[key] = 0.0
            if len(self.replica_targets) > MOST + len(self._asked):
                self._let_go(next(key for key in self.replica_targets if key not in self._asked))
        else:
            return
        self._soon()

    def on_result_released(self, key: Key, forgotten: bool) -> None:
        """The result of `key` is not there any more, nor to come if `forgotten`."""
        if forgotten or key not in self._asked:
            self._let_go(key)

    def _let_go(self, key: Key) -> None:
        self.replica_targets.pop(key, None)
        self._short.pop(key, None)
        self._asked.pop(key, None)

    def on_worker_removed(self) -> None:
        """A worker has gone, and with it copies."""
        tasks = self._tasks
        for key, copies in self.replica_targets.items():
            ts = tasks.get(key)
            if ts is not None and len(ts.who_has or ()) < copies:
                self._short[key] = 0.0
        if self._short:
            self._soon()

    # ------------------------------------------------------------ copying

    def is_protected(self, ts: TaskState, dropping: int) -> bool:
        """Return whether no copy of a result may go, while `dropping` of them already do."""
        copies = self.replica_targets.get(ts.key, 1)
        return copies > 1 and len(ts.who_has or ()) - dropping <= copies

    def replicate(self) -> None:
        """Ask for what is missing of copies, one more of each result at a time."""
        now, tasks = time.monotonic(), self._tasks
        orders: dict[str, list[Key]] = {}
        for key, asked in list(self._short.items()):
            ts = tasks.get(key)
            if ts is None:
                if self._asked.get(key, 0.0) < now:
                    self._let_go(key)
            elif ts.actor or len(ts.who_has or ()) >= self.replica_targets[key]:
                del self._short[key]
            elif ts.who_has and now - asked >= AGAIN and (ws := self._recipient(ts)) is not None:
                self._short[key] = now
                orders.setdefault(ws.address, []).append(key)
        for address, keys in orders.items():
            self._scheduler.request_acquire_replicas(address, keys, stimulus_id=f"mesh-keep-{time.time()}")

    def _recipient(self, ts: TaskState) -> WorkerState | None:
        """Return the worker that a copy goes to: on another machine, else nobody."""
        places = self._roster.workers
        there = [(ws, place.node.info) for ws in ts.who_has or () if (place := places.get(ws.address)) and place.node]
        # Names alone do not tell machines apart: many are called localhost.
        machines = {(facts.hostname, ws.host) for ws, facts in there if facts.hostname}
        sites = {facts.site for _, facts in there} - {""}
        need = self._needs.by_key.get(ts.key)
        need = need if isinstance(need, ConstraintClass) else None

        def takes(place: WorkerInfo | None) -> bool:
            if place is None or place.unschedulable_reasons or check_allowlist(need, place.node):
                return False
            return place.node is None or (place.node.info.hostname, place.worker.host) not in machines

        pool = self._decisions.sample_workers(self._scheduler.running.difference(ts.who_has or ()))
        fitting = [ws for ws in pool if takes(places.get(ws.address))]

        def cost(ws: WorkerState) -> tuple[float, ...]:
            node = places[ws.address].node
            near = node is not None and node.info.site in sites
            return near, ws.nbytes, places[ws.address].penalty

        return min(fitting, key=cost, default=None)


# Where copies of results go, and which of them stay: what the mesh asks of Dask's active memory manager.


class ReplicaPlacement:
    """Overrides of the memory manager on one scheduler."""

    def __init__(
        self, scheduler: Scheduler, roster: WorkerRegistry, shadows: DuplicateAttempts, keeping: ResultReplicator
    ) -> None:
        self._scheduler, self._roster, self._shadows, self._keeping = scheduler, roster, shadows, keeping

    def find_recipient(
        self,
        original: ReplicaSelector,
        ts: TaskState,
        candidates: set[WorkerState] | None,
        pending_repl: set[WorkerState],
    ) -> WorkerState | None:
        """Return who gets a copy of a result: among those that Dask would take, one of the better half."""
        if not self._roster.has_nodes:
            return original(ts, candidates, pending_repl)
        running = self._scheduler.running
        pool = set(running) if candidates is None else candidates & running
        free = [ws for ws in pool if ws not in (ts.who_has or ()) and ws not in pending_repl]
        if len(free) > 1:
            places = self._roster.workers
            free.sort(key=lambda ws: places[ws.address].penalty if ws.address in places else 0.0)
            free = free[: (len(free) + 1) // 2]
        return original(ts, set(free) if free else pool, pending_repl)

    def find_dropper(
        self,
        original: ReplicaSelector,
        ts: TaskState,
        candidates: set[WorkerState] | None,
        pending_drop: set[WorkerState],
    ) -> WorkerState | None:
        """Return who drops its copy of a result; nobody of what a notebook shares with all that it sends.

        Dask would drop it between two cells, and send it to the same machines once more. A copy that is kept against
        the loss of a machine stays too, and one that a shadow reads: its worker would end itself.
        """
        if ts.annotations and ts.annotations.get(SHARED_INPUT_ANNOTATION):
            return None
        if self._keeping.replica_targets and self._keeping.is_protected(ts, len(pending_drop)):
            return None
        if self._shadows.by_key and (reading := self._shadows.get_readers(ts)):
            candidates = set(ts.who_has or () if candidates is None else candidates) - reading
        return original(ts, candidates, pending_drop)
