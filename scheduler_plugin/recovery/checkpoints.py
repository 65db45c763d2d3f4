"""Tracking, replication and cleanup of task checkpoints.

The scheduler never reads a checkpoint. Workers report the checkpoints they store. The scheduler has the newest one
copied to a second node, gives the locations to the task's next attempt, and tells workers which ones to retain. A task
is tracked only after it has looked up its checkpoints.

A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dask.typing import Key
from distributed.scheduler import TaskState, WorkerState

from computemesh.protocol.dask_extensions import CHECKPOINT_OP, HAS_CHECKPOINT_ANNOTATION
from computemesh.runtime.checkpoints import EXTENSION, FINAL_SEQUENCE_NUMBER, format_progress
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

MAX_TRACKED_TASKS = 10_000
"""Above this number of tracked tasks, the checkpoints of the oldest task are discarded."""
GENERATIONS = 2
"""Checkpoints retained per task: the newest, and a fallback in case it is unreadable."""


class CheckpointTransfer(NamedTuple):
    """A checkpoint that is being copied between two worker addresses."""

    name: str
    target: str
    source: str


NO_TRANSFER = CheckpointTransfer("", "", "")


@dataclass(slots=True)
class CheckpointRecord:
    """The name and locations of one checkpoint."""

    name: str
    holders: set[str]
    """Addresses of the workers that store it. Empty for a shared store."""
    saved_at: float
    """Monotonic seconds."""


@dataclass(slots=True, eq=False)
class TrackedCheckpoints:
    """The checkpoints of one task."""

    key: Key
    ts: TaskState
    """Compared by identity, because a task resubmitted under the same key may have different code or arguments."""
    token: str
    """Random ID under which workers store the checkpoints. Other tasks cannot guess it."""
    runner: str = ""
    """Address of the worker that runs the task, or ran it last."""
    records: list[CheckpointRecord] = field(default_factory=list)
    """Newest first."""
    transfer: CheckpointTransfer = NO_TRANSFER
    failed_targets: set[str] = field(default_factory=set)
    """Workers that failed to store a replica."""
    retained_by_worker: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The checkpoint names that each worker was last told to retain, by address."""
    shared: bool = False  # whether the checkpoints are in a store that all workers can access
    sequence: int = 0
    """Number of the last retention message. Workers use it to ignore outdated messages."""
    interrupted_at: float = 0.0
    """Monotonic time at which the last attempt failed."""


def select_retained(records: Sequence[CheckpointRecord], runner: str, in_transfer: str) -> tuple[str, ...]:
    """Return the names of the checkpoints to retain, newest first.

    These are the newest ones overall, the newest ones on workers other than `runner`, and the one being copied.
    On a slow network, replicas lag behind, but only they survive the loss of the task's node.
    """
    replicated = [record for record in records if record.holders - {runner}]
    retained = {record.name for record in (*records[:GENERATIONS], *replicated[:GENERATIONS])}
    return tuple(record.name for record in records if record.name in retained or record.name == in_transfer)


