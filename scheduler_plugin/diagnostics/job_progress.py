"""What people have sent to one scheduler, as jobs: all that one cell of a notebook sent, or one client in one go.

Dask knows tasks by their names, and so puts those of several users and cells together. Here each task's job is known,
at the price of one entry in a list; how far a job is is counted only when a screen asks.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from statistics import median, quantiles
from typing import Any, cast

from dask.typing import Key
from distributed.client import SourceCode
from distributed.scheduler import Scheduler, TaskGroup, TaskState

from computemesh.exceptions import ComputeMeshError
from computemesh.models.jobs import find_source_cell, parse_job_record
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory, AttemptOutcome
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.server.auth import ClientUsers

REMEMBERED = 500
"""Newest jobs."""
SHOWN_SECONDS = 600.0
"""For which a job is remembered of which nothing is left."""
ROOM = 200_000
"""Tasks and stages of one job that are remembered before those that are gone make room."""
TOGETHER = 1.0
"""Seconds between two graphs of a client that belong to one job, where no cell is known."""
LOOK_SECONDS = 10.0
"""Between two looks for jobs that have ended."""
SHARE = 100
"""A count that took some time is good for so many times that."""
AT_ONCE = 2_000
"""Tasks that are counted before the scheduler goes on with its own work."""

GROUP: Callable[[TaskState], TaskGroup] = attrgetter("group")


@dataclass(slots=True)
class StageState:
    """Tasks of a job that Dask has in one group."""

    group: TaskGroup
    """Dask's newest of that name: it forgets a group with its last task."""
    sent: int = 0
    failed: int = 0
    """Of those that are forgotten."""
    dropped: int = 0
    """Of those that are forgotten: never done, since nobody wanted them any more."""
    counted: Mapping[str, int] | None = None
    """Our last count of its tasks by Dask's states, where Dask's own is of others too."""

    @property
    def whole(self) -> bool:
        """Whether Dask's count of the group is of just these tasks."""
        return sum(self.group.states.values()) == self.sent

    @property
    def states(self) -> Mapping[str, int]:
        """How many tasks are in which of Dask's states, as far as they have been counted."""
        return cast(Mapping[str, int], self.group.states) if self.whole else self.counted or {}


@dataclass(slots=True, eq=False)
class TrackedJob:
    """What was sent together. Times in seconds since the epoch."""

    number: int
    user: str
    """Empty where nobody is known."""
    title: str
    """The cell's first line, or the notebook's path: for its user and administrators alone."""
    since: float
    heard: float
    """When its last graph came."""
    tasks: list[Key] = field(default_factory=list)
    """Their keys, until all are forgotten."""
    stages: dict[str, StageState] = field(default_factory=dict)
    """By the names of Dask's groups."""
    until: float | None = None
    """How long its results are kept; None: as long as somebody holds them."""
    ended: float = 0.0
    """When nothing was left of it."""
    count_again: float = 0.0
    keys: set[Key] = field(default_factory=set)
    """The first `read` of `tasks`, for who asks often."""
    read: int = 0
    room: int = 0
    """As `ROOM`, where more than that is left of it."""

    def has(self, key: Key) -> bool:
        """Return whether a task was sent with it."""
        if self.read < len(self.tasks):
            self.keys.update(self.tasks[self.read :])
            self.read = len(self.tasks)
        return key in self.keys


