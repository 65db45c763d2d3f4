"""Task reports for ``mesh task`` and the dashboard, and actions on running tasks.

A *stage* is the part of a job in one Dask task group.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from dask.typing import Key
from dask.utils import key_split
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.exceptions import ComputeMeshError
from computemesh.runtime.output import MAX_LOG_CHARACTERS, output_topic
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.task_state import get_run_id
from computemesh.scheduler_plugin.diagnostics.attempt_history import (
    AttemptHistory,
    AttemptOutcome,
    AttemptRecord,
)
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.diagnostics.failures import FailedAttempt, FailureLog
from computemesh.scheduler_plugin.diagnostics.job_progress import JobTracker
from computemesh.scheduler_plugin.diagnostics.rpc import SchedulerQueries
from computemesh.scheduler_plugin.diagnostics.task_logs import TaskLogFetcher, strip_terminal_codes
from computemesh.scheduler_plugin.diagnostics.tracebacks import format_frames
from computemesh.scheduler_plugin.migration.coordinator import MigrationCoordinator
from computemesh.scheduler_plugin.placement.speed_model import MIN_OBSERVED_RUNTIME
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.recovery.checkpoints import get_progress
from computemesh.scheduler_plugin.recovery.speculation import SpeculationPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

KEY_BATCH_SIZE = 5_000
"""Keys to compare before yielding to the event loop."""
MAX_EXAMPLE_KEYS = 3
MAX_PAGE_ROWS = 100
MAX_RUNNING_ROWS = 200
MAX_SCANNED_RECORDS = 5_000
"""Number of recent attempts and placements to search for the tasks of a stage."""
STATE_LABELS = {"memory": "done", "released": "done", "erred": "failed", "processing": "assigned"}
OUTCOME_LABELS = {AttemptOutcome.SUCCEEDED: "done", AttemptOutcome.ERRED: "failed"}

StageRow = tuple[Key, str, str, float | None]
"""Task key, state, node, and runtime in seconds."""


def match_prefix(text: str, keys: Iterable[Key]) -> dict[str, Key]:
    """Return the keys that start with `text`, indexed by their string form. A tuple's leading ``('`` is optional."""
    prefix = text.removeprefix("('")
    candidates = ((str(key), key) for key in keys)
    return {name: key for name, key in candidates if name.removeprefix("('").startswith(prefix)}


class TaskRecords:
    """Combines the placement, attempt and failure histories into one report per task."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        queries: SchedulerQueries,
        placements: PlacementHistory,
        attempts: AttemptHistory,
        failures: FailureLog,
        duplicates: DuplicateAttempts,
    ) -> None:
        self._scheduler, self._queries, self._placements = adapter.scheduler, queries, placements
        self._attempts, self._failures, self._duplicates = attempts, failures, duplicates
        adapter.add_handlers({"mesh_task": self.describe})

    async def resolve_key(self, text: str) -> Key:
        """Resolve a full key or a unique prefix. Raise `ComputeMeshError` if it is unknown or ambiguous."""
        key, tasks = self._queries.parse_key(text), self._scheduler.tasks
        historical = [*self._placements, *self._attempts.keys(), *self._failures.keys()]
        if key in tasks or key in historical:
            return key
        keys, matches = [*tasks, *historical], dict[str, Key]()
        for start in range(0, len(keys), KEY_BATCH_SIZE):
            matches |= match_prefix(text, keys[start : start + KEY_BATCH_SIZE])
            await asyncio.sleep(0)
        if not matches:
            raise ComputeMeshError(
                f"No task key starts with {text!r}. The task was never submitted, or is no longer in the "
                "scheduler's history. Use `future.key` to get the key of a task."
            )
        if len(matches) > 1:
            examples = ", ".join(sorted(matches)[:MAX_EXAMPLE_KEYS])
            raise ComputeMeshError(
                f"{len(matches)} task keys start with {text!r}, such as {examples}. Use a longer prefix."
            )
        return next(iter(matches.values()))

    def describe(self, key: Key) -> dict[str, Any]:
        """Return the state, time lost and attempts of a task. Attempts are sorted oldest first."""
        key = self._queries.parse_key(key)
        explanation = self._queries.explain(key)
        ts = self._scheduler.tasks.get(key)
        failures = {failure.run: failure for failure in self._failures.for_task(key)}  # by run ID, like `finished`
        finished = dict(self._attempts.for_task(key))
        rows = [self._build_failure_row(failure, finished.get(failure.run)) for failure in failures.values()]
        for run_id, record in finished.items():
            if run_id not in failures:
                rows.append(
                    self._build_row(
                        run_id, record.node, record.start_time, record.seconds, record.outcome, record.reason
                    )
                )
        rows += self._build_active_rows(ts) if ts is not None else []
        succeeded = any(row["outcome"] == AttemptOutcome.SUCCEEDED for row in rows)
        if not succeeded and explanation["state"] in ("memory", "released", "forgotten"):
            rows += self._build_short_task_rows(key, -1 if ts is None else get_run_id(ts), rows)
        if rows and explanation["state"] == "unknown":
            explanation = {"state": "forgotten", "message": f"{key} ran, and its result has been released"}
        return {
            "key": str(key),
            "state": explanation["state"],
            "message": explanation["message"],
            "retries_left": ts.retries if ts is not None else 0,
            "time_lost": round(sum(failure.seconds for failure in failures.values()), 3),
            "attempts": sorted(rows, key=lambda row: row["start_time"]),
        }

    def _build_row(
        self,
        run_id: int,
        node: str,
        start_time: float,
        seconds: float | None,
        outcome: AttemptOutcome,
        reason: str = "",
    ) -> dict[str, Any]:
        usage = self._attempts.usage.get(run_id)
        if usage is not None and outcome not in (AttemptOutcome.SUCCEEDED, AttemptOutcome.ERRED):
            # Prefer the worker's measurement to the scheduler's estimate, but keep the end time.
            start_time, seconds = start_time + (seconds or usage.seconds) - usage.seconds, usage.seconds
        return {
            "node": node,
            "start_time": round(start_time, 3),
            "seconds": None if seconds is None else round(seconds, 3),
            "cpu": None if usage is None else round(usage.cpu, 3),
            "peak_memory": None if usage is None else usage.peak_memory,
            "outcome": str(outcome),
            "reason": reason,
            "time_lost": 0.0,
            "recovery_node": "",
            "recovery_delay": 0.0,
            "recovery": "",
            "checkpoint": self._attempts.checkpoint_times.get(run_id),
        }

    def _build_failure_row(self, failure: FailedAttempt, record: AttemptRecord | None) -> dict[str, Any]:
        cause = f"it raised {record.reason}" if record is not None and record.reason else failure.cause
        row = self._build_row(
            failure.run, failure.node, failure.time - failure.runtime, failure.runtime, AttemptOutcome.LOST, cause
        )
        return {
            **row,
            "time_lost": failure.seconds,
            "recovery_node": failure.recovery_node,
            "recovery_delay": failure.recovery_delay,
            "recovery": failure.recovery,
        }

    def _build_active_rows(self, ts: TaskState) -> list[dict[str, Any]]:
        workers = self._scheduler.workers
        rows = []
        for address, run_id in self._duplicates.get_run_ids(ts).items():
            ws = workers.get(address)
            if ws is not None:
                start_time, seconds = self._attempts.get_timing(ts, run_id, ws)
                outcome = AttemptOutcome.ASSIGNED if seconds is None else AttemptOutcome.RUNNING
                rows.append(self._build_row(run_id, str(ws.name), start_time, seconds, outcome))
        return rows

    def _build_short_task_rows(self, key: Key, run_id: int, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Build a row from the placement of a task that was too short for an attempt record."""
        placement = self._placements.get(key)
        if placement is None or any(row["outcome"] in (AttemptOutcome.CANCELLED, AttemptOutcome.ERRED) for row in rows):
            return []
        node, _, _, assigned_at, _ = placement
        reason = f"within {1000 * MIN_OBSERVED_RUNTIME:g} ms"
        return [self._build_row(run_id, node, assigned_at, None, AttemptOutcome.SUCCEEDED, reason)]


class TaskDetails:
    """Builds the dashboard's stage and task pages."""

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        placements: PlacementHistory,
        queries: SchedulerQueries,
        records: TaskRecords,
        jobs: JobTracker,
        attempts: AttemptHistory,
        describe_running: Callable[[Key], dict[str, Any] | None],  # see `RunningTasks.describe`
        logs: TaskLogFetcher,
    ) -> None:
        self._scheduler, self._registry = scheduler, registry
        self._placements, self._queries, self._records = placements, queries, records
        self._jobs, self._attempts, self._describe_running = jobs, attempts, describe_running
        self._logs = logs

    def describe_stage(self, name: str) -> dict[str, Any]:
        """List the running, failed and recent tasks of a stage, without scanning all of its tasks.

        Raises
        ------
        ComputeMeshError
            If the stage is no longer tracked.
        """
        stage = self._jobs.get_stage(name)
        rows: dict[Key, dict[str, Any]] = {}
        candidates = itertools.chain(
            self._iter_running(name), self._iter_failed(name), self._iter_forgotten(name), self._iter_placed(name)
        )
        for key, state, node, seconds in candidates:
            if len(rows) >= MAX_PAGE_ROWS:
                break
            rows.setdefault(key, {"key": str(key), "state": state, "node": node, "seconds": seconds})
        return {
            "name": stage.group.prefix.name,
            "tasks": list(rows.values()),
            "omitted": max(0, stage.submitted - len(rows)),
        }

    def _iter_running(self, stage: str) -> Iterator[StageRow]:
        for info in self._registry.workers.values():
            for ts, seconds in info.worker.executing.items():
                if ts in info.worker.processing and self._jobs.get_stage_id(ts) == stage:
                    yield ts.key, "running", info.name, round(seconds, 1)

    def _iter_failed(self, stage: str) -> Iterator[StageRow]:
        for erred in self._scheduler.erred_tasks:
            ts = self._scheduler.tasks.get(erred.key)
            if ts is not None and ts.state == "erred" and self._jobs.get_stage_id(ts) == stage:
                yield erred.key, "failed", self._placements.get_node(erred.key), None

    def _iter_forgotten(self, stage: str) -> Iterator[StageRow]:
        """Yield tasks that Dask has forgotten. A cell releases its tasks as soon as they finish."""
        for _, record in self._attempts.newest(MAX_SCANNED_RECORDS):
            if record.stage == stage and record.outcome in OUTCOME_LABELS and record.key not in self._scheduler.tasks:
                yield record.key, OUTCOME_LABELS[record.outcome], record.node, round(record.seconds, 3)

    def _iter_placed(self, stage: str) -> Iterator[StageRow]:
        for key, (node, *_) in self._placements.newest(MAX_SCANNED_RECORDS):
            ts = self._scheduler.tasks.get(key)
            if ts is not None and self._jobs.get_stage_id(ts) == stage:
                yield key, STATE_LABELS.get(ts.state, "waiting"), node, None

    async def describe_task(self, key: Key) -> dict[str, Any]:
        """Return the attempts, placement, output and traceback of a task."""
        log = self._get_cell_output(key) + await self._logs.fetch(key)
        explanation, ts = self._queries.explain(key), self._scheduler.tasks.get(key)
        report = self._records.describe(key)
        return {
            **report,
            "name": key_split(key),
            "requirement": explanation["requirement"],
            "eligible": explanation["eligible"][:MAX_PAGE_ROWS],
            "excluded": explanation["excluded"][:MAX_PAGE_ROWS],
            "chosen": explanation["chosen"],
            "running": self._describe_running(key),
            "log": log,
            "traceback": self._get_traceback(key, ts),
        }

    def _get_traceback(self, key: Key, ts: TaskState | None) -> str:
        if ts is not None and ts.state == "erred":
            cause = ts.exception_blame or ts  # If a dependency failed, show its traceback.
            return self._format_error(self._jobs.get_stage_id(cause), cause.traceback_text, cause.exception_text)
        for erred in self._scheduler.erred_tasks:
            if erred.key == key:
                stages = [record.stage for _, record in self._attempts.for_task(key)]
                return self._format_error(stages[-1] if stages else "", erred.traceback_text, erred.exception_text)
        return ""

    def _format_error(self, stage: str, traceback: str | None, exception: str | None) -> str:
        return format_frames(self._jobs.parse_traceback(stage, traceback or "")) + (exception or "")

    def _get_cell_output(self, key: Key) -> str:
        """Return the recent output that a cell's task sent to notebooks."""
        name, chunks = str(key), list[str]()
        for client in list(self._scheduler.clients):
            for _, message in self._scheduler.get_events(output_topic(client)):
                if isinstance(message, dict) and message.get("key") == name and message.get("kind") == "text":
                    chunks.append(str(message.get("text", "")))
        return strip_terminal_codes("".join(chunks))[-MAX_LOG_CHARACTERS:]