class CheckpointTracker:
    """Tracks the locations of checkpoints, and directs their replication and deletion.

    `get_duplicates` returns the addresses of the duplicate attempts that may use a task's checkpoints. For
    `record_resume`, see `RecoverySubsystem.record_resume`.
    """

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        # Returns a subset of bounded size (see `PlacementPolicy.sample_workers`).
        sample_workers: Callable[[Collection[WorkerState]], Collection[WorkerState]],
        get_duplicates: Callable[[Key], Iterable[str]],
        # Takes an event's kind, text, node name and data.
        report: Callable[[str, str, str, dict[str, Any]], None],
        # Takes the key, worker, save time and seconds from save to failure. Returns the seconds lost.
        record_resume: Callable[[Key, str, float, float], float],
    ) -> None:
        self._scheduler, self._registry, self._sample_workers = adapter.scheduler, registry, sample_workers
        self._get_duplicates, self._report = get_duplicates, report
        self.by_key: dict[Key, TrackedCheckpoints] = {}
        self._record_resume = record_resume
        self.checkpoint_replicated: Hook[Key] = Hook()
        """Called when a checkpoint of a task is stored outside the task's node."""
        self._unreplicated: set[Key] = set()
        """Tasks whose newest checkpoint has no replica because no worker was available."""
        adapter.add_handlers({"mesh_checkpoints": self.handle_lookup, "mesh_checkpoint_status": self.handle_status})

    # RPC handlers

    async def handle_lookup(self, worker: str, key: Key) -> dict[str, Any]:
        """Return the task's token and its checkpoints with their holders.

        The response is empty unless the calling worker runs the task.
        """
        key = tuple(key) if isinstance(key, list) else key
        ts = self._scheduler.tasks.get(key)
        ws = self._scheduler.workers.get(worker)
        if ts is None or ws is None or (ts.processing_on is not ws and worker not in self._get_duplicates(key)):
            return {}
        tracked = self.by_key.get(key)
        if tracked is None or tracked.ts is not ts:
            self.discard(key)
            tracked = self.by_key[key] = TrackedCheckpoints(key, ts, secrets.token_hex(16))
            if len(self.by_key) > MAX_TRACKED_TASKS:
                self.discard(next(iter(self.by_key)))
        if ts.processing_on is ws:
            tracked.runner = worker
            tracked.failed_targets.clear()
        # List the caller first, so that it prefers a local replica. An empty address stands for the shared store.
        locations = [
            [record.name, sorted(record.holders, key=lambda holder: holder != worker)] for record in tracked.records
        ]
        return {"token": tracked.token, "checkpoints": [[name, holders or [""]] for name, holders in locations]}

    async def handle_status(
        self, worker: str, status: str, key: Key, token: str, name: str, shared: bool = False
    ) -> dict[str, Any] | None:
        """Record that a worker has stored a checkpoint, failed to copy it, or resumed from it.

        Return the names that the worker must retain, or None for no change. The list is empty if the task has ended.
        """
        tracked = self.by_key.get(tuple(key) if isinstance(key, list) else key)
        if self._scheduler.workers.get(worker) is None:
            return None
        if tracked is None or tracked.token != token:
            return {"retain": [], "sequence": FINAL_SEQUENCE_NUMBER}
        tracked.shared = shared
        if tracked.ts.processing_on is not None:
            # A duplicate may have been promoted since the lookup.
            tracked.runner = tracked.ts.processing_on.address
        if status == "resumed":
            self._report_resume(tracked, worker, name)
            return None
        if status in ("missing", "failed"):
            self._record_transfer_failure(tracked, worker, status)
        elif not self._record_stored(tracked, worker, name) and shared:
            # An outdated worker must not clean up: it could delete a checkpoint that its successor is writing.
            return None
        retained = select_retained(tracked.records, tracked.runner, tracked.transfer.name)
        tracked.records = [record for record in tracked.records if record.name in retained]
        tracked.retained_by_worker[worker] = retained
        tracked.sequence += 1
        response = {"retain": list(retained), "sequence": tracked.sequence}
        self._reconcile(tracked, retained)
        if status == "stored" and (shared or worker != tracked.runner):
            self.checkpoint_replicated(tracked.key)
        return response

    def _record_stored(self, tracked: TrackedCheckpoints, worker: str, name: str) -> bool:
        """Record a stored checkpoint. Return False if it is new and the worker no longer runs the task."""
        if tracked.transfer.name == name and tracked.transfer.target == worker:
            tracked.transfer = NO_TRANSFER
        checkpoint = next((record for record in tracked.records if record.name == name), None)
        if checkpoint is None:
            if worker != tracked.runner:
                return False
            checkpoint = CheckpointRecord(name, set(), time.monotonic())
            tracked.records.insert(0, checkpoint)
            task_state.annotate(tracked.ts, {HAS_CHECKPOINT_ANNOTATION: True})
        if not tracked.shared:
            checkpoint.holders.add(worker)
        return True

    def _record_transfer_failure(self, tracked: TrackedCheckpoints, worker: str, status: str) -> None:
        name, target, source = tracked.transfer
        if target != worker:
            return
        tracked.transfer = NO_TRANSFER
        if status == "failed":
            tracked.failed_targets.add(worker)
            return
        for record in tracked.records:  # "missing": the source could not provide the checkpoint
            if record.name == name:
                record.holders.discard(source)
        tracked.records = [record for record in tracked.records if record.holders]

    def _report_resume(self, tracked: TrackedCheckpoints, worker: str, name: str) -> None:
        saved_at = next((record.saved_at for record in tracked.records if record.name == name), tracked.interrupted_at)
        saved_unix_time = time.time() - (time.monotonic() - saved_at)
        unsaved = max(0.0, tracked.interrupted_at - saved_at) if tracked.interrupted_at else 0.0
        time_lost = self._record_resume(tracked.key, worker, saved_unix_time, unsaved)
        node = str(self._scheduler.workers[worker].name)
        text = f"{tracked.key} resumed from its last checkpoint on {node}; {time_lost:.1f} s of work lost"
        self._report("checkpoint-restored", text, node, {"key": str(tracked.key), "lost_seconds": round(time_lost, 3)})

    # Replication and cleanup

    def _reconcile(self, tracked: TrackedCheckpoints, retained: tuple[str, ...]) -> None:
        """Replicate the newest checkpoint to a second worker, and have obsolete checkpoints deleted."""
        self._unreplicated.discard(tracked.key)
        newest = tracked.records[0] if tracked.records and not tracked.shared else None
        if newest is not None and len(newest.holders) == 1 and not tracked.transfer.target:
            target = self._choose_target(tracked, newest.holders)
            if target:
                source = next(iter(newest.holders))
                tracked.transfer = CheckpointTransfer(newest.name, target, source)
                tracked.retained_by_worker[target] = retained
                self._send(tracked, target, retained, replicate=newest.name, source=source)
            else:
                self._unreplicated.add(tracked.key)
        for address, last_sent in list(tracked.retained_by_worker.items()):
            if last_sent != retained and not tracked.shared:
                tracked.retained_by_worker[address] = retained
                self._send(tracked, address, retained)

    def get_holders(self) -> set[str]:
        """Return the addresses of the workers that store checkpoints."""
        return {address for tracked in self.by_key.values() for record in tracked.records for address in record.holders}

    def retry_replication(self) -> None:
        """Retry checkpoints for which no replica target was available. Called once per second."""
        for key in list(self._unreplicated):
            tracked = self.by_key.get(key)
            if tracked is None:
                self._unreplicated.discard(key)
            else:
                self._reconcile(tracked, select_retained(tracked.records, tracked.runner, tracked.transfer.name))

    def _choose_target(self, tracked: TrackedCheckpoints, holders: set[str]) -> str:
        """Return the address for a replica, if any. Prefer another host, then a previous holder, then low usage."""
        runner = self._scheduler.workers.get(tracked.runner)
        workers = self._registry.workers
        previous_holders = {
            ws for address in tracked.retained_by_worker if (ws := self._scheduler.workers.get(address))
        }
        candidates = {
            ws
            for ws in {*self._sample_workers(self._scheduler.running), *(previous_holders & self._scheduler.running)}
            if ws is not runner
            and ws.address not in holders
            and EXTENSION in ws.metrics  # the worker supports checkpoints
            and ws.address not in tracked.failed_targets
            and (ws.address not in workers or not workers[ws.address].unschedulable_reasons)
        }
        if not candidates:
            return ""
        host = runner.host if runner is not None else ""

        def cost(ws: WorkerState) -> tuple[bool, bool, int, str]:
            stored_bytes = int(ws.metrics[EXTENSION].get("bytes", 0))
            return ws.host == host, ws.address not in tracked.retained_by_worker, stored_bytes, ws.address

        return min(candidates, key=cost).address

    def _send(self, tracked: TrackedCheckpoints, worker: str, retained: Sequence[str], **fields: object) -> None:
        if worker in self._scheduler.workers:
            tracked.sequence += 1
            message = {
                "key": tracked.key,
                "token": tracked.token,
                "retain": list(retained),
                "sequence": tracked.sequence,
            }
            self._scheduler.worker_send(worker, {"op": CHECKPOINT_OP, **message, **fields})

    def discard(self, key: Key) -> None:
        """Delete the checkpoints of a finished or released task."""
        tracked = self.by_key.pop(key, None)
        if tracked is None:
            return
        holders = {address for address in tracked.retained_by_worker if address in self._scheduler.workers}
        if tracked.shared and not holders:
            # The workers that wrote them have left, but any worker can delete from a shared store.
            holders = {ws.address for ws in self._scheduler.running if EXTENSION in ws.metrics}
        for address in sorted(holders)[: 1 if tracked.shared else None]:
            self._send(tracked, address, (), sequence=FINAL_SEQUENCE_NUMBER)

    def record_interruption(self, key: Key) -> None:
        """Record the time at which a task failed before a retry."""
        tracked = self.by_key.get(key)
        if tracked is not None:
            tracked.interrupted_at = time.monotonic()

    def on_worker_removed(self, address: str) -> None:
        """Forget the worker's checkpoints and replace the lost replicas."""
        for tracked in self.by_key.values():
            if tracked.runner == address:
                tracked.interrupted_at = time.monotonic()
            if tracked.retained_by_worker.pop(address, None) is None and tracked.transfer.target != address:
                continue
            if tracked.transfer.target == address or tracked.runner == address:
                tracked.transfer = NO_TRANSFER
            for record in tracked.records:
                record.holders.discard(address)
            if not tracked.shared:
                tracked.records = [record for record in tracked.records if record.holders]
            # Replicate even if the task is no longer running. The last holder may leave before it restarts.
            self._reconcile(tracked, select_retained(tracked.records, tracked.runner, tracked.transfer.name))


def get_progress(ws: WorkerState, ts: TaskState) -> Sequence[Any]:
    """Return the (done, total, note) that a task has reported on `ws`, or an empty sequence."""
    progress: Sequence[Any] = ws.metrics.get(EXTENSION, {}).get("progress", {}).get(str(ts.key)) or ()
    return progress


def describe_progress(ts: TaskState | None) -> str:
    """Format the progress of a running task. Return an empty string if it has reported none."""
    progress = get_progress(ts.processing_on, ts) if ts is not None and ts.processing_on is not None else ()
    return format_progress(*progress) if progress else ""