class JobTracker:
    """The jobs of one scheduler."""

    def __init__(self, scheduler: Scheduler, people: ClientUsers) -> None:
        self._scheduler, self._people = scheduler, people
        self._jobs: dict[int, TrackedJob] = {}
        self._with: defaultdict[str, list[TrackedJob]] = defaultdict(list)
        """By the names of their stages."""
        self._last: dict[tuple[str, str], TrackedJob] = {}
        """By client and cell."""
        self._number = 0
        self._told = ("", "")
        """Cell and title of the graph that is just being taken in."""
        self._erred: Key | None = None
        """The task that left the state of those that failed last."""
        self._looked = 0.0
        people.get_submitter = self._sender_of

    def record_source(self, code: tuple[SourceCode, ...]) -> None:
        """Remember which cell submitted the next graph."""
        self._told = find_source_cell(code)

    # ------------------------------------------------------------ what comes and goes

    def add_graph(self, client: str, tasks: Iterable[Key]) -> None:
        """A graph has come from a client."""
        (cell, title), now = self._told, time.time()
        job = self._last.get((client, cell))
        if job is None or (not cell and now - job.heard > TOGETHER):
            job = self._last[client, cell] = self._new(self._people.get_client_user(client), title, now)
        job.heard, job.ended = now, 0.0
        self._add(job, tasks)

    def _new(self, user: str, title: str, now: float) -> TrackedJob:
        self._look()
        self._number += 1
        job = self._jobs[self._number] = TrackedJob(self._number, user, title, now, now)
        return job

    def _add(self, job: TrackedJob, tasks: Iterable[Key]) -> None:
        # Those of earlier graphs that it reads from have gone further. There may be a hundred thousand new ones.
        fresh = [ts for ts in map(self._scheduler.tasks.__getitem__, tasks) if ts.state == "released"]
        job.tasks += [ts.key for ts in fresh]
        for group, count in Counter(map(GROUP, fresh)).items():
            if group.name not in job.stages:
                self._with[group.name].append(job)
                job.stages[group.name] = StageState(group)
            stage = job.stages[group.name]
            stage.group = group
            stage.sent += count
        if len(job.tasks) + len(job.stages) > max(ROOM, job.room):
            self._trim(job)

    def _trim(self, job: TrackedJob) -> None:
        """Forget what is gone of a job that goes on and on, such as a cell that loops for days."""
        tasks, groups = self._scheduler.tasks, self._scheduler.task_groups
        job.tasks, job.keys, job.read = [key for key in job.tasks if key in tasks], set(), 0
        for name in [name for name in job.stages if name not in groups]:
            self._leave(job, name)
            del job.stages[name]
        job.room = 2 * (len(job.tasks) + len(job.stages))

    def _leave(self, job: TrackedJob, name: str) -> None:
        self._with[name].remove(job)
        if not self._with[name]:
            del self._with[name]

    def on_transition(self, key: Key, start: str) -> None:
        """A task that had failed left that state, or one that was never done is being forgotten."""
        if start == "erred":
            self._erred = key
            return
        ts = self._scheduler.tasks[key]
        if (job := self.of(ts)) is not None:
            stage = job.stages[ts.group.name]
            stage.failed += key == self._erred
            stage.dropped += key != self._erred

    def _look(self) -> None:
        """Note which jobs nothing is left of, and forget the oldest of them."""
        now = time.time()
        if now - self._looked < LOOK_SECONDS and len(self._jobs) <= REMEMBERED:
            return
        self._looked, tasks = now, self._scheduler.tasks
        for job in self._jobs.values():
            if not job.ended and not any(map(tasks.__contains__, job.tasks)):
                job.ended = now
                job.tasks, job.keys, job.read = [], set(), 0
        newest = sorted(self._jobs.values(), key=lambda job: (job.ended > 0, -job.number))
        for place, job in enumerate(newest):
            if place >= REMEMBERED or 0 < job.ended < now - SHOWN_SECONDS:
                del self._jobs[job.number]
                for name in job.stages:
                    self._leave(job, name)
        clients = self._scheduler.clients
        self._last = {
            sender: job for sender, job in self._last.items() if sender[0] in clients and job.number in self._jobs
        }

    # ------------------------------------------------------------ what is asked

    def of(self, ts: TaskState) -> TrackedJob | None:
        """Return the job that a task was sent with; of several the newest."""
        jobs = self._with.get(ts.group.name, ())
        if len(jobs) == 1:
            return jobs[0]
        return next((job for job in reversed(jobs) if job.has(ts.key)), None)

    def get_stage_id(self, ts: TaskState) -> str:
        """Return the job and the stage of a task as screens name them."""
        job = self.of(ts)
        return f"{job.number} {ts.group.name}" if job is not None else ""

    def _sender_of(self, ts: TaskState) -> str:
        job = self.of(ts)
        return job.user if job is not None else ""

    def stage(self, name: str) -> StageState:
        """Return the stage that `stage_of` names.

        Raises:
            ComputeMeshError: it is forgotten.
        """
        number, _, group = name.partition(" ")
        job = self._jobs.get(int(number)) if number.isdecimal() else None
        if job is None or group not in job.stages:
            raise ComputeMeshError("Nothing is known of this stage any more: it has ended")
        return job.stages[group]

    def all(self) -> list[TrackedJob]:
        """Return those that are remembered, the newest first, with what is kept of them."""
        self._look()
        for job in self._jobs.values():
            job.until = None
        extension = self._scheduler.extensions.get("publish")
        for name, kept in extension.datasets.items() if extension is not None else ():
            if (record := parse_job_record(name)) is not None and (holding := self._holding(kept["keys"])) is not None:
                holding.until = max(holding.until or 0.0, record.expires_at)
                holding.title = f"{record.id}: {record.title}"
        return list(reversed(self._jobs.values()))

    def _holding(self, keys: Iterable[Key]) -> TrackedJob | None:
        found = (self._scheduler.tasks.get(key) for key in keys)
        return next((job for ts in found if ts is not None and (job := self.of(ts)) is not None), None)

    def titles(self, user: str) -> dict[str, str]:
        """Return what the jobs of `user` are called, of everybody's for an administrator, whose name is empty here."""
        return {str(job.number): job.title for job in self._jobs.values() if job.title and user in ("", job.user)}

    async def count(self, job: TrackedJob) -> None:
        """Count anew what Dask has not counted for itself; while that takes long, only now and then."""
        stages = {name: stage for name, stage in job.stages.items() if not stage.whole}
        if all(stage.counted is not None for stage in stages.values()) and time.monotonic() < job.count_again:
            return
        took, tasks = 0.0, self._scheduler.tasks
        found = {name: Counter[str]() for name in stages}
        keys = list(dict.fromkeys(job.tasks)) if found else []
        for start in range(0, len(keys), AT_ONCE):
            began = time.monotonic()
            for key in keys[start : start + AT_ONCE]:
                ts = tasks.get(key)
                if ts is not None and ts.group.name in found:
                    found[ts.group.name][ts.state] += 1
            took += time.monotonic() - began
            await asyncio.sleep(0)
        for name, states in found.items():
            states["forgotten"] = max(0, stages[name].sent - states.total())
            stages[name].counted = states
        job.count_again = time.monotonic() + SHARE * took


