"""What must be true after a run: the scheduler's tables, what the mesh has logged, and that nothing is left running."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

from computemesh.testing import ProcessGroup, WaitTimeoutError, wait_for

SETTLED = 30.0
"""Seconds after the last result within which the scheduler has forgotten all."""
ENDED = 15.0
"""Seconds after the end of all agents within which nothing of theirs runs."""
INVALID = re.compile(
    r"AssertionError|InvalidTransition|InvalidTaskState|RecommendationsConflict|TransitionCounterMaxExceeded"
)
"""What Dask and the plugin write when a table of theirs is not as it must be."""
BOOKS = (
    "shadows.of", "needs.of", "needs.waiting", "checkpoints.of", "moving.of", "moving.going", "moving.images.of",
    "losses.open", "keeping.wanted", "blame.held",
)  # fmt: skip
"""What the plugin notes of tasks, and forgets with them."""
SHOWN = 5


def left_in_scheduler(dask_scheduler: Any = None) -> list[str]:
    """Return what a scheduler without work still has, and what of its tables is wrong; runs in the scheduler."""
    found = [_task(ts) for ts in dask_scheduler.tasks.values()]
    plugin = dask_scheduler.plugins["computemesh"]
    for book in BOOKS:
        found += [f"the plugin's {book} has {key}" for key in attrgetter(book)(plugin)]
    try:
        dask_scheduler.validate_state()
    except (AssertionError, ValueError) as error:
        found.append(f"its tables are invalid: {error!r}")
    return found


def travellers(dask_scheduler: Any = None) -> list[str]:
    """Return the tasks that run where they can move from; runs in the scheduler."""
    return [str(key) for key in dask_scheduler.plugins["computemesh"].moving.of]


def story(dask_scheduler: Any = None) -> str:
    """Return all tasks and workers that a scheduler knows, for whoever looks for a fault; runs in the scheduler."""
    tasks = [_task(ts) for ts in dask_scheduler.tasks.values()]
    workers = [
        f"worker {ws.name} at {address}: {ws.status.name}, {len(ws.processing)} tasks, last seen {ws.last_seen:.1f}"
        for address, ws in dask_scheduler.workers.items()
    ]
    return "\n".join([*workers, *tasks])


def _task(ts: Any) -> str:
    where = f" on {ts.processing_on.name}" if ts.processing_on is not None else ""
    waits = f", waits for {[each.key for each in ts.waiting_on]}" if ts.waiting_on else ""
    held = f", held by {[ws.name for ws in ts.who_has]}" if ts.who_has else ""
    return f"task {ts.key} is {ts.state}{where}{waits}{held}"


def left_at_the_end(client: Any) -> str:
    """Wait until the scheduler has forgotten all work; return in words what it has not."""
    left: list[str] = []

    def clean() -> bool:
        left[:] = client.run_on_scheduler(left_in_scheduler)
        return not left

    try:
        wait_for(clean, "an empty scheduler", SETTLED)
    except WaitTimeoutError:
        more = f", and {len(left) - SHOWN} more" if len(left) > SHOWN else ""
        return f"{SETTLED:g} s after the last result it still has: {'; '.join(left[:SHOWN])}{more}"
    return ""


def invalid_lines(files: Iterable[Path]) -> Iterator[str]:
    """Yield each line of these logs that tells of an invalid state."""
    for file in files:
        for number, line in enumerate(file.read_text("utf-8", "replace").splitlines(), 1):
            if INVALID.search(line):
                yield f"{file}:{number}: {line.strip()}"


def leaked(group: ProcessGroup, machines: Iterable[str]) -> list[str]:
    """Wait until nothing runs on these machines; return what still does."""
    chosen = list(machines)
    try:
        wait_for(lambda: not any(group.tree(machine) for machine in chosen), "the end of all processes", ENDED)
    except WaitTimeoutError:
        return [
            f"process {process.pid} of {machine} outlived its agent: {' '.join(process.cmdline()[:5])}"
            for machine in chosen
            for process in group.tree(machine)
        ]
    return []
