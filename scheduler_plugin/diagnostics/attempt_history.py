"""A bounded history of task attempts: node, start time, duration and outcome.

To limit overhead, a task without options that succeeds within `MIN_OBSERVED_RUNTIME` is not recorded here. It appears
only in the `PlacementHistory`.
A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`). A *quorum* is the
number of attempts whose results must agree.
"""

from __future__ import annotations

import itertools
import re
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, TypeVar

from dask.typing import Key
from distributed import metrics
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.models.usage import AttemptUsage, decode_usage
from computemesh.scheduler_plugin.compat.task_state import get_run_id
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

MAX_REASON_LENGTH = 300
Value = TypeVar("Value")


class AttemptOutcome(StrEnum):
    """The outcome of an attempt, or its state if it has not finished."""

    SUCCEEDED = "succeeded"
    """The attempt produced the task's result."""
    MATCHED = "matched"
    """A quorum replica agreed with the accepted result."""
    MISMATCH = "mismatch"
    """A quorum replica disagreed with the accepted result."""
    SUPERSEDED = "superseded"
    """Another attempt finished first."""
    ERRED = "erred"
    """The task raised an exception, or its process died."""
    MIGRATED = "migrated"
    CANCELLED = "cancelled"
    LOST = "lost"
    """The task had to restart, because its node was lost or an exception was retried."""
    RUNNING = "running"
    ASSIGNED = "assigned"
    """The worker had not started the attempt at its last heartbeat."""


@dataclass(slots=True)
class AttemptRecord:
    """A finished attempt. `start_time` is a Unix time."""

    key: Key
    stage: str
    """See `JobTracker.get_stage_id`."""
    node: str
    start_time: float
    seconds: float
    outcome: AttemptOutcome
    reason: str = ""


def get_compute_span(details: Mapping[str, Any]) -> tuple[float, float]:
    """Return the start time and duration from a worker's completion message, or zeros if they are missing."""
    spans = [span for span in details.get("startstops") or () if span["action"] == "compute"]
    return (spans[-1]["start"], spans[-1]["stop"] - spans[-1]["start"]) if spans else (0.0, 0.0)


def parse_error_type(error: str) -> str:
    """Extract the type from an exception's repr. The arguments can contain private data."""
    match = re.match(r"[\w.]+(?=\()", error)
    return match[0] if match else "an error"


def estimate_runtime(ts: TaskState, ws: WorkerState, now: float) -> float | None:
    """Return the seconds that a task has run, or None if it had not started at the worker's last heartbeat."""
    seconds = ws.executing.get(ts)
    return None if seconds is None else seconds + max(0.0, now - ws.last_seen)


