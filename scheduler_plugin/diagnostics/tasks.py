"""Answers `mesh task`: all executions of one task, from what is kept of placements, endings and losses."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from dask.typing import Key
from dask.utils import key_split
from distributed.comm import Comm
from distributed.scheduler import Scheduler, TaskGroup, TaskState, WorkerState

from computemesh.exceptions import ComputeMeshError
from computemesh.runtime.output import MAX_LOG_CHARACTERS, output_topic
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.compat.task_state import get_run_id
from computemesh.scheduler_plugin.diagnostics.attempt_history import (
    AttemptHistory,
    AttemptOutcome,
    AttemptRecord,
    kind_of,
)
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.diagnostics.failures import FailedAttempt, FailureLog
from computemesh.scheduler_plugin.diagnostics.job_progress import JobTracker
from computemesh.scheduler_plugin.diagnostics.rpc import SchedulerQueries
from computemesh.scheduler_plugin.diagnostics.task_logs import TaskLogFetcher, plain
from computemesh.scheduler_plugin.migration.coordinator import MigrationCoordinator
from computemesh.scheduler_plugin.placement.speed_model import MIN_OBSERVED_RUNTIME
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts, uses_process_executor
from computemesh.scheduler_plugin.recovery.checkpoints import get_progress
from computemesh.scheduler_plugin.recovery.speculation import SpeculationPolicy
from computemesh.scheduler_plugin.server.auth import ClientUsers
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry
from computemesh.security.certificates import Role, get_comm_peer

AT_A_TIME = 5_000
"""Keys that are compared in one turn of the scheduler's loop: there may be a million."""
SHOWN = 3
"""Keys that are named when several begin alike."""


def beginning_alike(text: str, keys: Iterable[Key]) -> dict[str, Key]:
    """Return those of `keys` that begin with `text`, by how they are written; a tuple's may begin with its name."""
    bare = text.removeprefix("('")
    found = ((str(key), key) for key in keys)
    return {shown: key for shown, key in found if shown.removeprefix("('").startswith(bare)}