# What screens are told of jobs: how far each is, and the graph of its stages, as Dask groups tasks.  Cheap on
# purpose: screens have it asked once a second, also in the middle of graphs of 100,000 tasks. So what is counted is
# read off Dask's own books of groups, of the rest only the newest executions are gone through, and where there are
# thousands of groups the scheduler sees to its tasks in between.


MOST = 200
"""Stages of one answer."""
JOBS = 50
"""Jobs of one answer."""
LOOKED_AT = 2_000
"""Newest executions, and placements, that are gone through for what a stage used and where."""
STAGE_BATCH_SIZE = 500
"""Stages that are counted before the scheduler goes on with its tasks."""
DONE = ("memory", "released", "forgotten")
WAITING = ("waiting", "queued", "no-worker")


def counts(states: Mapping[str, int], failed: int = 0, dropped: int = 0) -> dict[str, int]:
    """Return how many tasks wait, run, are done, have failed and were called off, from Dask's own count by state.

    Of those that are forgotten so many had `failed`, and so many were `dropped` before they were done.
    """
    return {
        "waiting": sum(states.get(name, 0) for name in WAITING),
        "running": states.get("processing", 0),
        "done": sum(states.get(name, 0) for name in DONE) - failed - dropped,
        "failed": states.get("erred", 0) + failed,
        "cancelled": dropped,
    }


def in_order(after: Mapping[str, set[str]]) -> list[str]:
    """Return stages such that each comes behind those it reads from; rings, which names can make, come last.

    (Kahn's algorithm: linear, since it runs in the scheduler.)
    """
    sources = {name: (names & after.keys()) - {name} for name, names in after.items()}
    reads = {name: len(names) for name, names in sources.items()}
    readers: dict[str, list[str]] = {name: [] for name in after}
    for name, names in sources.items():
        for source in names:
            readers[source].append(name)
    ordered = [name for name, count in reads.items() if not count]
    for name in ordered:  # which grows meanwhile
        for reader in readers[name]:
            reads[reader] -= 1
            if not reads[reader]:
                ordered.append(reader)
    return ordered + [name for name, count in reads.items() if count]


def liveliness(tasks: Mapping[str, int]) -> tuple[bool, bool, bool]:
    """Return by what stages are chosen when there are too many: those that run first, then that wait."""
    return tasks["running"] > 0, tasks["waiting"] > 0, tasks["failed"] > 0


@dataclass(slots=True)
class StageUsage:
    """What the newest executions of a stage came to."""

    nodes: set[str] = field(default_factory=set)
    seconds: list[float] = field(default_factory=list)
    cpu: float = 0.0
    """Seconds, of those in processes of their own."""
    measured: float = 0.0
    """For how long these ran."""
    peak: int = 0
    """Bytes, the most that one of them used."""
    again: int = 0
    """Those after which the task had to begin again."""
    beside: int = 0
    """Replicas, and those that were begun since another was late."""


