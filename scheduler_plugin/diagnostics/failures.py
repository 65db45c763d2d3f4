"""A log of failed attempts, with their cause, time lost and recovery.

The log reaches the mesh-wide journal, which must not contain exception messages or source code. Only the dashboard of
the cluster's user and of administrators shows them.

*Time lost* is the runtime that must be repeated: the attempt's runtime minus the part that a checkpoint preserved. For
a lost worker, the runtime is estimated from its last heartbeat. A task with a running duplicate loses no time. Tasks
that were only queued on the worker are not logged.
A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any

from dask.typing import Key
from dask.utils import key_split
from distributed import metrics
from distributed.scheduler import Scheduler, TaskState, WorkerState

from computemesh.models.node import HarvestState, Health, Node
from computemesh.protocol.scheduler import PREEMPTION_REASON
from computemesh.scheduler_plugin.compat.adapter import WorkerMessage
from computemesh.scheduler_plugin.compat.task_state import get_priority, get_run_id, get_worker
from computemesh.scheduler_plugin.diagnostics.attempt_history import (
    MAX_REASON_LENGTH,
    AttemptHistory,
    AttemptOutcome,
    get_compute_span,
    parse_error_type,
)
from computemesh.scheduler_plugin.diagnostics.tracebacks import find_origin
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.utils.formatting import format_count

if TYPE_CHECKING:
    from computemesh.scheduler_plugin.diagnostics.job_progress import JobTracker

MAX_FAILURES = 10_000
MAX_TASKS_PER_EVENT = 20
TASK_FAILED = "the task failed"
"""The value of `FailedAttempt.recovery` if the task is not retried."""
DUPLICATE_CONTINUED = "continued as a duplicate"


@dataclass(frozen=True, slots=True)
class TaskError:
    """An exception and the line that raised it. See `Frame`."""

    message: str
    location: str
    source: str


@dataclass(slots=True)
class FailedAttempt:
    """An entry of the failure log. The field names are also JSON keys."""

    key: str
    prefix: str
    node: str
    time: float
    """Unix time of the failure."""
    cause: str
    seconds: float
    """Time lost."""
    recovery_node: str = ""
    """The node on which the task continued. Empty until it does."""
    recovery_delay: float = 0.0
    """Seconds between the failure and the recovery."""
    recovery: str = ""
    """Description of the recovery. Empty while it is pending."""
    runtime: float = 0.0
    """Seconds that the attempt had run."""
    run: int = -1
    """Dask's run ID."""
    job: str = ""
    error: TaskError | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the JSON data that may be written to the journal."""
        return {item.name: getattr(self, item.name) for item in fields(self) if item.name not in ("job", "error")}


def describe_worker_loss(node: Node | None, expected: bool) -> str:
    """Return the reason that a worker was removed. `expected` is True for a graceful shutdown."""
    if node is not None and node.harvest_reason == PREEMPTION_REASON:
        return "its slot went to another user"
    if node is not None and node.harvest is not HarvestState.AVAILABLE:  # `harvest` is the sharing state
        return "its node was reclaimed by the owner"
    if node is not None and node.health is not Health.ALIVE:
        return "its node became unresponsive"
    if expected and node is not None and node.slots is not None:
        return "its worker was stopped"
    return "its node left the mesh" if expected else "its worker died"


def estimate_runtimes(
    processing: Iterable[tuple[TaskState, float]],
    executing: Mapping[TaskState, float],
    heartbeat_age: float,
    threads: int,
    now: float,
) -> dict[TaskState, float]:
    """Estimate the runtime, in seconds, of each task that a worker has started.

    Parameters
    ----------
    processing
        The worker's tasks with their assignment times, highest priority first.
    executing
        The runtimes in the last heartbeat.
    heartbeat_age
        Seconds since that heartbeat.
    threads
        The number of worker threads.
    now
        The current time, on the same clock as the assignment times.
    """
    runtimes = {ts: seconds + heartbeat_age for ts, seconds in executing.items()}
    for ts, assigned_at in processing:
        # Assume that each free thread has started a task since the heartbeat.
        if ts not in runtimes and len(runtimes) < threads:
            runtimes[ts] = min(now - assigned_at, heartbeat_age)
    return runtimes


class FailureLog:
    """Records failed attempts, and reports them as events."""

    def __init__(
        self,
        scheduler: Scheduler,
        get_assignment_time: Callable[[Key], float | None],
        # Takes an event's kind, text, node name and data.
        report: Callable[[str, str, str, dict[str, Any]], None],
        attempts: AttemptHistory,
        jobs: JobTracker,
    ) -> None:
        self._scheduler, self._get_assignment_time = scheduler, get_assignment_time
        self._report, self._attempts, self._jobs = report, attempts, jobs
        self._failures: deque[FailedAttempt] = deque(maxlen=MAX_FAILURES)
        self.unrecovered: dict[Key, FailedAttempt] = {}
        """Failures whose task has not continued yet."""
        self._unreported_errors: list[FailedAttempt] = []
        self._unreported_recoveries: list[FailedAttempt] = []
        self.attempt_erred: Hook[int] = Hook()
        """Called with the run ID of each attempt that raised an exception."""
        self.task_retried: Hook[Key] = Hook()
        """Called for each task that is retried after an exception."""

    def newest(self, count: int) -> list[dict[str, Any]]:
        """Return the last `count` failures as JSON data, oldest first."""
        return [failure.to_dict() for failure in list(self._failures)[-count:]] if count > 0 else []

    def __reversed__(self) -> Iterator[FailedAttempt]:
        return reversed(self._failures)

    def describe(self, key: Key) -> str:
        """Summarize the failed attempts of a task. Return an empty string if it has none."""
        return ", then ".join(
            f"{failure.seconds:.1f} s lost on {failure.node} ({failure.cause})" for failure in self.for_task(key)
        )

    def for_task(self, key: Key) -> list[FailedAttempt]:
        """Return the failures of a task, oldest first. A final exception that was not retried is excluded."""
        return [failure for failure in self._failures if failure.key == str(key) and failure.recovery != TASK_FAILED]

    def keys(self) -> list[str]:
        """Return the task key of every entry, including repetitions."""
        return [failure.key for failure in self._failures]

    def get_runtimes(self, worker: WorkerState) -> dict[TaskState, float]:
        """Estimate the runtimes of the tasks on a departing worker."""
        now = metrics.time()
        assignments = [
            (ts, assigned_at)
            for ts in worker.processing
            if (assigned_at := self._get_assignment_time(ts.key)) is not None
        ]
        # Tasks submitted in quick succession can have equal priority. They start in order of assignment.
        assignments.sort(key=lambda pair: (get_priority(pair[0]), pair[1]))
        executing = {ts: seconds for ts, seconds in worker.executing.items() if ts in worker.processing}
        return estimate_runtimes(assignments, executing, max(0.0, now - worker.last_seen), worker.nthreads, now)

    def record_worker_loss(
        self, node: str, cause: str, worker: WorkerState, duplicated: Iterable[tuple[TaskState, int]]
    ) -> None:
        """Record the attempts of a departing worker. `duplicated` lists, with run IDs, those running elsewhere."""
        now, runtimes = metrics.time(), self.get_runtimes(worker)
        for ts, run_id in duplicated:
            start_time, _ = self._attempts.get_timing(ts, run_id, worker)
            self._record_duplicate_takeover(ts, self._create_failure(ts, node, now, cause, now - start_time, run_id))
        if not runtimes:
            return
        failures = [self._create_failure(ts, node, now, cause, runtime) for ts, runtime in runtimes.items()]
        for ts in runtimes:
            self._attempts.record_outcome(ts, worker.address, get_run_id(ts), AttemptOutcome.LOST)
        self.unrecovered.update(zip((ts.key for ts in runtimes), failures, strict=True))
        self._failures.extend(failures)
        seconds = sum(failure.seconds for failure in failures)
        text = f"{format_count(len(failures), 'task')} on {node} had to restart, {seconds:.1f} s of work lost: {cause}"
        self._report("tasks-lost", text, node, _build_event_data(failures))

    def _record_duplicate_takeover(self, ts: TaskState, failure: FailedAttempt) -> None:
        failure.recovery_node, failure.recovery, failure.seconds = str(get_worker(ts).name), DUPLICATE_CONTINUED, 0.0
        self._failures.append(failure)
        self._unreported_recoveries.append(failure)

    def record_error(self, message: WorkerMessage) -> None:
        """Record a ``task-erred`` message. Dask does not notify plugins of an error that it retries."""
        key, worker, run_id = message["key"], message["worker"], message["run_id"]
        ts, ws = self._scheduler.tasks.get(key), self._scheduler.workers.get(worker)
        if ws is None or ts is None or ts.state != "processing" or ts.run_id != run_id:
            return
        (start_time, runtime), text = get_compute_span(message), str(message.get("exception_text", ""))
        outcome = AttemptOutcome.LOST if ts.retries else AttemptOutcome.ERRED
        self._attempts.record_outcome(ts, worker, run_id, outcome, text, (start_time, runtime))
        self.attempt_erred(run_id)
        failure = self._create_failure(ts, str(ws.name), metrics.time(), f"it raised {parse_error_type(text)}", runtime)
        frames = self._jobs.parse_traceback(self._jobs.get_stage_id(ts), str(message.get("traceback_text", "")))
        origin = find_origin(frames)
        failure.error = TaskError(text[:MAX_REASON_LENGTH], origin.location, origin.source)
        self._failures.append(failure)
        if not ts.retries:
            failure.recovery = TASK_FAILED
            return
        self._unreported_errors.append(failure)
        self.unrecovered[key] = failure
        self.task_retried(key)

    def flush_events(self) -> None:
        """Report new retries and recoveries, with one event per node. Called every second."""
        errors, self._unreported_errors = self._unreported_errors, []
        for node, failures in _group_by_node(errors).items():
            seconds = sum(failure.seconds for failure in failures)
            tasks = format_count(len(failures), "task")
            text = f"{tasks} failed on {node} and had to restart, {seconds:.1f} s of work lost"
            self._report("tasks-lost", f"{text}: {failures[0].cause}", node, _build_event_data(failures))
        recoveries, self._unreported_recoveries = self._unreported_recoveries, []
        for node, failures in _group_by_node(recoveries).items():
            targets = ", ".join(sorted({failure.recovery_node for failure in failures}))
            delay = max(failure.recovery_delay for failure in failures)
            text = f"{format_count(len(failures), 'task')} from {node} continued on {targets} within {delay:.1f} s"
            self._report("tasks-rescheduled", text, node, _build_event_data(failures))

    def update_cause(self, node: str, cause: str, keys: Iterable[Key]) -> None:
        """Correct the cause of the most recent failure of each task on `node`."""
        remaining = set(map(str, keys))
        for failure in reversed(self._failures):
            if failure.node == node and failure.key in remaining:
                failure.cause = cause
                remaining.discard(failure.key)
            if not remaining:
                return

    def on_transition(self, key: Key, finish: str) -> None:
        """Record the recovery or the end of a task in `unrecovered`."""
        if finish == "processing":
            failure, ts = self.unrecovered.pop(key), self._scheduler.tasks[key]
            failure.recovery, failure.recovery_node = "restarted", str(get_worker(ts).name)
            failure.recovery_delay = round(metrics.time() - failure.time, 3)
            self._unreported_recoveries.append(failure)
        elif finish == "memory":
            _record_reattached_result(self.unrecovered.pop(key), self._scheduler.tasks[key])
        elif finish in ("forgotten", "erred"):
            self.unrecovered.pop(key).recovery = (
                "no longer needed" if finish == "forgotten" else "the task was abandoned"
            )

    def record_reattachment(self, key: Key, node: str) -> None:
        """Reopen a failure because its node has reconnected and still runs the task."""
        for failure in reversed(self.for_task(key)):
            if failure.node == node:
                self.unrecovered[key] = failure
                return

    def record_resume(self, key: Key, time_lost: float, source: str) -> float:
        """Record that a task resumed from `source`, such as "a checkpoint". Return the time lost, in seconds."""
        failure = next((failure for failure in reversed(self._failures) if failure.key == str(key)), None)
        if failure is None:
            return time_lost
        if failure.recovery == DUPLICATE_CONTINUED:  # A new replica resumed, while the task itself kept running.
            return 0.0
        failure.recovery, failure.seconds = f"resumed from {source}", round(min(time_lost, failure.runtime), 3)
        return failure.seconds

    def _create_failure(
        self, ts: TaskState, node: str, now: float, cause: str, runtime: float, run_id: int | None = None
    ) -> FailedAttempt:
        runtime, job = round(max(0.0, runtime), 3), self._jobs.get_stage_id(ts).partition(" ")[0]
        run_id = get_run_id(ts) if run_id is None else run_id
        return FailedAttempt(
            str(ts.key), key_split(ts.key), node, now, cause, seconds=runtime, runtime=runtime, run=run_id, job=job
        )


def _record_reattached_result(failure: FailedAttempt, ts: TaskState) -> None:
    """Clear the time lost if the reconnected node produced the result."""
    if failure.node in {str(ws.name) for ws in ts.who_has or ()}:
        failure.recovery, failure.recovery_node = "finished after reconnecting", failure.node
        failure.seconds = 0.0


def _group_by_node(failures: Iterable[FailedAttempt]) -> dict[str, list[FailedAttempt]]:
    groups: dict[str, list[FailedAttempt]] = {}
    for failure in failures:
        groups.setdefault(failure.node, []).append(failure)
    return groups


def _build_event_data(failures: list[FailedAttempt]) -> dict[str, Any]:
    return {
        "tasks": [failure.key for failure in failures[:MAX_TASKS_PER_EVENT]],
        "attempts": [failure.to_dict() for failure in failures[:MAX_TASKS_PER_EVENT]],
        "seconds": round(sum(failure.seconds for failure in failures), 3),
    }
