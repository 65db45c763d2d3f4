"""What must be true after a run: the scheduler's tables, what the mesh has logged, and that nothing is left running."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

from computemesh.testing import ProcessGroup, WaitTimeoutError, wait_for

CLEANUP_TIMEOUT = 30.0
"""Seconds after the last result within which the scheduler has forgotten all."""
EXIT_TIMEOUT = 15.0
"""Seconds after the end of all agents within which nothing of theirs runs."""
INVALID_STATE_PATTERN = re.compile(
    r"AssertionError|InvalidTransition|InvalidTaskState|RecommendationsConflict|TransitionCounterMaxExceeded"
)
"""What Dask and the plugin write when a table of theirs is not as it must be."""
PLUGIN_TASK_INDEXES = (
    "shadows.of", "needs.of", "needs.waiting", "checkpoints.of", "moving.of", "moving.going", "moving.images.of",
    "losses.open", "keeping.wanted", "blame.held",
)  # fmt: skip
"""What the plugin notes of tasks, and forgets with them."""
MAX_REPORTED = 5


def find_leaked_state(dask_scheduler: Any = None) -> list[str]:
    """Return what a scheduler without work still has, and what of its tables is wrong; runs in the scheduler."""
    problems = [_describe_task(ts) for ts in dask_scheduler.tasks.values()]
    plugin = dask_scheduler.plugins["computemesh"]
    for index in PLUGIN_TASK_INDEXES:
        problems += [f"the plugin's {index} has {key}" for key in attrgetter(index)(plugin)]
    try:
        dask_scheduler.validate_state()
    except (AssertionError, ValueError) as error:
        problems.append(f"its tables are invalid: {error!r}")
    return problems


def migratable_tasks(dask_scheduler: Any = None) -> list[str]:
    """Return the tasks that run where they can move from; runs in the scheduler."""
    return [str(key) for key in dask_scheduler.plugins["computemesh"].lifecycle.migration.of]


def dump_scheduler(dask_scheduler: Any = None) -> str:
    """Return all tasks and workers that a scheduler knows, for whoever looks for a fault; runs in the scheduler."""
    tasks = [_describe_task(ts) for ts in dask_scheduler.tasks.values()]
    workers = [
        f"worker {ws.name} at {address}: {ws.status.name}, {len(ws.processing)} tasks, last seen {ws.last_seen:.1f}"
        for address, ws in dask_scheduler.workers.items()
    ]
    return "\n".join([*workers, *tasks])


def _describe_task(ts: Any) -> str:
    worker = f" on {ts.processing_on.name}" if ts.processing_on is not None else ""
    dependencies = f", waits for {[dependency.key for dependency in ts.waiting_on]}" if ts.waiting_on else ""
    holders = f", held by {[ws.name for ws in ts.who_has]}" if ts.who_has else ""
    return f"task {ts.key} is {ts.state}{worker}{dependencies}{holders}"


def check_scheduler_empty(client: Any) -> str:
    """Wait until the scheduler has forgotten all work; return in words what it has not."""
    problems: list[str] = []

    def is_empty() -> bool:
        problems[:] = client.run_on_scheduler(find_leaked_state)
        return not problems

    try:
        wait_for(is_empty, "an empty scheduler", CLEANUP_TIMEOUT)
    except WaitTimeoutError:
        more = f", and {len(problems) - MAX_REPORTED} more" if len(problems) > MAX_REPORTED else ""
        return f"{CLEANUP_TIMEOUT:g} s after the last result it still has: {'; '.join(problems[:MAX_REPORTED])}{more}"
    return ""


def find_state_errors(files: Iterable[Path]) -> Iterator[str]:
    """Yield each line of these logs that tells of an invalid state."""
    for file in files:
        for number, line in enumerate(file.read_text("utf-8", "replace").splitlines(), 1):
            if INVALID_STATE_PATTERN.search(line):
                yield f"{file}:{number}: {line.strip()}"


def find_leaked_processes(group: ProcessGroup, machines: Iterable[str]) -> list[str]:
    """Wait until nothing runs on these machines; return what still does."""
    names = list(machines)
    try:
        wait_for(lambda: not any(group.tree(machine) for machine in names), "the end of all processes", EXIT_TIMEOUT)
    except WaitTimeoutError:
        return [
            f"process {process.pid} of {machine} outlived its agent: {' '.join(process.cmdline()[:5])}"
            for machine in names
            for process in group.tree(machine)
        ]
    return []