class AttemptHistory:
    """The most recent attempts, with the same size limit as the placement history."""

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        placements: PlacementHistory,
        get_stage_id: Callable[[TaskState], str],
    ) -> None:
        self._scheduler, self._registry, self._placements = scheduler, registry, placements
        self._get_stage_id = get_stage_id
        # All tables are keyed by Dask's run ID, oldest first.
        self._finished: OrderedDict[int, AttemptRecord] = OrderedDict()
        self._start_times: OrderedDict[int, float] = OrderedDict()
        """Only for the attempts of tasks that were duplicated, migrated or restored."""
        self.usage: OrderedDict[int, AttemptUsage] = OrderedDict()
        self.checkpoint_times: OrderedDict[int, float] = OrderedDict()
        """Unix time of the checkpoint from which an attempt resumed."""

    def store(self, table: OrderedDict[int, Value], run_id: int, value: Value) -> None:
        """Add an entry to a table, evicting the oldest one if the table is full."""
        table[run_id] = value
        if len(table) > 2 * self._placements.generation_size:  # the placement history has two generations
            table.popitem(last=False)

    def record_usage(self, message: object) -> None:
        """Store the resource usage that a worker reports."""
        for usage in decode_usage(message):
            self.store(self.usage, usage.run_id, usage)

    def record_success(self, key: Key, details: Mapping[str, Any]) -> None:
        """Record a successful attempt. `details` are the arguments of Dask's transition."""
        info = self._registry.workers.get(details.get("worker", ""))
        if info is not None:
            ts = self._scheduler.tasks[key]
            run_id = get_run_id(ts)
            start_time, seconds = get_compute_span(details)
            arrival_time = self._start_times.get(run_id, start_time)
            if arrival_time > start_time:
                # The process started on another node. That time belongs to the earlier attempt.
                start_time, seconds = arrival_time, max(0.0, seconds - (arrival_time - start_time))
            stage = self._get_stage_id(ts)
            record = AttemptRecord(key, stage, info.name, start_time, seconds, AttemptOutcome.SUCCEEDED)
            self.store(self._finished, run_id, record)

    def record_start(self, run_id: int) -> None:
        """Record the start of a duplicate, migrated or restored attempt."""
        self.store(self._start_times, run_id, metrics.time())

    def get_start(self, run_id: int) -> float | None:
        """Return the Unix time that `record_start` recorded, if any."""
        return self._start_times.get(run_id)

    def keep_start(self, ts: TaskState) -> None:
        """Keep the assignment time of the primary attempt, before a duplicate replaces its placement record."""
        run_id, assigned_at = get_run_id(ts), self._placements.get_time(ts.key)
        if run_id not in self._start_times and assigned_at is not None:
            self.store(self._start_times, run_id, assigned_at)

    def get_timing(self, ts: TaskState, run_id: int, ws: WorkerState) -> tuple[float, float | None]:
        """Return the start time and runtime of an active attempt. The runtime is None if it is only assigned."""
        now = metrics.time()
        seconds = estimate_runtime(ts, ws, now)
        if seconds is not None:
            return now - seconds, seconds
        assigned_at = self._start_times.get(run_id) or self._placements.get_time(ts.key) or now
        return assigned_at, None

    def record_outcome(
        self,
        ts: TaskState,
        address: str,
        run_id: int,
        outcome: AttemptOutcome,
        reason: str = "",
        span: tuple[float, float] = (0, 0),
    ) -> None:
        """Record an attempt that did not produce the task's result. Only a `LOST` record is ever overwritten.

        `span` is the start time and duration, if the worker reported them.
        """
        info, previous = self._registry.workers.get(address), self._finished.get(run_id)
        if info is None or (previous is not None and previous.outcome is not AttemptOutcome.LOST):
            return
        start_time, seconds = span
        if not start_time:
            start_time, runtime = self.get_timing(ts, run_id, info.worker)
            seconds = metrics.time() - start_time if runtime is None else runtime
        stage = self._get_stage_id(ts)
        record = AttemptRecord(ts.key, stage, info.name, start_time, seconds, outcome, reason[:MAX_REASON_LENGTH])
        self.store(self._finished, run_id, record)

    def record_cancellation(self, key: Key) -> None:
        """Record a released task as cancelled, if it is no longer needed and may have started."""
        ts, placement = self._scheduler.tasks.get(key), self._placements.get(key)
        if ts is None or ts.who_wants or ts.waiters or placement is None:
            return
        node, _, _, assigned_at, _ = placement
        info = self._registry.get_by_name(node)
        if info is not None and (ts in info.worker.executing or assigned_at >= info.worker.last_seen):
            self.record_outcome(ts, info.address, get_run_id(ts), AttemptOutcome.CANCELLED)

    def for_task(self, key: Key) -> Iterator[tuple[int, AttemptRecord]]:
        """Iterate over the run IDs and records of a task's finished attempts."""
        return ((run_id, record) for run_id, record in self._finished.items() if record.key == key)

    def newest(self, count: int) -> Iterator[tuple[int, AttemptRecord]]:
        """Iterate over the last `count` run IDs and records, newest first."""
        return itertools.islice(reversed(self._finished.items()), count)

    def keys(self) -> list[Key]:
        """Return the task key of every record, including repetitions."""
        return [record.key for record in self._finished.values()]