class RunningTasks:
    """Lists and controls running tasks.

    The dashboard polls every second, so only executing tasks are scanned. `signal` is `SchedulerQueries.signal_tasks`.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        migration: MigrationCoordinator,
        speculation: SpeculationPolicy,
        signal: Callable[[Iterable[Key], str], list[Key]],
    ) -> None:
        self._scheduler, self._registry = scheduler, registry
        self._migration, self._signal = migration, signal
        self._throttled = speculation.throttled
        """Run IDs of throttled and paused tasks, by key."""

    def describe_all(self, node: str = "") -> dict[str, Any]:
        """Return the running tasks of one node or all nodes, longest runtime first."""
        candidates = [
            (seconds, info, ts)
            for info in self._registry.workers.values()
            if node in ("", info.name)
            for ts, seconds in info.worker.executing.items()
            if ts in info.worker.processing
        ]
        rows = [
            self._build_row(ts, info.worker, seconds)
            for seconds, info, ts in heapq.nlargest(MAX_RUNNING_ROWS, candidates, key=lambda item: item[0])
        ]
        return {"tasks": rows, "omitted": len(candidates) - len(rows)}

    def describe(self, key: Key) -> dict[str, Any] | None:
        """Return one row of `describe_all`, or None if the task is not running."""
        ts = self._scheduler.tasks.get(key)
        if ts is None or (ws := ts.processing_on) is None or ts not in ws.executing:
            return None
        return self._build_row(ts, ws, ws.executing[ts])

    def _build_row(self, ts: TaskState, ws: WorkerState, seconds: float) -> dict[str, Any]:
        return {
            "key": str(ts.key),
            "name": ts.prefix.name,
            "node": str(ws.name),
            "seconds": round(seconds, 1),
            "isolated": self._has_own_process(ts),
            "migratable": ts.key in self._migration.migratable and ts.key not in self._migration.in_progress,
            "progress": self._get_progress(ws, ts),
        }

    def stop(self, key: Key, signal: str) -> dict[str, Any]:
        """Send ``"interrupt"`` or ``"kill"`` to a task. Return its key and node.

        Raises
        ------
        ComputeMeshError
            If the task is not running, or runs in a thread.
        """
        location = self._require_controllable(key)
        if not self._signal([key], signal):
            raise ComputeMeshError(f"{key} has just finished or is migrating. Run `mesh task` to see its state.")
        return location

    def set_throttled(self, key: Key, throttled: bool) -> dict[str, Any]:
        """Mark or unmark a task as throttled, so that it is not treated as a straggler. See `stop` for errors."""
        location, tasks = self._require_controllable(key), self._scheduler.tasks
        for other, run_id in list(self._throttled.items()):  # also drops the entries of finished attempts
            if other == key or other not in tasks or tasks[other].run_id != run_id:
                del self._throttled[other]
        if throttled:
            self._throttled[key] = tasks[key].run_id
        return location

    def _require_controllable(self, key: Key) -> dict[str, Any]:
        ts = self._scheduler.tasks.get(key)
        if ts is None or ts.processing_on is None:
            raise ComputeMeshError(f"{key} is not running. Run `mesh task` to see its state.")
        node = str(ts.processing_on.name)
        if not self._has_own_process(ts):
            raise ComputeMeshError(
                f"{key} runs in a thread on {node}, so it cannot be stopped, paused or throttled. "
                'Submit it with mesh.submit or executor="process".'
            )
        return {"key": str(key), "node": node}

    def _has_own_process(self, ts: TaskState) -> bool:
        # A node's policy can move a task into a process even if the task did not request one.
        node = str(ts.processing_on.name) if ts.processing_on is not None else ""
        return self._registry.runs_in_process(ts, node) or ts.key in self._migration.migratable

    def _get_progress(self, ws: WorkerState, ts: TaskState) -> float | None:
        """Return the progress that the task reports, from 0 to 1."""
        done, total, *_ = get_progress(ws, ts) or (0, 0)
        return round(min(1.0, done / total), 3) if total else None