class TaskRecords:
    """Handler ``mesh_task`` of one scheduler."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        people: ClientUsers,
        answers: SchedulerQueries,
        placements: PlacementHistory,
        executions: AttemptHistory,
        losses: FailureLog,
        shadows: DuplicateAttempts,
    ) -> None:
        self._scheduler, self._people, self._answers, self._placements = adapter.scheduler, people, answers, placements
        self._executions, self._losses, self._shadows = executions, losses, shadows
        adapter.add_handlers({"mesh_task": self.asked})

    async def named(self, text: str) -> Key:
        """Return the key that a person means by `text`: the whole key, or a beginning that only one task has.

        Raises:
            ComputeMeshError: no task is known by it, or several are.
        """
        key, tasks = self._answers.known(text), self._scheduler.tasks
        remembered = [*self._placements, *self._executions.keys(), *self._losses.keys()]
        if key in tasks or key in remembered:
            return key
        keys, found = [*tasks, *remembered], dict[str, Key]()
        for start in range(0, len(keys), AT_A_TIME):
            found |= beginning_alike(text, keys[start : start + AT_A_TIME])
            await asyncio.sleep(0)
        if not found:
            raise ComputeMeshError(
                f"No task is known whose key begins with {text!r}: it was never submitted, or so long ago that the "
                "scheduler remembers nothing of it. `future.key` shows a task's key"
            )
        if len(found) > 1:
            some = ", ".join(sorted(found)[:SHOWN])
            raise ComputeMeshError(
                f"{len(found)} tasks have keys that begin with {text!r}, such as {some}: give more of it"
            )
        return next(iter(found.values()))

    def asked(self, comm: Comm, key: Key) -> dict[str, Any]:
        """Answer a client, as far as it may read; where there are no certificates everybody may read all."""
        peer = get_comm_peer(comm)
        return self.task(key, "" if peer is None or peer.role is Role.ADMIN else peer.name)

    def owns(self, user: str, key: Key) -> bool:
        """Return whether a task runs or ran for `user`, so that they may read what it printed and raised."""
        ts = self._scheduler.tasks.get(key)
        return (ts is not None and user in self._people.find_all_users(ts)) or any(
            each.user == user for _, each in self._executions.of(key)
        )

    def task(self, key: Key, user: str = "") -> dict[str, Any]:
        """Return all executions of a task that are known, the oldest first, and the time lost; see `sentence` first.

        `user` is who will read it, empty for an administrator; others than the task's own are told errors' types only.
        """
        key = self._answers.known(key)
        own = not user or self.owns(user, key)
        about = self._answers.why(key)
        ts = self._scheduler.tasks.get(key)
        losses, ended = {loss.run: loss for loss in self._losses.of(key)}, dict(self._executions.of(key))
        rows = [self._lost(loss, ended.get(loss.run) if own else None) for loss in losses.values()]
        for run, each in ended.items():
            if run not in losses:
                why = each.why if own or each.end is not AttemptOutcome.ERRED else kind_of(each.why)
                rows.append(self._row(run, each.node, each.began, each.seconds, each.end, why))
        rows += self._going_on(ts) if ts is not None else []
        if not any(row["outcome"] == AttemptOutcome.SUCCEEDED for row in rows) and about["state"] in (
            "memory",
            "released",
            "forgotten",
        ):
            rows += self._brief(key, -1 if ts is None else get_run_id(ts), rows)
        if rows and about["state"] == "unknown":
            about = {"state": "forgotten", "message": f"{key} ran, and its result has been released"}
        return {
            "key": str(key),
            "state": about["state"],
            "message": about["message"],
            "retries_left": ts.retries if ts is not None else 0,
            "time_lost": round(sum(loss.seconds for loss in losses.values()), 3),
            "attempts": sorted(rows, key=lambda row: row["start_time"]),
        }

    def _row(
        self, run: int, node: str, began: float, seconds: float | None, end: AttemptOutcome, why: str = ""
    ) -> dict[str, Any]:
        used = self._executions.used.get(run)
        if used is not None and end not in (AttemptOutcome.SUCCEEDED, AttemptOutcome.ERRED):
            # The worker has measured what was only estimated here.
            began, seconds = began + (seconds or used.seconds) - used.seconds, used.seconds
        return {
            "node": node,
            "start_time": round(began, 3),
            "seconds": None if seconds is None else round(seconds, 3),
            "cpu": None if used is None else round(used.cpu, 3),
            "peak_memory": None if used is None else used.peak_memory,
            "outcome": str(end),
            "reason": why,
            "time_lost": 0.0,
            "recovery_node": "",
            "recovery_delay": 0.0,
            "recovery": "",
            "checkpoint": self._executions.checkpoint_times.get(run),
        }

    def _lost(self, loss: FailedAttempt, raised: AttemptRecord | None) -> dict[str, Any]:
        cause = f"it raised {raised.why}" if raised is not None and raised.why else loss.cause
        row = self._row(loss.run, loss.node, loss.time - loss.runtime, loss.runtime, AttemptOutcome.LOST, cause)
        return {
            **row,
            "time_lost": loss.seconds,
            "recovery_node": loss.recovery_node,
            "recovery_delay": loss.recovery_delay,
            "recovery": loss.recovery,
        }

    def _going_on(self, ts: TaskState) -> list[dict[str, Any]]:
        workers = self._scheduler.workers
        rows = []
        for address, run in self._shadows.get_run_ids(ts).items():
            ws = workers.get(address)
            if ws is not None:
                began, seconds = self._executions.since(ts, run, ws)
                end = AttemptOutcome.ASSIGNED if seconds is None else AttemptOutcome.RUNNING
                rows.append(self._row(run, str(ws.name), began, seconds, end))
        return rows

    def _brief(self, key: Key, run: int, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the one execution that was too short for a record of its own: where and when it was placed."""
        placed = self._placements.get(key)
        if placed is None or any(row["outcome"] in (AttemptOutcome.CANCELLED, AttemptOutcome.ERRED) for row in rows):
            return []
        return [
            self._row(
                run, placed[0], placed[3], None, AttemptOutcome.SUCCEEDED, f"within {1000 * MIN_OBSERVED_RUNTIME:g} ms"
            )
        ]


# Answers whoever opens a stage or a task on a screen: its tasks, or why it runs there, what it printed and raised.


MAX_PAGE_ROWS = 100
"""Tasks of a stage that are named, and nodes of a placement."""
LOOKED_AT = 5_000
"""Newest placements that are looked through for tasks of a stage."""
STATES = {"memory": "done", "released": "done", "erred": "failed", "processing": "assigned"}
"""What screens call a task's state; all others wait."""
ENDS = {AttemptOutcome.SUCCEEDED: "done", AttemptOutcome.ERRED: "failed"}
Row = tuple[Key, str, str, float | None]
"""A task of a stage: key, state, node, seconds."""


