"""Checks after a chaos run: no leaked scheduler state, no errors in the logs, and no leaked processes.

Functions with a `dask_scheduler` parameter are called through `Client.run_on_scheduler`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from operator import attrgetter
from pathlib import Path

from distributed import Client, Scheduler
from distributed.scheduler import TaskState

from computemesh.testing import ProcessGroup, WaitTimeoutError, wait_for

CLEANUP_TIMEOUT = 30.0
"""Seconds after the last result within which the scheduler must forget all tasks."""
EXIT_TIMEOUT = 15.0
"""Seconds after shutdown within which all processes must exit."""
INVALID_STATE_PATTERN = re.compile(
    r"AssertionError|InvalidTransition|InvalidTaskState|RecommendationsConflict|TransitionCounterMaxExceeded"
)
"""Exceptions that Dask and the plugin log when their state is inconsistent."""
TRACEBACK_PATTERN = re.compile(r"Traceback \(most recent call last\):\n(?:[ \t].*\n)*(.*)")
PLUGIN_TASK_INDEXES = (
    "placement.constraints.by_key",
    "placement.constraints.waiting",
    "recovery.attribution.blocked",
    "recovery.checkpoints.by_key",
    "recovery.duplicates.by_key",
    "recovery.failures.unrecovered",
    "recovery.replicator.replica_targets",
    "lifecycle.migration.in_progress",
    "lifecycle.migration.migratable",
    "lifecycle.migration.snapshots.by_key",
)
"""Attributes of the scheduler plugin that must be empty when there are no tasks."""
MAX_LISTED = 5  # Number of leaks that one message lists.


def find_leaked_state(dask_scheduler: Scheduler) -> list[str]:
    """Describe the leftover or inconsistent state of an idle scheduler."""
    problems = [_describe_task(ts) for ts in dask_scheduler.tasks.values()]
    plugin = dask_scheduler.plugins["computemesh"]
    for index in PLUGIN_TASK_INDEXES:
        problems += [f"the plugin's {index} has {key}" for key in attrgetter(index)(plugin)]
    try:
        dask_scheduler.validate_state()
    except (AssertionError, ValueError) as error:
        problems.append(f"state validation failed: {error!r}")
    return problems


def migratable_tasks(dask_scheduler: Scheduler) -> list[str]:
    """Return the keys of the tasks that run in migratable processes."""
    migratable = attrgetter("lifecycle.migration.migratable")(dask_scheduler.plugins["computemesh"])
    return [str(key) for key in migratable]


def dump_scheduler(dask_scheduler: Scheduler) -> str:
    """Describe all workers and tasks, for debugging."""
    tasks = [_describe_task(ts) for ts in dask_scheduler.tasks.values()]
    workers = [
        f"worker {ws.name} at {address}: {ws.status.name}, {len(ws.processing)} tasks, last seen {ws.last_seen:.1f}"
        for address, ws in dask_scheduler.workers.items()
    ]
    return "\n".join([*workers, *tasks])


def _describe_task(ts: TaskState) -> str:
    worker = f" on {ts.processing_on.name}" if ts.processing_on is not None else ""
    dependencies = f", waits for {[dependency.key for dependency in ts.waiting_on]}" if ts.waiting_on else ""
    holders = f", held by {[ws.name for ws in ts.who_has]}" if ts.who_has else ""
    return f"task {ts.key} is {ts.state}{worker}{dependencies}{holders}"


def check_scheduler_empty(client: Client) -> str:
    """Wait for the scheduler to forget all tasks. Return a description of leaked state, or an empty string."""
    problems: list[str] = []

    def is_empty() -> bool:
        problems[:] = client.run_on_scheduler(find_leaked_state)
        return not problems

    try:
        wait_for(is_empty, "an empty scheduler", CLEANUP_TIMEOUT)
    except WaitTimeoutError:
        more = f", and {len(problems) - MAX_LISTED} more" if len(problems) > MAX_LISTED else ""
        return f"leaked state {CLEANUP_TIMEOUT:g} s after the last result: {'; '.join(problems[:MAX_LISTED])}{more}"
    return ""


def find_state_errors(files: Iterable[Path]) -> Iterator[str]:
    """Yield the log lines that report inconsistent state."""
    for file in files:
        for number, line in enumerate(file.read_text("utf-8", "replace").splitlines(), 1):
            if INVALID_STATE_PATTERN.search(line):
                yield f"{file}:{number}: {line.strip()}"


def find_tracebacks(files: Iterable[Path]) -> Iterator[str]:
    """Yield the location and the exception of each distinct traceback in the logs."""
    seen = set()
    for file in files:
        text = file.read_text("utf-8", "replace")
        for match in TRACEBACK_PATTERN.finditer(text):
            if match[0] not in seen:
                seen.add(match[0])
                line = text.count("\n", 0, match.start()) + 1
                yield f"{file}:{line}: traceback of {match[1][:300]}"


def find_leaked_processes(group: ProcessGroup, machines: Iterable[str]) -> list[str]:
    """Wait for all processes on `machines` to exit, and describe those that remain."""
    names = list(machines)
    try:
        wait_for(lambda: not any(group.tree(machine) for machine in names), "all processes to exit", EXIT_TIMEOUT)
    except WaitTimeoutError:
        return [
            f"process {process.pid} of {machine} outlived the mesh: {' '.join(process.cmdline()[:5])}"
            for machine in names
            for process in group.tree(machine)
        ]
    return []
