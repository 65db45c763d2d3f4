"""The executions of tasks, for `mesh task`: which node ran each, from when, for how long, and what became of it.

A plain task that ends well within `speeds.SHORTEST` is not noted here: that would cost it more than it is worth. Where
it was placed is known all the same (`placements`). What machines took along is in `losses`.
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

LONGEST_WHY = 300
"""Characters that are kept of an error's text."""


class AttemptOutcome(StrEnum):
    """How an execution ended, or that it goes on."""

    SUCCEEDED = "succeeded"
    """Its result is the task's."""
    MATCHED = "matched"
    """It came to the same result as the one that counts, as a quorum asks."""
    MISMATCH = "mismatch"
    """It came to another result than the others of its quorum."""
    SUPERSEDED = "superseded"
    """Another execution of the task was first."""
    ERRED = "erred"
    """It raised, or its process died."""
    MIGRATED = "migrated"
    """Its process went on, on another machine."""
    CANCELLED = "cancelled"
    """Nobody wanted the result any more."""
    LOST = "lost"
    """It came to nothing and the task had to begin again: with its machine, or by an error that `retries=` forgives."""
    RUNNING = "running"
    ASSIGNED = "assigned"
    """Its node has it, and had not begun it at its last word."""


@dataclass(slots=True)
class AttemptRecord:
    """One that has ended. Times in seconds, `began` since the epoch."""

    key: Key
    stage: str
    """As `jobs` names it."""
    node: str
    began: float
    seconds: float
    end: AttemptOutcome
    why: str = ""
    """Where it raised, the error's own text: for its user and administrators alone."""
    user: str = ""
    """For whom it ran; empty: nobody is known."""


Value = TypeVar("Value")


def computed(details: Mapping[str, Any]) -> tuple[float, float]:
    """Return when a task began to compute and for how long it did, from a worker's word on its end; 0, 0: not told."""
    spans = [span for span in details.get("startstops") or () if span["action"] == "compute"]
    return (spans[-1]["start"], spans[-1]["stop"] - spans[-1]["start"]) if spans else (0.0, 0.0)


def kind_of(error: str) -> str:
    """Return the type of an error from how Python writes it: all else may tell what is its owner's alone."""
    found = re.match(r"[\w.]+(?=\()", error)
    return found[0] if found else "an error"


def running_for(ts: TaskState, ws: WorkerState, now: float) -> float | None:
    """Return for how long `ts` has run on worker `ws`; None where it had not begun it at its last word."""
    seconds = ws.executing.get(ts)
    return None if seconds is None else seconds + max(0.0, now - ws.last_seen)


class AttemptHistory:
    """The newest on one scheduler, as many as placements are remembered. `user_of` says for whom a task runs,
    `stage_of` of which stage it is.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        placements: PlacementHistory,
        user_of: Callable[[TaskState], str],
        stage_of: Callable[[TaskState], str],
    ) -> None:
        self._scheduler, self._roster, self._placements = scheduler, roster, placements
        self._user_of, self._stage_of = user_of, stage_of
        # All by Dask's number of the execution, oldest first.
        self._ended: OrderedDict[int, AttemptRecord] = OrderedDict()
        self._shadows: OrderedDict[int, float] = OrderedDict()
        """Since when further executions of a task run."""
        self.used: OrderedDict[int, AttemptUsage] = OrderedDict()
        self.checkpoint_times: OrderedDict[int, float] = OrderedDict()
        """When the checkpoint was saved that it went on from; seconds since the epoch."""

    def store(self, table: OrderedDict[int, Value], run: int, value: Value) -> None:
        """Add to one of the tables; the oldest entry makes room."""
        table[run] = value
        if len(table) > 2 * self._placements.half:
            table.popitem(last=False)

    def record_usage(self, message: object) -> None:
        """A worker tells what executions have used."""
        for used in decode_usage(message):
            self.store(self.used, used.run_id, used)

    def record_success(self, key: Key, details: Mapping[str, Any]) -> None:
        """`key` has its result; `details` are those of Dask's message."""
        place = self._roster.workers.get(details.get("worker", ""))
        if place is not None:
            ts = self._scheduler.tasks[key]
            run = get_run_id(ts)
            began, seconds = computed(details)
            came = self._shadows.get(run, began)
            if came > began:
                # Its process began on another machine: that was another execution.
                began, seconds = came, max(0.0, seconds - (came - began))
            about = AttemptRecord(
                key, self._stage_of(ts), place.name, began, seconds, AttemptOutcome.SUCCEEDED, user=self._user_of(ts)
            )
            self.store(self._ended, run, about)

    def record_start(self, run: int) -> None:
        """A further execution has been sent to a worker."""
        self.store(self._shadows, run, metrics.time())

    def since(self, ts: TaskState, run: int, ws: WorkerState) -> tuple[float, float | None]:
        """Return when an execution that goes on began, and for how long it runs; None: not begun at its last word."""
        now = metrics.time()
        seconds = running_for(ts, ws, now)
        if seconds is not None:
            return now - seconds, seconds
        given = self._shadows.get(run) or self._placements.get_time(ts.key) or now
        return given, None

    def ended(
        self,
        ts: TaskState,
        address: str,
        run: int,
        end: AttemptOutcome,
        why: str = "",
        spent: tuple[float, float] = (0, 0),
    ) -> None:
        """An execution has ended otherwise than as the task's result; the first word on it counts, unless that was that
        its machine is gone.

        `spent` is when it began to compute and for how long it did, where its worker has told.
        """
        place, known = self._roster.workers.get(address), self._ended.get(run)
        if place is None or (known is not None and known.end is not AttemptOutcome.LOST):
            return
        began, seconds = spent
        if not began:
            began, ran = self.since(ts, run, place.worker)
            seconds = metrics.time() - began if ran is None else ran
        about = AttemptRecord(
            ts.key, self._stage_of(ts), place.name, began, seconds, end, why[:LONGEST_WHY], self._user_of(ts)
        )
        self.store(self._ended, run, about)

    def record_cancellation(self, key: Key) -> None:
        """`key` left its worker without a result: note it if nobody wanted that any more and it had begun."""
        ts, placed = self._scheduler.tasks.get(key), self._placements.get(key)
        place = self._roster.get_by_name(placed[0]) if placed is not None else None
        if ts is None or ts.who_wants or ts.waiters or placed is None or place is None:
            return
        ws = place.worker
        if ts in ws.executing or placed[3] >= ws.last_seen:
            self.ended(ts, place.address, get_run_id(ts), AttemptOutcome.CANCELLED)

    def of(self, key: Key) -> Iterator[tuple[int, AttemptRecord]]:
        """Yield what has ended of `key`, with Dask's numbers."""
        return ((run, each) for run, each in self._ended.items() if each.key == key)

    def newest(self, count: int) -> Iterator[tuple[int, AttemptRecord]]:
        """Yield the `count` that ended last, the newest first, with Dask's numbers."""
        return itertools.islice(reversed(self._ended.items()), count)

    def keys(self) -> list[Key]:
        """Return the keys of which something has ended, some more than once."""
        return [each.key for each in self._ended.values()]