class TaskDetails:
    """The pages of one scheduler's stages and tasks. `running` returns how a task runs now, if it does."""

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        people: ClientUsers,
        placements: PlacementHistory,
        answers: SchedulerQueries,
        records: TaskRecords,
        jobs: JobTracker,
        executions: AttemptHistory,
        running: Callable[[Key], dict[str, Any] | None],
        logs: TaskLogFetcher,
    ) -> None:
        self._scheduler, self._roster, self._people = scheduler, roster, people
        self._placements, self._answers, self._records = placements, answers, records
        self._jobs, self._executions, self._running_now = jobs, executions, running
        self._logs = logs

    def stage(self, name: str) -> dict[str, Any]:
        """Return tasks of a job's stage: those that run, those that failed, then the newest that were placed.

        The tasks themselves are never gone through: there may be a million.

        Raises:
            ComputeMeshError: nothing is known of it any more.
        """
        stage = self._jobs.stage(name)
        rows: dict[Key, dict[str, Any]] = {}
        found = itertools.chain(self._running(name), self._failed(name), self._ended(name), self._placed(name))
        for key, state, node, seconds in found:
            if len(rows) >= MAX_PAGE_ROWS:
                break
            rows.setdefault(key, {"key": str(key), "state": state, "node": node, "seconds": seconds})
        return {
            "name": stage.group.prefix.name,
            "tasks": list(rows.values()),
            "omitted": max(0, stage.sent - len(rows)),
        }

    def _running(self, stage: str) -> Iterator[Row]:
        for place in self._roster.workers.values():
            for ts, seconds in place.worker.executing.items():
                if ts in place.worker.processing and self._jobs.get_stage_id(ts) == stage:
                    yield ts.key, "running", place.name, round(seconds, 1)

    def _failed(self, stage: str) -> Iterator[Row]:
        for erred in self._scheduler.erred_tasks:
            ts = self._scheduler.tasks.get(erred.key)
            if ts is not None and ts.state == "erred" and self._jobs.get_stage_id(ts) == stage:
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
            if ts is not None and self._jobs.get_stage_id(ts) == stage:
                yield key, STATES.get(ts.state, "waiting"), placed[0], None

    async def task(self, key: Key, user: str) -> dict[str, Any]:
        """Return a task whole for `user`, empty for an administrator; what it said is its owner's alone."""
        printed = self._of_cell(key, user) + await self._logs.page(key, user)
        why, ts = self._answers.why(key), self._scheduler.tasks.get(key)
        found = self._records.task(key, user)
        own = not user or self._records.owns(user, key)
        return {
            **found,
            "name": key_split(key),
            "requirement": why["requirement"],
            "eligible": why["eligible"][:MAX_PAGE_ROWS],
            "excluded": why["excluded"][:MAX_PAGE_ROWS],
            "chosen": why["chosen"],
            "is_owner": own or bool(printed),
            "running": self._running_now(key),
            "log": printed,
            "traceback": self._raised(key, ts) if own else "",
        }

    def _raised(self, key: Key, ts: TaskState | None) -> str:
        if ts is not None and ts.state == "erred":
            # One that failed by another that it reads from has that one's.
            return str((ts.exception_blame or ts).traceback_text or (ts.exception_blame or ts).exception_text or "")
        for erred in self._scheduler.erred_tasks:
            if erred.key == key:
                return str(erred.traceback_text or erred.exception_text)
        return ""

    def _of_cell(self, key: Key, user: str) -> str:
        """Return what a cell's run has printed lately, as its notebook heard it; of others' notebooks nothing."""
        name, pieces = str(key), list[str]()
        for client in list(self._scheduler.clients):
            if user and self._people.get_client_user(client) != user:
                continue
            for _, message in self._scheduler.get_events(output_topic(client)):
                if isinstance(message, dict) and message.get("key") == name and message.get("kind") == "text":
                    pieces.append(str(message.get("text", "")))
        return plain("".join(pieces))[-MAX_LOG_CHARACTERS:]


# The tasks that run: what screens are told of them, and what people do to them.  Cheap on purpose: screens have it
# asked once a second, also in the middle of graphs of 100,000 tasks. So no list of tasks is gone through but those
# that run.


MOST = 200
"""Rows of one answer."""


