"""Replication of task results, which avoids recomputation when a node leaves.

Small results that were slow to compute are replicated automatically. Others are replicated on request, for example by
`mesh.persist`. A replica goes to another machine, preferably at another site.

A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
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
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MAX_AUTO_REPLICATED = 20_000
"""Limit on automatically replicated results, because Dask's memory manager scans all replicas every two seconds."""
SUBMISSION_TIMEOUT = 60.0
"""Seconds for which a replication request is kept if its task has not reached the scheduler."""
RETRY_INTERVAL = 5.0
"""Seconds after which a missing replica is requested again."""


@dataclass(frozen=True, slots=True)
class ReplicationConfig:
    """Thresholds for automatic replication (``computemesh.results``)."""

    replicas: int = 2
    """Number of nodes that hold each result. 1 disables automatic replication."""
    max_size: int = 1_000_000  # bytes
    min_runtime: float = 0.1
    """Seconds. Faster tasks are cheaper to recompute than to replicate."""

    @classmethod
    def from_config(cls) -> ReplicationConfig:
        """Read the thresholds from the configuration."""
        return cls(
            config.get("results.replicas"),
            config.get_bytes("results.max-size"),
            config.get_seconds("results.min-runtime"),
        )

    def should_replicate(self, size: int, seconds: float) -> bool:
        """Return whether a result of `size` bytes that took `seconds` to compute qualifies."""
        return self.replicas > 1 and size <= self.max_size and seconds >= self.min_runtime


class ResultReplicator:
    """Maintains the target number of replicas for each result."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        policy: PlacementPolicy,
        thresholds: ReplicationConfig,
    ) -> None:
        self._scheduler, self._tasks = adapter.scheduler, adapter.scheduler.tasks
        self._registry, self._policy = registry, policy
        self.config, self._replicate_soon = thresholds, adapter.defer(self.replicate)
        self.replica_targets: dict[Key, int] = {}
        """Desired number of replicas by key, oldest first."""
        self._requested: dict[Key, float] = {}
        """Explicit requests, which survive recomputation. The value is the deadline for the task's submission."""
        self._under_replicated: dict[Key, float] = {}
        """Results below their target, with the time at which a replica was last requested, or 0 to request one now."""
        adapter.add_handlers({"mesh_set_replicas": self.set_replicas})

    def set_replicas(self, keys: Iterable[Key], copies: int) -> int:
        """Maintain `copies` replicas of each result. Return the number of keys.

        The tasks do not need to have finished or even reached the scheduler.

        Raises
        ------
        InvalidRequirementError
            If `copies` is not a valid replica count.
        """
        copies = parse_replica_count("copies", copies)
        task_keys = [tuple(key) if isinstance(key, list) else key for key in keys]
        deadline = time.monotonic() + SUBMISSION_TIMEOUT
        for key in task_keys:
            self.replica_targets[key] = copies
            self._requested[key] = deadline
            self._under_replicated[key] = 0.0
        self._replicate_soon()
        return len(task_keys)

    def on_task_finished(self, key: Key, seconds: float) -> None:
        """Schedule replication if the result was requested or qualifies. `seconds` is the task's runtime."""
        if key in self._requested:
            self._under_replicated[key] = 0.0
        elif self.config.should_replicate(self._tasks[key].get_nbytes(), seconds):
            self.replica_targets[key] = self.config.replicas
            self._under_replicated[key] = 0.0
            if len(self.replica_targets) > MAX_AUTO_REPLICATED + len(self._requested):
                self._forget(next(key for key in self.replica_targets if key not in self._requested))
        else:
            return
        self._replicate_soon()

    def on_result_released(self, key: Key, forgotten: bool) -> None:
        """Stop replicating a released result. An explicit request lasts until the task is forgotten."""
        if forgotten or key not in self._requested:
            self._forget(key)

    def _forget(self, key: Key) -> None:
        self.replica_targets.pop(key, None)
        self._under_replicated.pop(key, None)
        self._requested.pop(key, None)

    def on_worker_removed(self) -> None:
        """Schedule the replacement of lost replicas."""
        tasks = self._tasks
        for key, copies in self.replica_targets.items():
            ts = tasks.get(key)
            if ts is not None and len(ts.who_has or ()) < copies:
                self._under_replicated[key] = 0.0
        if self._under_replicated:
            self._replicate_soon()

    def has_unmet_requests(self) -> bool:
        """Return whether a result has fewer replicas than a client has requested."""
        return not self._requested.keys().isdisjoint(self._under_replicated.keys())

    def is_protected(self, ts: TaskState, pending_drops: int) -> bool:
        """Return whether dropping one replica, in addition to `pending_drops`, would violate the target."""
        copies = self.replica_targets.get(ts.key, 1)
        return copies > 1 and len(ts.who_has or ()) - pending_drops <= copies

    def replicate(self) -> None:
        """Request one additional replica of each result that is below its target."""
        now, tasks = time.monotonic(), self._tasks
        keys_by_worker: dict[str, list[Key]] = {}
        for key, requested_at in list(self._under_replicated.items()):
            ts = tasks.get(key)
            if ts is None:
                if self._requested.get(key, 0.0) < now:
                    self._forget(key)
            elif ts.actor or len(ts.who_has or ()) >= self.replica_targets[key]:
                del self._under_replicated[key]
            elif ts.who_has and now - requested_at >= RETRY_INTERVAL and (ws := self._choose_recipient(ts)) is not None:
                self._under_replicated[key] = now
                keys_by_worker.setdefault(ws.address, []).append(key)
        for address, keys in keys_by_worker.items():
            self._scheduler.request_acquire_replicas(address, keys, stimulus_id=f"mesh-replicate-{time.time()}")

    def _choose_recipient(self, ts: TaskState) -> WorkerState | None:
        """Return the best worker on a machine that has no replica yet, or None."""
        workers = self._registry.workers
        holders = [(ws, info.node.info) for ws in ts.who_has or () if (info := workers.get(ws.address)) and info.node]
        # Hostnames are not unique. Many machines are named localhost.
        machines = {(node_info.hostname, ws.host) for ws, node_info in holders if node_info.hostname}
        sites = {node_info.site for _, node_info in holders} - {""}
        options = self._policy.get_options(ts)

        def is_eligible(info: WorkerInfo | None) -> bool:
            if info is None or info.unschedulable_reasons or self._registry.check_allowlist(options, info.node):
                return False
            return info.node is None or (info.node.info.hostname, info.worker.host) not in machines

        pool = self._policy.sample_workers(self._scheduler.running.difference(ts.who_has or ()))
        candidates = [ws for ws in pool if is_eligible(workers.get(ws.address))]

        def cost(ws: WorkerState) -> tuple[float, ...]:
            node = workers[ws.address].node
            same_site = node is not None and node.info.site in sites
            return same_site, ws.nbytes, workers[ws.address].penalty

        return min(candidates, key=cost, default=None)


