"""Changes to task state for which Dask has no transition, and accessors for optional `TaskState` fields.

A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, cast

from dask._task_spec import Task
from distributed.protocol import pickle
from distributed.protocol.serialize import ToPickle
from distributed.scheduler import Scheduler, SchedulerState, TaskState, WorkerState


def get_worker(ts: TaskState) -> WorkerState:
    """Return the worker of a task in the ``processing`` state."""
    return cast(WorkerState, ts.processing_on)


def get_run_id(ts: TaskState) -> int:
    """Return the run ID of a task that has been sent to a worker."""
    return cast(int, ts.run_id)


def get_priority(ts: TaskState) -> tuple[float, ...]:
    """Return the priority of a task. Lower values run first."""
    return ts.priority or ()


def annotate(ts: TaskState, annotations: Mapping[str, object]) -> None:
    """Add annotations. The dictionary is copied, because unsent messages may refer to it."""
    ts.annotations = {**(ts.annotations or {}), **annotations}


def has_annotation(ts: TaskState, name: str) -> bool:
    """Return whether the task has an annotation."""
    return ts.annotations is not None and name in ts.annotations


def remove_annotation(ts: TaskState, name: str) -> None:
    """Remove an annotation if it exists."""
    if ts.annotations and name in ts.annotations:
        ts.annotations = {key: value for key, value in ts.annotations.items() if key != name}


def set_default_retries(ts: TaskState, retries: int) -> None:
    """Set the number of retries, unless the task was submitted with its own."""
    ts.retries = ts.retries or retries


def add_retry(ts: TaskState) -> None:
    """Make Dask run a task again after its next error, without using up one of the user's retries."""
    ts.retries += 1


def set_expected_duration(ts: TaskState, seconds: float) -> None:
    """Replace Dask's duration estimate for all tasks with the prefix of `ts`."""
    ts.prefix.duration_average = seconds


def set_suspicious(ts: TaskState, count: int) -> None:
    """Set the number of worker deaths that count toward the task's ``allowed-failures``."""
    ts.suspicious = count


def decrement_prefix_suspicious(ts: TaskState) -> None:
    """Remove one worker death from the statistics of the task's prefix."""
    ts.prefix.suspicious -= 1


def release_slot(scheduler: Scheduler, ts: TaskState, ws: WorkerState) -> None:
    """Stop counting a task against the threads of `ws`, as if the task had seceded."""
    if ts.processing_on is ws and ts not in ws.long_running:
        ws.add_to_long_running(ts)
        scheduler.check_idle_saturated(ws)


def set_threads(scheduler: SchedulerState, ws: WorkerState, threads: int) -> None:
    """Change the number of threads that the scheduler assumes for a worker. The worker is not notified."""
    added, ws.nthreads = threads - ws.nthreads, threads
    scheduler.total_nthreads += added
    scheduler.host_info[ws.host]["nthreads"] += added


def restrict(ts: TaskState, workers: set[str], hosts: set[str]) -> None:
    """Replace the worker addresses and the hosts to which a task is restricted."""
    ts.worker_restrictions, ts.host_restrictions = workers or None, hosts or None


def build_compute_message(scheduler: Scheduler, ts: TaskState) -> dict[str, Any]:
    """Return a ``compute-task`` message with a new run ID, for a duplicate attempt. The task keeps its run ID."""
    run_id = ts.run_id
    message = scheduler._task_to_msg(ts)
    ts.run_id = run_id
    return message


def build_placeholder_fields(ts: TaskState) -> dict[str, object]:
    """Return the fields of a ``compute-task`` message for an attempt that needs neither code nor inputs."""
    return {"who_has": {}, "nbytes": {}, "run_spec": ToPickle(Task(ts.key, dict))}  # `dict` is a harmless callable


def reassign(scheduler: Scheduler, ts: TaskState, ws: WorkerState, run_id: int) -> None:
    """Make Dask track the attempt `run_id` on `ws` instead of the current attempt. Neither worker is notified."""
    previous = get_worker(ts)
    previous.remove_from_processing(ts)
    scheduler.release_resources(ts, previous)
    ts.processing_on, ts.run_id = ws, run_id
    ws.add_to_processing(ts)
    scheduler.acquire_resources(ts, ws)


def reschedule(scheduler: Scheduler, ts: TaskState, ws: WorkerState) -> None:
    """Place a task again without waiting for `ws` to release it."""
    scheduler._reschedule(ts.key, ws.address, stimulus_id=f"mesh-reschedule-{time.time()}")


def fail(scheduler: Scheduler, ts: TaskState, error: Exception) -> None:
    """Fail a task in the ``waiting``, ``queued``, ``no-worker`` or ``processing`` state, and its dependents."""
    exception, text = pickle.dumps(error), "\n".join([str(error), *getattr(error, "__notes__", ())])
    stimulus_id = f"mesh-fail-{time.time()}"
    if ts.state == "waiting":
        # This transition passes through "released", which accepts no arguments.
        ts.exception, ts.exception_text, ts.exception_blame = exception, text, ts
        scheduler.transitions({ts.key: "erred"}, stimulus_id)
        return
    details = {"cause": ts.key, "exception": exception, "exception_text": text}
    if ts.processing_on is not None:
        details["worker"] = ts.processing_on.address
    scheduler.transitions(scheduler.transition(ts.key, "erred", stimulus_id, **details), stimulus_id)
