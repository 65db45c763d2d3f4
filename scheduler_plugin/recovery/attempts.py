"""Duplicate attempts, which run one task on several workers. The first successful attempt wins.

Dask tracks only one attempt per task, the primary. A duplicate is an additional ``compute-task`` message with the same
key and a new run ID. If it finishes first, it is promoted to primary before Dask handles the result. Users see one task
and one future.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from dask.typing import Key
from distributed import metrics
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, DUPLICATE_ANNOTATION
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import WorkerMessage, WorkerRemoval
from computemesh.scheduler_plugin.compat.stealing import StealingAdapter
from computemesh.scheduler_plugin.compat.task_state import get_run_id, get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory, AttemptOutcome, get_compute_span
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.placement.constraints import ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

RunIds = dict[str, int]
"""Run IDs by worker address."""
HIGHEST_PRIORITY = (-(10**9), 0, 0)  # Dask's (-user priority, generation, graph order), where lower runs first


class DuplicateAttempts:
    """Starts, promotes and cancels duplicate attempts. `on_slot_freed` is called when one releases its slot."""

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        policy: PlacementPolicy,
        history: AttemptHistory,
        stealing: StealingAdapter,
        on_slot_freed: Callable[[], None],
    ) -> None:
        self._scheduler, self._registry, self._constraints, self._policy = scheduler, registry, constraints, policy
        self.history = history
        self._stealing, self._on_slot_freed = stealing, on_slot_freed
        self.by_key: dict[Key, RunIds] = {}
        """The duplicates of each task, excluding the primary attempt."""
        self.attempt_failed: Hook[Key, str] = Hook()
        """Called with the key and worker address when an attempt fails while another one continues."""
        self.promoted: Hook[Key, float | None] = Hook()
        """Called with the key when a duplicate becomes the primary attempt, and with the time when it was assigned."""
        self._cancelled: dict[Key, RunIds] = {}
        """Cancelled attempts whose final message may still arrive."""
        self._abandoned_threads: dict[tuple[Key, str], float] = {}
        """Cancellation times by key and address. A thread cannot be stopped, so it keeps its slot until it ends."""
        self.lost_attempts: list[tuple[TaskState, int]] = []
        """Tasks and run IDs of the duplicates that were lost with the most recently removed worker."""

    def get_run_ids(self, ts: TaskState) -> RunIds:
        """Return all running attempts of `ts`, starting with the primary."""
        ws = ts.processing_on
        return {} if ws is None else {ws.address: get_run_id(ts), **self.by_key.get(ts.key, {})}

    def get_readers(self, ts: TaskState) -> set[WorkerState]:
        """Return the workers that run a duplicate of a task that depends on `ts`."""
        workers = self._scheduler.workers
        return {
            workers[address]
            for dependent in ts.waiters or ()
            for address in self.by_key.get(dependent.key, ())
            if address in workers
        }

    def has_duplicates(self, ts: TaskState) -> bool:
        """Return whether the task has more than one running attempt."""
        return ts.key in self.by_key

    def cancel_all(self) -> None:
        """Cancel every duplicate attempt."""
        for key in list(self.by_key):
            self.cancel_duplicates(key)

    # Starting duplicates

    def add(self, ts: TaskState, idle_only: bool = False) -> bool:
        """Start a duplicate on the best other worker. Return whether one was started."""
        if ts.state != "processing" or ts.actor or self.is_being_stolen(ts):
            return False
        ws = self._choose_worker(ts, idle_only)
        if ws is None:
            return False
        self.run_on(ts, ws)
        return True

    def is_being_stolen(self, ts: TaskState) -> bool:
        """Return whether a steal request for `ts` is in flight."""
        return self._stealing.is_in_flight(ts)

    def run_on(self, ts: TaskState, ws: WorkerState) -> None:
        """Start a duplicate of `ts` on `ws`."""
        self.reserve_slot(ts, ws.address)
        self._send(ts, ws.address, {DUPLICATE_ANNOTATION: True})

    def _send(self, ts: TaskState, address: str, annotations: dict[str, object], **overrides: object) -> None:
        """Send a duplicate to a worker on which a slot is already reserved."""
        message: WorkerMessage = task_state.build_compute_message(self._scheduler, ts) | overrides
        message["annotations"] = {**message["annotations"], **annotations}
        self.by_key.setdefault(ts.key, {})[address] = message["run_id"]
        self.history.record_start(message["run_id"])
        self._stealing.mark_unstealable(ts)
        self._scheduler.worker_send(address, message)

    def reserve_slot(self, ts: TaskState, address: str) -> None:
        """Reserve a slot and the task's resources for an upcoming attempt."""
        info = self._registry.workers.get(address)
        if info is not None:
            self._constraints.reserve(ts.key, info)
        self._adjust_slots(address, 1)

    def release_slot(self, key: Key, address: str) -> None:
        """Undo `reserve_slot` for an attempt that never started."""
        info, ts = self._registry.workers.get(address), self._scheduler.tasks.get(key)
        if info is not None:
            if ts is None or ts.processing_on is not info.worker:
                self._constraints.release_at(key, info)
            self._adjust_slots(address, -1)
            self._on_slot_freed()

    def adopt(self, ts: TaskState, address: str, process: dict[str, Any]) -> None:
        """Make a migrated task process the primary attempt. Its slot must already be reserved."""
        # The process already has its code and inputs, and must not wait behind other tasks.
        self._send(
            ts,
            address,
            {ADOPT_ANNOTATION: process, "executor": "process"},  # `process` has the process's name and runtime
            priority=HIGHEST_PRIORITY,
            **task_state.build_placeholder_fields(ts),
        )
        self.promote(ts, address)

    def _choose_worker(self, ts: TaskState, idle_only: bool) -> WorkerState | None:
        """Prefer another host, then another site, so that one failure does not affect all attempts."""
        workers = self._registry.workers
        addresses = {get_worker(ts).address, *self.by_key.get(ts.key, ())}
        used_nodes = [info.node.info for address in addresses if (info := workers.get(address)) and info.node]
        hosts = {node_info.hostname for node_info in used_nodes} - {""}
        sites = {node_info.site for node_info in used_nodes} - {""}
        pool = self._policy.get_candidates(ts)
        if idle_only:
            pool = pool & self._scheduler.idle_task_count
        needs_process = (ts.annotations or {}).get("executor") == "process"
        candidates = {
            ws
            for ws in pool
            if ws.address not in addresses
            and (not needs_process or (info := workers.get(ws.address)) is None or "process" in info.executors)
        }

        def cost(ws: WorkerState) -> tuple[float, ...]:
            info = workers.get(ws.address)
            node_info = info.node.info if info is not None and info.node is not None else None
            same_host = node_info is not None and node_info.hostname in hosts
            same_site = node_info is not None and node_info.site in sites
            busy = len(ws.processing) + (info.duplicate_slots if info is not None else 0) >= ws.nthreads
            return (same_host, same_site, busy, *self._policy.worker_objective(ts, ws))

        return min(self._policy.sample_workers(candidates), key=cost, default=None)

    # Promotion and cancellation

    def promote(self, ts: TaskState, address: str) -> None:
        """Swap the roles of the primary attempt and the duplicate at `address`."""
        # A pending steal request refers to the previous primary attempt.
        if (thief := self._stealing.cancel_request(ts)) is not None:
            info = self._registry.workers.get(thief.address)
            if info is not None and thief.address not in self.by_key[ts.key]:
                self._constraints.release_at(ts.key, info)
        previous = get_worker(ts)
        run_ids = self.by_key[ts.key]
        run_id = run_ids.pop(address)
        run_ids[previous.address] = get_run_id(ts)
        self.history.keep_start(ts)
        task_state.reassign(self._scheduler, ts, self._scheduler.workers[address], run_id)
        self.promoted(ts.key, self.history.get_start(run_id))
        self._adjust_slots(previous.address, 1)
        self._adjust_slots(address, -1)

    def cancel_duplicates(self, key: Key) -> None:
        """Cancel all duplicates of a task that has left the ``processing`` state."""
        ts = self._scheduler.tasks.get(key)
        outcome = AttemptOutcome.SUPERSEDED if ts is not None and ts.state == "memory" else AttemptOutcome.CANCELLED
        for address, run_id in self.by_key.pop(key, {}).items():
            if ts is not None:
                self.history.record_outcome(ts, address, run_id, outcome)
            self._cancel_on_worker(key, address, run_id)

    def _cancel_on_worker(self, key: Key, address: str, run_id: int) -> None:
        """Cancel one attempt. A task process is terminated. A thread runs to completion and its result is dropped."""
        scheduler = self._scheduler
        if address not in scheduler.workers:
            return
        self._cancelled.setdefault(key, {})[address] = run_id
        scheduler.worker_send(
            address, {"op": "free-keys", "keys": [key], "stimulus_id": f"mesh-duplicate-{time.time()}"}
        )
        info = self._registry.workers.get(address)
        if info is not None:
            self._constraints.release_at(key, info)
        ts = scheduler.tasks.get(key)
        if ts is None or self._registry.runs_in_process(ts, info.name if info is not None else ""):
            self._adjust_slots(address, -1)
            self._on_slot_freed()
        else:
            self._abandoned_threads[key, address] = metrics.time()

    def abandon_primary(self, ts: TaskState, address: str) -> None:
        """If the primary attempt runs at `address` and has a duplicate, cancel it and promote the duplicate."""
        if ts.processing_on is not None and ts.processing_on.address == address:
            self._drop_failed(ts.key, address, get_run_id(ts))

    def cancel_duplicate(self, ts: TaskState, address: str, outcome: AttemptOutcome, reason: str) -> None:
        """Cancel the duplicate at `address` and record its outcome."""
        run_ids = self.by_key.get(ts.key, {})
        run_id = run_ids.pop(address, None)
        if run_id is None:
            return
        if not run_ids:
            del self.by_key[ts.key]
        self.history.record_outcome(ts, address, run_id, outcome, reason)
        self._cancel_on_worker(ts.key, address, run_id)

    def replace(self, ts: TaskState, reason: str) -> bool:
        """Restart `ts` on an idle worker and cancel the primary attempt. Return whether a worker was available."""
        previous_address = get_worker(ts).address
        if not self.add(ts, idle_only=True):
            return False
        self.promote(ts, next(reversed(self.by_key[ts.key])))  # the duplicate that was just added
        self.cancel_duplicate(ts, previous_address, AttemptOutcome.LOST, reason)
        return True

    def mark_matched(self, key: Key, address: str) -> None:
        """Stop tracking a finished duplicate whose result matches the quorum. Its worker keeps the result."""
        run_id = self.by_key.get(key, {}).pop(address, None)
        if run_id is not None:
            self.history.record_outcome(self._scheduler.tasks[key], address, run_id, AttemptOutcome.MATCHED)
            self._adjust_slots(address, -1)

    def _adjust_slots(self, address: str, delta: int) -> None:
        info = self._registry.workers.get(address)
        if info is not None:
            info.duplicate_slots += delta
            self._scheduler.check_idle_saturated(info.worker)

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """Promote duplicates of the worker's tasks, so that Dask does not restart those tasks."""
        ws, address = removal.worker, removal.worker.address
        for ts in list(ws.processing) if self.by_key else ():
            survivors = [other for other in self.by_key.get(ts.key, ()) if other in self._scheduler.workers]
            if survivors:
                self.promote(ts, min(survivors, key=self._is_unschedulable))
        tasks = self._scheduler.tasks
        self.lost_attempts = [
            (tasks[key], run_ids.pop(address)) for key, run_ids in self.by_key.items() if address in run_ids
        ]
        self.by_key = {key: run_ids for key, run_ids in self.by_key.items() if run_ids}
        for run_ids in self._cancelled.values():
            run_ids.pop(address, None)

    def _is_unschedulable(self, address: str) -> bool:
        info: WorkerInfo | None = self._registry.workers.get(address)
        return info is not None and bool(info.unschedulable_reasons)

    def prune_cancelled(self) -> None:
        """Free the slots of cancelled threads that have ended, and drop stale records. Called once per second."""
        scheduler = self._scheduler
        for (key, address), cancelled_at in list(self._abandoned_threads.items()):
            ws, ts = scheduler.workers.get(address), scheduler.tasks.get(key)
            if ws is None:
                del self._abandoned_threads[key, address]
            elif ws.last_seen > cancelled_at and (ts is None or ts not in ws.executing):
                del self._abandoned_threads[key, address]
                self._adjust_slots(address, -1)
                self._on_slot_freed()
        if self._cancelled:
            self._cancelled = {
                key: run_ids for key, run_ids in self._cancelled.items() if run_ids and key in scheduler.tasks
            }

    # Worker messages

    def drop_if_cancelled(self, message: WorkerMessage) -> bool:
        """Consume the last report of a cancelled attempt.

        Dask would free the key on that worker again, including a replica that another task may have fetched since.
        """
        run_ids = self._cancelled.get(message["key"]) if self._cancelled else None
        if run_ids is None or run_ids.get(message["worker"]) != message["run_id"]:
            return False
        del run_ids[message["worker"]]
        return True

    def promote_winner(self, message: WorkerMessage) -> None:
        """Make a finished duplicate the primary attempt, so that Dask accepts its result."""
        if self.by_key and self.by_key.get(message["key"], {}).get(message["worker"]) == message["run_id"]:
            ts = self._scheduler.tasks.get(message["key"])
            if ts is not None and ts.state == "processing":
                self.promote(ts, message["worker"])

    def consume_error(self, message: WorkerMessage) -> bool:
        """Consume the error of an attempt if another one still runs. Only the last attempt can fail the task."""
        key, worker, run_id = message["key"], message["worker"], message["run_id"]
        if self.by_key.get(key) and (ts := self._scheduler.tasks.get(key)) is not None:
            error = message.get("exception_text", "")
            self.history.record_outcome(ts, worker, run_id, AttemptOutcome.ERRED, error, get_compute_span(message))
        return self._drop_failed(key, worker, run_id)

    def consume_reschedule(self, message: WorkerMessage) -> bool:
        """Consume the reschedule request of an attempt if another one still runs."""
        ts, worker = self._scheduler.tasks.get(message["key"]), message.get("worker", "")
        run_id = self.get_run_ids(ts).get(worker) if ts is not None else None
        return run_id is not None and self._drop_failed(message["key"], worker, run_id)

    def _drop_failed(self, key: Key, worker: str, run_id: int) -> bool:
        """Drop a failed attempt if another attempt of the task is running. Return whether it was dropped."""
        ts, run_ids = self._scheduler.tasks.get(key), self.by_key.get(key)
        if ts is None or ts.state != "processing" or not run_ids:
            return False
        if ts.run_id == run_id:
            survivors = [other for other in run_ids if other in self._scheduler.workers]
            if not survivors:
                return False
            self.promote(ts, min(survivors, key=self._is_unschedulable))
        elif run_ids.get(worker) != run_id:
            return False
        del run_ids[worker]
        if not run_ids:
            del self.by_key[key]
        self._cancel_on_worker(key, worker, run_id)
        self.attempt_failed(key, worker)
        return True
