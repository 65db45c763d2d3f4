"""Schedules, tracks and restores snapshots of task processes.

A task with an option such as ``checkpoint="5 min"`` is saved periodically. Agents store each snapshot on the task's
node and on one replica node. Before a worker restarts the task, it asks the scheduler for a snapshot. The newest one is
then transferred like a migration, and the worker adopts the restored process.
To *adopt* a process is to use it as the task's attempt. A *holder* is a node that stores a snapshot.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from dask.typing import Key
from distributed.scheduler import TaskState

from computemesh.models.node import RELIABILITY_HALF_LIFE, HarvestState, Health, Reliability
from computemesh.protocol.base import Message
from computemesh.protocol.dask_extensions import HAS_SNAPSHOT_ANNOTATION
from computemesh.protocol.scheduler import (
    MigrationRequest,
    MigrationStatusRelay,
    PruneSnapshotsRequest,
    ResolveMigrationRequest,
    SnapshotRequest,
)
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.diagnostics.notices import notify_clients
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.queue import EventReporter
from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointRecord, select_retained
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

INITIAL_DELAY = 60.0
"""Seconds before the first automatic snapshot. Most tasks finish sooner."""
MIN_INTERVAL, MAX_INTERVAL = 30.0, 3600.0
"""Bounds of the automatic interval, in seconds."""
MAX_OVERHEAD = 0.02
"""Fraction of a task's runtime that automatic snapshots may cost."""
PRIOR_FAILURES = 0.5
"""Added to a node's observed failures, so that a new node is not considered perfectly reliable."""
TRANSFER_TIMEOUT = 900.0
ADOPTION_TIMEOUT = 60.0
"""Seconds for a worker to adopt a restored process."""
RETRY_DELAY = 10.0
"""Seconds until the next snapshot after replication failed."""
AVOID_DURATION = 600.0
"""Seconds for which a node that failed to store a replica is skipped."""
FINAL_STATES = frozenset({"memory", "erred", "forgotten"})
"""Task states that discard snapshots. A snapshot of a failed task would reproduce the error."""


def estimate_mtbf(reliability: Reliability | None) -> float:
    """Estimate a node's mean time between failures, in seconds."""
    failures = PRIOR_FAILURES + (reliability.failures if reliability is not None else 0.0)
    # At a constant rate, an exponentially decaying count converges to rate * half-life / ln 2.
    return RELIABILITY_HALF_LIFE / math.log(2) / failures


def compute_interval(requested: float, cost: float, mtbf: float) -> float:
    """Return the seconds between snapshots.

    If `requested` is 0, use the Young/Daly formula, which minimizes snapshot overhead plus lost work. `cost` is the
    time that one snapshot takes, and `mtbf` is the mean time between failures.
    """
    if requested:
        return requested
    return max(MIN_INTERVAL, min(MAX_INTERVAL, math.sqrt(2 * cost * mtbf)), cost / MAX_OVERHEAD)


class RunningProcess(Protocol):
    """A task process on the worker at `address`."""

    address: str


@dataclass(slots=True)
class SnapshotRecord(CheckpointRecord):
    """A process snapshot. Its holders are node names."""

    runtime: float = 0.0
    """Seconds that the task had run."""
    cost: float = 0.0
    """Seconds that the task was frozen, plus the CPU seconds spent on saving it."""
    size: int = 0
    """Bytes added since the previous snapshot."""