class RunningTasks:
    """The work on one scheduler.

    `signal` has tasks that run in processes of their own interrupted or killed, and returns those that are.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        people: ClientUsers,
        moving: MigrationCoordinator,
        replication: SpeculationPolicy,
        signal: Callable[[Iterable[Key], str], list[Key]],
    ) -> None:
        self._scheduler, self._roster, self._people = scheduler, roster, people
        self._moving, self._signal = moving, signal
        self._slowed = replication.throttled
        """Tasks that somebody has slowed or paused, with Dask's number of the execution."""

    def running(self, node: str = "") -> dict[str, Any]:
        """Return the tasks that run now, on all nodes or on one, those that have run for longest first."""
        found = [
            (seconds, place, ts)
            for place in self._roster.workers.values()
            if node in ("", place.name)
            for ts, seconds in place.worker.executing.items()
            if ts in place.worker.processing
        ]
        rows = [
            self._row(ts, place.worker, seconds)
            for seconds, place, ts in heapq.nlargest(MOST, found, key=lambda each: each[0])
        ]
        return {"tasks": rows, "omitted": len(found) - len(rows)}

    def describe(self, key: Key) -> dict[str, Any] | None:
        """Return one task as `running` has it; None: it does not run."""
        ts = self._scheduler.tasks.get(key)
        if ts is None or (ws := ts.processing_on) is None or ts not in ws.executing:
            return None
        return self._row(ts, ws, ws.executing[ts])

    def _row(self, ts: TaskState, ws: WorkerState, seconds: float) -> dict[str, Any]:
        return {
            "key": str(ts.key),
            "name": ts.prefix.name,
            "node": str(ws.name),
            "user": ", ".join(sorted(self._people.find_direct_users(ts))),
            "seconds": round(seconds, 1),
            "isolated": self._is_confined(ts),
            "migratable": ts.key in self._moving.migratable and ts.key not in self._moving.in_progress,
            "progress": self._progress(ws, ts),
        }

    def running_for(self, user: str) -> dict[str, int]:
        """Return how many tasks run for `user`, those whose results only others of theirs read included."""
        groups: dict[TaskGroup, list[TaskState]] = {}
        for place in self._roster.workers.values():
            for ts in place.worker.executing:
                if ts in place.worker.processing:
                    groups.setdefault(ts.group, []).append(ts)
        # What is in one group was submitted together.
        return {
            "running": sum(len(tasks) for tasks in groups.values() if self._people.find_task_user(tasks[0]) == user)
        }

    def stop(self, key: Key, user: str, how: str) -> dict[str, Any]:
        """Interrupt or kill a running task for `user`, empty for an administrator; return it and its node.

        Raises:
            ComputeMeshError: it is another's, does not run, or cannot be stopped.
        """
        about = self._own_process(key, user)
        if not self._signal([key], how):
            raise ComputeMeshError(f"{key} has just ended, or is on its way to another node: look again")
        return about

    def hold_back(self, key: Key, user: str, slowed: bool) -> dict[str, Any]:
        """Somebody slows or pauses a running task, or ends that: while they do its being late says nothing.

        Raises:
            ComputeMeshError: as `stop`.
        """
        about, tasks = self._own_process(key, user), self._scheduler.tasks
        for old, run in list(self._slowed.items()):
            if old == key or old not in tasks or tasks[old].run_id != run:
                del self._slowed[old]
        if slowed:
            self._slowed[key] = tasks[key].run_id
        return about

    def _own_process(self, key: Key, user: str) -> dict[str, Any]:
        ts = self._scheduler.tasks.get(key)
        if ts is not None and user and user not in self._people.find_all_users(ts):
            raise ComputeMeshError(f"{key} is not {user}'s: only they and administrators may do that")
        if ts is None or ts.processing_on is None:
            raise ComputeMeshError(f"{key} does not run at the moment: `mesh task` says what became of it")
        node = str(ts.processing_on.name)
        if not self._is_confined(ts):
            raise ComputeMeshError(
                f"{key} runs in a thread of the worker of {node}, which nobody can stop: ask for a process of its own "
                'with executor="process"'
            )
        return {"key": str(key), "node": node}

    def _is_confined(self, ts: TaskState) -> bool:
        # A node's own policy puts there also what did not ask for it.
        return uses_process_executor(ts) or ts.key in self._moving.migratable

    def _progress(self, ws: WorkerState, ts: TaskState) -> float | None:
        """Return which part of its work a task says that it has done."""
        told = get_progress(ws, ts)
        return None if not told or not told[1] else round(min(1.0, told[0] / told[1]), 3)