class ReplicaPlacement:
    """Overrides where Dask's Active Memory Manager creates and drops replicas."""

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        duplicates: DuplicateAttempts,
        replicator: ResultReplicator,
    ) -> None:
        self._scheduler, self._registry = scheduler, registry
        self._duplicates, self._replicator = duplicates, replicator

    def find_recipient(
        self,
        original: ReplicaSelector,
        ts: TaskState,
        candidates: set[WorkerState] | None,
        pending_repl: set[WorkerState],
    ) -> WorkerState | None:
        """Let Dask choose the recipient of a replica from the better-scoring half of the candidates."""
        if not self._registry.has_nodes:
            return original(ts, candidates, pending_repl)
        running = self._scheduler.running
        pool = set(running) if candidates is None else candidates & running
        free = [ws for ws in pool if ws not in (ts.who_has or ()) and ws not in pending_repl]
        if len(free) > 1:
            workers = self._registry.workers
            free.sort(key=lambda ws: workers[ws.address].penalty if ws.address in workers else 0.0)
            free = free[: (len(free) + 1) // 2]
        return original(ts, set(free) if free else pool, pending_repl)

    def find_dropper(
        self,
        original: ReplicaSelector,
        ts: TaskState,
        candidates: set[WorkerState] | None,
        pending_drop: set[WorkerState],
    ) -> WorkerState | None:
        """Return the worker that should drop its replica, or None.

        Shared notebook inputs are kept, because the next cell would transfer them again. Replicas needed for a
        replication target are kept too. So are the inputs of duplicate attempts, whose loss would crash the worker.
        """
        if ts.annotations and ts.annotations.get(SHARED_INPUT_ANNOTATION):
            return None
        if self._replicator.replica_targets and self._replicator.is_protected(ts, len(pending_drop)):
            return None
        if self._duplicates.by_key and (readers := self._duplicates.get_readers(ts)):
            candidates = set(ts.who_has or () if candidates is None else candidates) - readers
        return original(ts, candidates, pending_drop)