@dataclass(slots=True, eq=False)
class TaskSnapshots:
    """The snapshots of one task. Times are monotonic."""

    key: Key
    ts: TaskState
    name: str
    """Name of the task process."""
    interval: float
    """Seconds between snapshots, or 0 for automatic."""
    node: str
    """The node that most recently ran the task."""
    started_at: float
    due: float  # time of the next snapshot
    snapshots: list[SnapshotRecord] = field(default_factory=list)
    """Newest first."""
    pending: str = ""
    """Name of the snapshot that is being taken or replicated. It is also the transfer ID."""
    pending_since: float = 0.0
    replica_node: str = ""
    avoid_until: dict[str, float] = field(default_factory=dict)  # nodes that failed to store a replica
    retained: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The snapshots that each node was last instructed to retain."""
    error: str = ""
    """Empty unless the last snapshot failed."""
    interrupted_at: float = 0.0


@dataclass(slots=True, eq=False)
class PendingRestore:
    """A snapshot in transit to the worker that will resume its task."""

    task: TaskSnapshots
    holder: str
    target: WorkerInfo
    finished: asyncio.Future[MigrationStatusRelay]
    deadline: float
    """Applies to the transfer first, and then to the adoption."""
    snapshot: SnapshotRecord | None = None
    """Set on arrival."""


def _get_retained_names(task: TaskSnapshots) -> tuple[str, ...]:
    """Return the names of the snapshots to retain, including the pending one."""
    names = select_retained(task.snapshots, task.node, in_transfer="")
    return names if task.pending in ("", *names) else (*names, task.pending)


class SnapshotCoordinator:
    """Tracks the snapshots of all tasks.

    `migratable` and `migrating` are live views of the migration coordinator's state. `send` sends a message to the
    driver. `record_resume` records a restore and returns the seconds of work lost.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        migratable: Mapping[Key, RunningProcess],
        migrating: Collection[Key],
        report: EventReporter,
        send: Callable[[Message], None],
        # Takes the key, worker, save time, seconds from save to failure and a snapshot flag. Returns seconds lost.
        record_resume: Callable[[Key, str, float, float, bool], float],
        clock: Callable[[], float],
    ) -> None:
        self._scheduler, self._registry, self._constraints = adapter.scheduler, registry, constraints
        self._migratable, self._migrating = migratable, migrating
        self._report, self._send, self._clock = report, send, clock
        self.by_key: dict[Key, TaskSnapshots] = {}
        self.restorable: set[Key] = set()
        """Tasks that have a snapshot."""
        self._restores: dict[str, PendingRestore] = {}
        """By transfer ID."""
        self._record_resume = record_resume
        adapter.add_handlers({"mesh_restore_snapshot": self.restore})

    def on_process_started(self, ts: TaskState, name: str, info: WorkerInfo) -> None:
        """Track the task process `name`, which has just started, migrated or been restored."""
        constraint, task, now = self._constraints.by_key.get(ts.key), self.by_key.get(ts.key), self._clock()
        if not isinstance(constraint, ConstraintClass) or (interval := constraint.options.snapshot_interval) is None:
            return
        if task is not None and (task.ts is not ts or task.name != name):
            self.discard(ts.key)
            task = None
        if task is None:
            self.by_key[ts.key] = TaskSnapshots(
                ts.key, ts, name, interval, info.name, now, now + (interval or INITIAL_DELAY)
            )
            return
        task.node = info.name
        for transfer_id, restore in list(self._restores.items()):
            if restore.task is task and restore.snapshot is not None:
                del self._restores[transfer_id]
                self._on_restored(restore, restore.snapshot)

    def on_transition(self, key: Key, finish: str) -> None:
        """Discard the snapshots of a finished task, or record when an attempt was interrupted."""
        if finish in FINAL_STATES:
            self.discard(key)
        elif finish == "released" and key in self.by_key:
            self.by_key[key].interrupted_at = self._clock()

    def discard(self, key: Key) -> None:
        """Delete all snapshots of a task, and cancel its restores."""
        self.restorable.discard(key)
        task = self.by_key.pop(key, None)
        if task is None:
            return
        task_state.remove_annotation(task.ts, HAS_SNAPSHOT_ANNOTATION)
        for restore in self._restores.values():
            if restore.task is task:
                self._fail(restore, "the snapshot is no longer needed")
                restore.deadline = 0.0  # makes `reconcile` kill a process that has already arrived
        for node in task.retained:
            self._send(PruneSnapshotsRequest(node=node, name=task.name, keep=()))

    def before_worker_removal(self, info: WorkerInfo) -> None:
        """Abandon the pending snapshots and restores of a worker."""
        for task in self.by_key.values():
            if task.node == info.name:
                task.pending = ""
        for restore in self._restores.values():
            if restore.target is info:
                self._fail(restore, f"{info.name} has left")

    def get_holders(self) -> set[str]:
        """Return the names of the nodes that store snapshots."""
        return {node for task in self.by_key.values() for record in task.snapshots for node in record.holders}

    def reconcile(self) -> None:
        """Request the snapshots that are due, and check timeouts. Called every second."""
        now = self._clock()
        for key, process in self._migratable.items():
            task, info = self.by_key.get(key), self._registry.workers.get(process.address)
            if task is None or info is None or info.node is None or key in self._migrating:
                continue
            if now < (task.pending_since + TRANSFER_TIMEOUT if task.pending else task.due):
                continue
            if info.node.harvest is HarvestState.AVAILABLE and info.node.health is Health.ALIVE:
                self._request_snapshot(task, info, now)
        for transfer_id, restore in list(self._restores.items()):
            if restore.snapshot is None and not self._is_online(restore.holder):
                self._fail(restore, f"{restore.holder} has left")
            elif now > restore.deadline and restore.snapshot is not None:
                del self._restores[transfer_id]
                self._send(ResolveMigrationRequest(transfer_id=transfer_id, node=restore.target.name, resume=False))
            elif now > restore.deadline:
                self._fail(restore, "the transfer timed out")

    def _request_snapshot(self, task: TaskSnapshots, info: WorkerInfo, now: float) -> None:
        task.pending, task.pending_since = secrets.token_hex(8), now
        task.due = now + RETRY_DELAY
        task.replica_node = self._select_replica_node(task, info, now)
        for node in filter(None, (info.name, task.replica_node)):
            task.retained.setdefault(node, ())
        self._send(
            SnapshotRequest(transfer_id=task.pending, name=task.name, source=info.name, target=task.replica_node)
        )

    def _select_replica_node(self, task: TaskSnapshots, info: WorkerInfo, now: float) -> str:
        """Prefer another host, then a node that already has a replica, then another site."""
        candidates = [
            candidate
            for candidate in self._registry.workers.values()
            if candidate is not info
            and candidate.node is not None
            and candidate.node.accepts_migrations
            and not candidate.unschedulable_reasons
            and task.avoid_until.get(candidate.name, 0.0) < now
        ]
        site = info.node.info.site if info.node is not None else ""

        def cost(candidate: WorkerInfo) -> tuple[bool, bool, bool, float, str]:
            same_site = candidate.node is not None and bool(site) and candidate.node.info.site == site
            return (
                candidate.worker.host == info.worker.host,
                candidate.name not in task.retained,
                same_site,
                candidate.penalty,
                candidate.name,
            )

        return min(candidates, key=cost).name if candidates else ""

    def handle_status(self, status: MigrationStatusRelay) -> bool:
        """Handle a `MigrationStatus` from an agent. Return False if it does not concern a snapshot."""
        if (restore := self._restores.get(status.transfer_id)) is not None:
            if status.phase in ("arrived", "failed") and not restore.finished.done():
                restore.finished.set_result(status)
            return True
        task = next(
            (task for task in self.by_key.values() if task.pending and task.pending == status.transfer_id), None
        )
        if task is None:
            if status.phase not in ("saved", "replicated", "inventory"):
                return False
            # The task has finished, the snapshot timed out, or the node asks which snapshots are still needed.
            name = str(status.data.get("name"))
            tracked = next((task for task in self.by_key.values() if task.name == name), None)
            keep = _get_retained_names(tracked) if tracked is not None else ()
            self._send(PruneSnapshotsRequest(node=status.node, name=name, keep=keep))
            return True
        snapshot = next((record for record in task.snapshots if record.name == status.transfer_id), None)
        if status.phase in ("saved", "replicated"):
            self._on_stored(task, snapshot or self._add_snapshot(task), status)
        elif status.phase == "failed" and snapshot is None and status.node == task.node:
            self._on_snapshot_failed(task, status.text)
        elif status.phase == "failed":
            self._on_replication_failed(task, snapshot)
        self._prune(task)
        return True

    def _add_snapshot(self, task: TaskSnapshots) -> SnapshotRecord:
        snapshot = SnapshotRecord(task.pending, set(), task.pending_since, task.pending_since - task.started_at)
        task.snapshots.insert(0, snapshot)
        task.error = ""
        self.restorable.add(task.key)
        task_state.annotate(task.ts, {HAS_SNAPSHOT_ANNOTATION: True})
        return snapshot

    def _on_stored(self, task: TaskSnapshots, snapshot: SnapshotRecord, status: MigrationStatusRelay) -> None:
        snapshot.holders.add(status.node)
        if "downtime" in status.data:
            snapshot.cost = float(status.data["downtime"]) + float(status.data.get("cpu_seconds", 0.0))
            snapshot.size = int(status.data.get("new_bytes", 0))
            node = self._registry.nodes.get(status.node)
            mtbf = estimate_mtbf(node.reliability if node is not None else None)
            task.due = task.pending_since + compute_interval(task.interval, snapshot.cost, mtbf)
        if len(snapshot.holders) > 1 or not task.replica_node:
            task.pending = ""

    def _on_snapshot_failed(self, task: TaskSnapshots, reason: str) -> None:
        """Schedule a retry. Only the first of consecutive failures is reported."""
        task.pending, task.due = "", task.pending_since + (task.interval or INITIAL_DELAY)
        if not task.error:
            text = f"Cannot take a snapshot of {task.key}, which keeps running: {reason}"
            self._report("snapshot-failed", text, task.node, {"key": str(task.key), "reason": reason})
            notify_clients(self._scheduler, task.ts, text)
        task.error = reason

    def _on_replication_failed(self, task: TaskSnapshots, snapshot: SnapshotRecord | None) -> None:
        now = self._clock()
        if task.replica_node:
            task.avoid_until[task.replica_node], task.replica_node = now + AVOID_DURATION, ""
            # Retry soon: without a replica, one node failure loses all progress.
            task.due = min(task.due, now + RETRY_DELAY)
        if snapshot is not None:
            task.pending = ""

    def _prune(self, task: TaskSnapshots) -> None:
        keep = _get_retained_names(task)
        task.snapshots = [record for record in task.snapshots if record.name in keep]
        for node, retained in task.retained.items():
            if retained != keep:
                task.retained[node] = keep
                self._send(PruneSnapshotsRequest(node=node, name=task.name, keep=keep))

    async def restore(self, worker: str, key: Key) -> dict[str, object]:
        """Restore a task on the worker that is about to start it.

        Return the name and runtime of the restored process, or an empty dict if the task must start from the beginning.
        """
        key = tuple(key) if isinstance(key, list) else key
        task, info = self.by_key.get(key), self._registry.workers.get(worker)
        if task is None or info is None:
            return {}
        reason = (
            "" if info.node is not None and info.node.accepts_migrations else f"{info.name} does not accept migrations"
        )
        for holder in [] if reason else self._rank_holders(task, info):
            if task.ts.processing_on is not info.worker:
                return {}
            status = await self._transfer(task, holder, info)
            if status.phase == "arrived":
                return {"name": task.name, "runtime": self._on_arrived(status)}
            reason = status.text
        if self.by_key.get(key) is task:
            text = f"Cannot restore {key} from a snapshot: {reason or 'no node holding its snapshot is online'}"
            self._report("snapshot-restore-failed", text, info.name, {"key": str(key), "reason": reason})
        return {}

    def _is_online(self, node: str) -> bool:
        state = self._registry.nodes.get(node)
        return state is not None and state.health is not Health.DEAD

    def _rank_holders(self, task: TaskSnapshots, info: WorkerInfo) -> list[str]:
        """Return the online nodes with a snapshot: the target itself first, and nodes in use by their owners last."""
        online = {node for snapshot in task.snapshots for node in snapshot.holders if self._is_online(node)}
        available = {node: self._registry.nodes[node].harvest is HarvestState.AVAILABLE for node in online}
        return sorted(online, key=lambda node: (node != info.name, not available[node], node))

    async def _transfer(self, task: TaskSnapshots, holder: str, info: WorkerInfo) -> MigrationStatusRelay:
        transfer_id = secrets.token_hex(8)
        names = tuple(record.name for record in task.snapshots if holder in record.holders)
        finished: asyncio.Future[MigrationStatusRelay] = asyncio.get_running_loop().create_future()
        self._restores[transfer_id] = PendingRestore(task, holder, info, finished, self._clock() + TRANSFER_TIMEOUT)
        self._send(
            MigrationRequest(transfer_id=transfer_id, name=task.name, source=holder, target=info.name, snapshots=names)
        )
        status = await finished
        if status.phase != "arrived":
            del self._restores[transfer_id]
            # The target may still be waiting for the transfer.
            self._send(ResolveMigrationRequest(transfer_id=transfer_id, node=info.name, resume=False))
        return status

    def _on_arrived(self, status: MigrationStatusRelay) -> float:
        """Start the adoption timeout, and return the task's runtime at the time of the snapshot."""
        restore = self._restores[status.transfer_id]
        restore.deadline = self._clock() + ADOPTION_TIMEOUT
        restore.snapshot = next(
            record for record in restore.task.snapshots if record.name == status.data["snapshot_id"]
        )
        return restore.snapshot.runtime

    def _fail(self, restore: PendingRestore, reason: str) -> None:
        if not restore.finished.done():
            restore.finished.set_result(
                MigrationStatusRelay(transfer_id="", node=restore.target.name, phase="failed", text=reason)
            )

    def _on_restored(self, restore: PendingRestore, snapshot: SnapshotRecord) -> None:
        task, node, now = restore.task, restore.target.name, self._clock()
        saved_at = time.time() - (now - snapshot.saved_at)
        unsaved = max(0.0, task.interrupted_at - snapshot.saved_at)
        time_lost = self._record_resume(task.key, restore.target.address, saved_at, unsaved, True)  # snapshot=True
        # Newer snapshots belong to the abandoned attempt.
        task.snapshots = [record for record in task.snapshots if record.saved_at <= snapshot.saved_at]
        task.started_at, task.due = now - snapshot.runtime, now + (task.interval or INITIAL_DELAY)
        self._prune(task)
        text = f"{task.key} resumed from a process snapshot on {node}; {time_lost:.1f} s of work lost"
        self._report("checkpoint-restored", text, node, {"key": str(task.key), "lost_seconds": round(time_lost, 3)})