class JobProgressReporter:
    """The stages of one scheduler's jobs. `times` returns the newest run times of tasks of a name."""

    def __init__(
        self,
        scheduler: Scheduler,
        jobs: JobTracker,
        executions: AttemptHistory,
        placements: PlacementHistory,
        shadows: DuplicateAttempts,
        times: Callable[[str], Iterable[float]],
    ) -> None:
        self._scheduler, self._jobs, self._executions = scheduler, jobs, executions
        self._placements, self._shadows, self._times = placements, shadows, times

    async def work(self) -> dict[str, Any]:
        """Return the jobs that have tasks, or had lately, the unfinished first, and of each its stages in order."""
        found = []
        for job in self._jobs.all():
            stages = {}
            await self._jobs.count(job)
            for number, (name, stage) in enumerate(list(job.stages.items())):
                if number % STAGE_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
                stages[name] = counts(stage.states, stage.failed, stage.dropped)
            found.append((job, stages, {name: sum(each[name] for each in stages.values()) for name in counts({})}))
            await asyncio.sleep(0)
        # Not by what runs at this moment, else two jobs would change places again and again.
        found.sort(key=lambda each: not each[2]["running"] + each[2]["waiting"])
        every = [(tasks, job, name) for job, stages, _ in found[:JOBS] for name, tasks in stages.items()]
        shown = {(job, name) for _, job, name in heapq.nlargest(MOST, every, key=lambda each: liveliness(each[0]))}
        spent, rows = self._spent(), []
        for job, stages, tasks in found[:JOBS]:
            some = {name: counted for name, counted in stages.items() if (job, name) in shown}
            rows.append(
                {
                    "id": str(job.number),
                    "user": job.user,
                    "start_time": job.since,
                    "expires": job.until,
                    "tasks": tasks,
                    "stages": self._rows(job, some, spent),
                    "omitted": len(stages) - len(some),
                }
            )
        return {"jobs": rows, "omitted": len(found) - len(rows)}

    def _rows(
        self, job: TrackedJob, stages: Mapping[str, dict[str, int]], spent: Mapping[str, StageUsage]
    ) -> list[dict[str, Any]]:
        after = {
            name: {each.name for each in job.stages[name].group.dependencies} & stages.keys() - {name}
            for name in stages
        }
        return [
            self._row(job.stages[name], stages[name], sorted(after[name]), spent[f"{job.number} {name}"])
            for name in in_order(after)
        ]

    def _row(self, stage: StageState, tasks: dict[str, int], after: Sequence[str], spent: StageUsage) -> dict[str, Any]:
        group = stage.group
        name = group.prefix.name
        times = sorted(spent.seconds or self._times(name))
        typical = median(times) if times else max(0.0, group.prefix.duration_average)
        return {
            "id": group.name,
            "name": name,
            "tasks": tasks,
            "median": round(typical, 4),
            "p95": round(quantiles(times, n=20)[-1] if len(times) > 1 else typical, 4),
            "result_bytes": max(0, group.nbytes_total) if stage.whole else 0,
            "memory": spent.peak,
            "cpu": round(spent.cpu / spent.measured, 2) if spent.measured else None,
            "nodes": len(spent.nodes),
            "retries": spent.again,
            "duplicates": spent.beside,
            "dependencies": after,
        }

    def _spent(self) -> defaultdict[str, StageUsage]:
        """Return by stage what the newest executions came to."""
        found: defaultdict[str, StageUsage] = defaultdict(StageUsage)
        tasks, stage_of = self._scheduler.tasks, self._jobs.get_stage_id
        for run, each in self._executions.newest(LOOKED_AT):
            spent = found[each.stage]
            spent.nodes.add(each.node)
            if each.end is AttemptOutcome.SUCCEEDED:
                spent.seconds.append(each.seconds)
            spent.again += each.end is AttemptOutcome.LOST
            spent.beside += each.end in (AttemptOutcome.SUPERSEDED, AttemptOutcome.MATCHED, AttemptOutcome.MISMATCH)
            if (used := self._executions.used.get(run)) is not None:
                spent.cpu += used.cpu
                spent.measured += used.seconds
                spent.peak = max(spent.peak, used.peak_memory)
        # What was too short for a record of its own is known by where it was placed.
        for key, (node, *_) in self._placements.newest(LOOKED_AT):
            if (ts := tasks.get(key)) is not None:
                found[stage_of(ts)].nodes.add(node)
        for key, runs in itertools.islice(self._shadows.by_key.items(), LOOKED_AT):
            if (ts := tasks.get(key)) is not None:
                found[stage_of(ts)].beside += len(runs)
        return found
