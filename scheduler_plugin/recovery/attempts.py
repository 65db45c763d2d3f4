"""Shadows: further executions of a task under its own key, on other machines. The first to end well counts.

Dask knows one execution of a task, the official one. A shadow is a second ``compute-task`` for the same key with a run
id of its own; when it wins it is made the official one, and Dask goes on as ever. Users see one task and one future.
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
"""Run ids by worker address."""
FIRST = (-(10**9), 0, 0)
"""Dask's priority of what goes before all else."""


class DuplicateAttempts:
    """The shadows on one scheduler.

    `freed` is called when a worker has a slot more.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        decisions: PlacementPolicy,
        executions: AttemptHistory,
        stealing: StealingAdapter,
        freed: Callable[[], None],
    ) -> None:
        self._scheduler, self._roster, self._needs, self._decisions = scheduler, roster, needs, decisions
        self.history = executions
        self._stealing, self._freed = stealing, freed
        self.by_key: dict[Key, RunIds] = {}
        """The shadows of each task, by key."""
        self.attempt_failed: Hook[Key, str] = Hook()
        """Told of each execution that came to nothing while another of its task goes on."""
        self._cancelled: dict[Key, RunIds] = {}
        """Executions that were called off and whose last word may be under way."""
        self._abandoned_threads: dict[tuple[Key, str], float] = {}
        """Threads that nobody can stop, by key and address, and since when their results are not wanted."""
        self.lost_attempts: list[tuple[TaskState, int]] = []
        """What the worker that went last was running of tasks that run elsewhere too, with Dask's run ids."""

    def get_run_ids(self, ts: TaskState) -> RunIds:
        """Return all executions of `ts` that go on, the official one first."""
        return (
            {ts.processing_on.address: get_run_id(ts), **self.by_key.get(ts.key, {})}
            if ts.processing_on is not None
            else {}
        )

    def get_readers(self, ts: TaskState) -> set[WorkerState]:
        """Return the workers on which a shadow reads the result of `ts`."""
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

    # ------------------------------------------------------------ one more execution

    def add(self, ts: TaskState, idle_only: bool = False) -> bool:
        """Run `ts` on one more machine as well, on a free one if `idle_only`; return whether there was one."""
        if ts.state != "processing" or ts.actor or self.is_being_stolen(ts):
            return False
        ws = self._best(ts, idle_only)
        if ws is None:
            return False
        self.run_on(ts, ws)
        return True

    def is_being_stolen(self, ts: TaskState) -> bool:
        """Return whether Dask is just asking for `ts` to be run on another worker."""
        return self._stealing.is_in_flight(ts)

    def run_on(self, ts: TaskState, ws: WorkerState) -> None:
        """Run `ts`, which runs elsewhere, on this worker as well."""
        self.reserve_slot(ts, ws.address)
        self._send(ts, ws.address, {DUPLICATE_ANNOTATION: True})

    def _send(self, ts: TaskState, address: str, annotations: dict[str, Any], **otherwise: Any) -> None:
        """Send a further execution to a worker with room for it."""
        message = task_state.build_compute_message(self._scheduler, ts) | otherwise
        message["annotations"] = {**message["annotations"], **annotations}
        self.by_key.setdefault(ts.key, {})[address] = message["run_id"]
        self.history.record_start(message["run_id"])
        self._stealing.mark_unstealable(ts)
        self._scheduler.worker_send(address, message)

    def reserve_slot(self, ts: TaskState, address: str) -> None:
        """Keep a slot of a worker, and what `ts` needs there, for an execution that is about to come."""
        place = self._roster.workers.get(address)
        if place is not None:
            self._needs.reserve(ts.key, place)
        self._occupy(address, 1)

    def release_slot(self, key: Key, address: str) -> None:
        """Give back what `hold_room` kept: nothing came."""
        place, ts = self._roster.workers.get(address), self._scheduler.tasks.get(key)
        if place is not None:
            if ts is None or ts.processing_on is not place.worker:
                self._needs.release_at(key, place)
            self._occupy(address, -1)
            self._freed()

    def adopt(self, ts: TaskState, address: str, capsule: dict[str, Any]) -> None:
        """Have a worker with room kept for it go on with a capsule that came there; it is official from now on."""
        # It has all that it needs, and is not to wait behind others.
        self._send(
            ts,
            address,
            {ADOPT_ANNOTATION: capsule, "executor": "process"},
            priority=FIRST,
            **task_state.build_placeholder_fields(ts),
        )
        self.promote(ts, address)

    def _best(self, ts: TaskState, idle_only: bool) -> WorkerState | None:
        places = self._roster.workers
        addresses = {get_worker(ts).address, *self.by_key.get(ts.key, ())}
        there = [place.node.info for address in addresses if (place := places.get(address)) and place.node]
        hosts = {facts.hostname for facts in there} - {""}
        sites = {facts.site for facts in there} - {""}
        pool = self._decisions.get_candidates(ts)
        if idle_only:
            pool = pool & self._scheduler.idle_task_count
        confined = uses_process_executor(ts)
        fitting = {
            ws
            for ws in pool
            if ws.address not in addresses
            and (not confined or (place := places.get(ws.address)) is None or "process" in place.executors)
        }

        def cost(ws: WorkerState) -> tuple[float, ...]:
            place = places.get(ws.address)
            facts = place.node.info if place is not None and place.node is not None else None
            near = facts is not None and (facts.hostname in hosts, facts.site in sites)
            busy = len(ws.processing) + (place.duplicate_slots if place is not None else 0) >= ws.nthreads
            return (*(near or (False, False)), busy, *self._decisions.worker_objective(ts, ws))

        return min(self._decisions.sample_workers(fitting), key=cost, default=None)

    # ------------------------------------------------------------ who counts

    def promote(self, ts: TaskState, address: str) -> None:
        """Make the execution at `address` the official one, and the official one a shadow."""
        # A pending steal request refers to the previous primary attempt.
        if (thief := self._stealing.cancel_request(ts)) is not None:
            place = self._roster.workers.get(thief.address)
            if place is not None and thief.address not in self.by_key[ts.key]:
                self._needs.release_at(ts.key, place)
        old = get_worker(ts)
        runs = self.by_key[ts.key]
        run = runs.pop(address)
        runs[old.address] = get_run_id(ts)
        task_state.reassign(self._scheduler, ts, self._scheduler.workers[address], run)
        self._occupy(old.address, 1)
        self._occupy(address, -1)

    def cancel_duplicates(self, key: Key) -> None:
        """`key` is not being processed any more: call off what else runs of it."""
        ts = self._scheduler.tasks.get(key)
        end = AttemptOutcome.SUPERSEDED if ts is not None and ts.state == "memory" else AttemptOutcome.CANCELLED
        for address, run in self.by_key.pop(key, {}).items():
            if ts is not None:
                self.history.record_outcome(ts, address, run, end)
            self._cancel_on_worker(key, address, run)

    def _cancel_on_worker(self, key: Key, address: str, run: int) -> None:
        """End one execution whose result nobody wants: a capsule at once; a thread's result is dropped."""
        s = self._scheduler
        if address not in s.workers:
            return
        self._cancelled.setdefault(key, {})[address] = run
        s.worker_send(address, {"op": "free-keys", "keys": [key], "stimulus_id": f"mesh-shadow-{time.time()}"})
        place = self._roster.workers.get(address)
        if place is not None:
            self._needs.release_at(key, place)
        ts = s.tasks.get(key)
        if ts is None or uses_process_executor(ts):
            self._occupy(address, -1)
            self._freed()
        else:
            self._abandoned_threads[key, address] = metrics.time()

    def abandon_primary(self, ts: TaskState, address: str) -> None:
        """Make another execution official if the one at `address` is, which comes to nothing."""
        if ts.processing_on is not None and ts.processing_on.address == address:
            self._goes_on(ts.key, address, get_run_id(ts))

    def cancel_duplicate(self, ts: TaskState, address: str, end: AttemptOutcome, why: str) -> None:
        """End one that is not the official execution."""
        runs = self.by_key.get(ts.key, {})
        run = runs.pop(address, None)
        if run is None:
            return
        if not runs:
            del self.by_key[ts.key]
        self.history.record_outcome(ts, address, run, end, why)
        self._cancel_on_worker(ts.key, address, run)

    def replace(self, ts: TaskState, why: str) -> bool:
        """Have a free machine run `ts` in the place of the one that does; return whether there was one."""
        before = get_worker(ts).address
        if not self.add(ts, idle_only=True):
            return False
        self.promote(ts, next(reversed(self.by_key[ts.key])))
        self.cancel_duplicate(ts, before, AttemptOutcome.LOST, why)
        return True

    def mark_matched(self, key: Key, address: str) -> None:
        """Count one execution no more: it has ended, and its result stays where it is."""
        run = self.by_key.get(key, {}).pop(address, None)
        if run is not None:
            self.history.record_outcome(self._scheduler.tasks[key], address, run, AttemptOutcome.MATCHED)
            self._occupy(address, -1)

    def _occupy(self, address: str, slots: int) -> None:
        place = self._roster.workers.get(address)
        if place is not None:
            place.duplicate_slots += slots
            self._scheduler.check_idle_saturated(place.worker)

    def before_worker_removal(self, removal: WorkerRemoval) -> None:
        """A worker is about to go: tasks with a living shadow go on there, and lose no time."""
        ws, address = removal.worker, removal.worker.address
        for ts in list(ws.processing) if self.by_key else ():
            living = [other for other in self.by_key.get(ts.key, ()) if other in self._scheduler.workers]
            if living:
                self.promote(ts, min(living, key=self._is_gated))
        tasks = self._scheduler.tasks
        self.lost_attempts = [(tasks[key], runs.pop(address)) for key, runs in self.by_key.items() if address in runs]
        self.by_key = {key: runs for key, runs in self.by_key.items() if runs}
        for runs in self._cancelled.values():
            runs.pop(address, None)

    def _is_gated(self, address: str) -> bool:
        place: WorkerInfo | None = self._roster.workers.get(address)
        return place is not None and bool(place.unschedulable_reasons)

    def prune_cancelled(self) -> None:
        """Called once a second: see which threads have ended at last, and forget whose last word has come."""
        s = self._scheduler
        for (key, address), since in list(self._abandoned_threads.items()):
            ws, ts = s.workers.get(address), s.tasks.get(key)
            if ws is None:
                del self._abandoned_threads[key, address]
            elif ws.last_seen > since and (ts is None or ts not in ws.executing):
                del self._abandoned_threads[key, address]
                self._occupy(address, -1)
                self._freed()
        if self._cancelled:
            self._cancelled = {key: runs for key, runs in self._cancelled.items() if runs and key in s.tasks}

    # ------------------------------------------------------------ what workers say of executions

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

    def absorb_error(self, message: WorkerMessage) -> bool:
        """Consume the error of an attempt if another one still runs. Only the last attempt can fail the task."""
        key, worker, run_id = message["key"], message["worker"], message["run_id"]
        if self.by_key.get(key) and (ts := self._scheduler.tasks.get(key)) is not None:
            error = message.get("exception_text", "")
            self.history.record_outcome(ts, worker, run_id, AttemptOutcome.ERRED, error, get_compute_span(message))
        return self._goes_on(key, worker, run_id)

    def absorb_reschedule(self, message: WorkerMessage) -> bool:
        """Consume the reschedule request of an attempt if another one still runs."""
        ts, worker = self._scheduler.tasks.get(message["key"]), message.get("worker", "")
        run_id = self.get_run_ids(ts).get(worker) if ts is not None else None
        return run_id is not None and self._goes_on(message["key"], worker, run_id)

    def _goes_on(self, key: Key, worker: str, run: int) -> bool:
        """Drop one execution that came to nothing; return whether another of the same task goes on."""
        ts, runs = self._scheduler.tasks.get(key), self.by_key.get(key)
        if ts is None or ts.state != "processing" or not runs:
            return False
        if ts.run_id == run:
            living = [other for other in runs if other in self._scheduler.workers]
            if not living:
                return False
            self.promote(ts, min(living, key=self._is_gated))
        elif runs.get(worker) != run:
            return False
        del runs[worker]
        if not runs:
            del self.by_key[key]
        self._cancel_on_worker(key, worker, run)
        self.attempt_failed(key, worker)
        return True


def uses_process_executor(ts: TaskState) -> bool:
    """Return whether `ts` runs in a process of its own."""
    return (ts.annotations or {}).get("executor") == "process"
