"""Answers whoever opens a stage or a task on a screen: its tasks, or why it runs there, what it printed and raised."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

from dask.utils import key_split

from computemesh.output import topic_of
from computemesh.printed import CHARACTERS

from .answers import Answers
from .executions import End, Executions
from .jobs import Jobs
from .losses import Losses
from .people import People
from .placements import Placements
from .printed import Printed, plain
from .roster import Roster
from .shadows import Shadows
from .task_records import TaskRecords

MAX_PAGE_ROWS = 100
"""Tasks of a stage that are named, and nodes of a placement."""
LOOKED_AT = 5_000
"""Newest placements that are looked through for tasks of a stage."""
STATES = {"memory": "done", "released": "done", "erred": "failed", "processing": "given"}
"""What screens call a task's state; all others wait."""
ENDS = {End.WON: "done", End.ERRED: "failed"}
Row = tuple[Any, str, str, float | None]
"""A task of a stage: key, state, node, seconds."""


class TaskPages:
    """The pages of one scheduler's stages and tasks. `running` returns how a task runs now, if it does."""

    def __init__(
        self,
        scheduler: Any,
        roster: Roster,
        people: People,
        placements: Placements,
        answers: Answers,
        records: TaskRecords,
        jobs: Jobs,
        executions: Executions,
        running: Callable[[Any], dict[str, Any] | None],
        shadows: Shadows,
        losses: Losses,
    ) -> None:
        self._scheduler, self._roster, self._people = scheduler, roster, people
        self._placements, self._answers, self._records = placements, answers, records
        self._jobs, self._executions, self._running_now = jobs, executions, running
        self.printed = Printed(scheduler, people, shadows)
        losses.erred = self.printed.save

    def stage(self, name: str) -> dict[str, Any]:
        """Return tasks of a job's stage: those that run, those that failed, then the newest that were placed.

        The tasks themselves are never gone through: there may be a million.

        Raises:
            ComputeMeshError: nothing is known of it any more.
        """
        stage = self._jobs.stage(name)
        rows: dict[Any, dict[str, Any]] = {}
        found = itertools.chain(self._running(name), self._failed(name), self._ended(name), self._placed(name))
        for key, state, node, seconds in found:
            if len(rows) >= MAX_PAGE_ROWS:
                break
            rows.setdefault(key, {"key": str(key), "state": state, "node": node, "seconds": seconds})
        return {"name": stage.group.prefix.name, "tasks": list(rows.values()), "more": max(0, stage.sent - len(rows))}

    def _running(self, stage: str) -> Iterator[Row]:
        for place in self._roster.places.values():
            for ts, seconds in place.worker.executing.items():
                if ts in place.worker.processing and self._jobs.stage_of(ts) == stage:
                    yield ts.key, "running", place.name, round(seconds, 1)

    def _failed(self, stage: str) -> Iterator[Row]:
        for erred in self._scheduler.erred_tasks:
            ts = self._scheduler.tasks.get(erred.key)
            if ts is not None and ts.state == "erred" and self._jobs.stage_of(ts) == stage:
                placed = self._placements.get(erred.key)
                yield erred.key, "failed", placed[0] if placed is not None else "", None

    def _ended(self, stage: str) -> Iterator[Row]:
        """Yield what is forgotten: a cell lets go of its runs as soon as they have ended."""
        for _, each in self._executions.newest(LOOKED_AT):
            if each.stage == stage and each.end in ENDS and each.key not in self._scheduler.tasks:
                yield each.key, ENDS[each.end], each.node, round(each.seconds, 3)

    def _placed(self, stage: str) -> Iterator[Row]:
        for key, placed in self._placements.newest(LOOKED_AT):
            ts = self._scheduler.tasks.get(key)
            if ts is not None and self._jobs.stage_of(ts) == stage:
                yield key, STATES.get(ts.state, "waiting"), placed[0], None

    async def task(self, key: Any, user: str) -> dict[str, Any]:
        """Return a task whole for `user`, empty for an administrator; what it said is its owner's alone."""
        printed = self._of_cell(key, user) + await self.printed.page(key, user)
        why, ts = self._answers.why(key), self._scheduler.tasks.get(key)
        found = self._records.task(key, user)
        own = not user or self._records.owns(user, key)
        return {
            **found,
            "name": key_split(key),
            "asks": why["requirement"],
            "eligible": why["eligible"][:MAX_PAGE_ROWS],
            "excluded": why["excluded"][:MAX_PAGE_ROWS],
            "chosen": why["chosen"],
            "yours": own or bool(printed),
            "running": self._running_now(key),
            "log": printed,
            "traceback": self._raised(key, ts) if own else "",
        }

    def _raised(self, key: Any, ts: Any) -> str:
        if ts is not None and ts.state == "erred":
            # One that failed by another that it reads from has that one's.
            return str((ts.exception_blame or ts).traceback_text or (ts.exception_blame or ts).exception_text or "")
        for erred in self._scheduler.erred_tasks:
            if erred.key == key:
                return str(erred.traceback_text or erred.exception_text)
        return ""

    def _of_cell(self, key: Any, user: str) -> str:
        """Return what a cell's run has printed lately, as its notebook heard it; of others' notebooks nothing."""
        name, pieces = str(key), list[str]()
        for client in list(self._scheduler.clients):
            if user and self._people.of_client(client) != user:
                continue
            for _, message in self._scheduler.get_events(topic_of(client)):
                if isinstance(message, dict) and message.get("key") == name and message.get("kind") == "text":
                    pieces.append(str(message.get("text", "")))
        return plain("".join(pieces))[-CHARACTERS:]
