"""Groups tasks into jobs, and reports their progress to the dashboard.

A *job* is everything that one notebook cell submits, or that one client submits in quick succession. A *stage* is the
part of a job in one Dask task group. Dask groups tasks by name, so a group can span several clients and cells.

The dashboard polls every second, even during graphs of 100,000 tasks. Progress is therefore computed on request, uses
Dask's group counters where possible, and yields to the event loop between batches.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from operator import attrgetter
from statistics import median, quantiles
from typing import Any, cast

from dask.typing import Key
from distributed.client import SourceCode
from distributed.scheduler import Scheduler, TaskGroup, TaskState

from computemesh.exceptions import ComputeMeshError
from computemesh.models.jobs import (
    MAX_DEFINITIONS,
    ClientProgress,
    FunctionDefinition,
    decode_definitions,
    find_source_cell,
    parse_job_record,
)
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory, AttemptOutcome
from computemesh.scheduler_plugin.diagnostics.explain import PlacementHistory
from computemesh.scheduler_plugin.diagnostics.tracebacks import Frame, parse_traceback
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts

MAX_JOBS = 500
JOB_RETENTION = 3600.0
"""Seconds to retain a job after its last task is forgotten."""
TRIM_THRESHOLD = 200_000
"""Number of tasks and stages in a job above which the forgotten ones are removed."""
GROUPING_WINDOW = 1.0
"""Maximum seconds between two graphs of one job, if the client reports no cell."""
PRUNE_INTERVAL = 10.0
RECOUNT_DELAY_FACTOR = 100
"""Task counts are cached for this multiple of the time that counting took, which limits it to 1 % of the CPU."""
TASK_BATCH_SIZE = 2_000
STAGE_BATCH_SIZE = 500
MAX_REPORTED_JOBS = 50
MAX_REPORTED_STAGES = 200
MAX_SCANNED_RECORDS = 2_000
"""Number of recent attempts and placements from which stage statistics are computed."""
MAX_RUNTIMES = 200
"""Number of recent runtimes that each stage retains."""
DONE_STATES = ("memory", "released", "forgotten")
WAITING_STATES = ("waiting", "queued", "no-worker")

_get_group: Callable[[TaskState], TaskGroup] = attrgetter("group")


@dataclass(slots=True)
class StageState:
    """The task counts of a stage."""

    group: TaskGroup
    """The most recent group with this name. Dask deletes a group together with its last task."""
    submitted: int = 0
    failed: int = 0
    """Forgotten tasks that had failed."""
    cancelled: int = 0
    """Forgotten tasks that never finished."""
    cached_states: Mapping[str, int] | None = None
    """The last count by state. Used if Dask's counters do not match this stage."""
    needs_recount: bool = False
    """Whether Dask's counters are misleading even if their sum matches this stage."""
    runtimes: list[float] = field(default_factory=list)
    """Seconds that the most recent successful tasks took."""

    @property
    def owns_group(self) -> bool:
        """Whether the group's counters cover exactly the tasks of this stage."""
        return not self.needs_recount and sum(self.group.states.values()) == self.submitted

    @property
    def states(self) -> Mapping[str, int]:
        """The number of tasks in each Dask state."""
        return cast(Mapping[str, int], self.group.states) if self.owns_group else self.cached_states or {}


@dataclass(slots=True, eq=False)
class TrackedJob:
    """The tasks and stages of a job. Timestamps are Unix times, except for the monotonic `next_count`."""

    number: int
    title: str
    """The notebook's name and the cell's number, or the path of a notebook that runs as a whole."""
    start_time: float
    last_submission: float
    client: str = ""
    cell: str = ""
    definitions: Sequence[FunctionDefinition] = ()
    """The functions of the notebook. The jobs of one client share this sequence."""
    last_activity: float = 0.0
    """When a task last finished, failed or was cancelled."""
    tasks: list[Key] = field(default_factory=list)
    stages: dict[str, StageState] = field(default_factory=dict)
    """By task group name."""
    nodes: set[str] = field(default_factory=set)
    """The nodes that have been assigned one of its tasks."""
    task_names: set[str] = field(default_factory=set)
    """The task prefixes that were passed to the audit log."""
    expires: float | None = None
    """Expiry of the results of a detached job (one that outlives its client). None for other jobs."""
    end_time: float = 0.0
    """Zero until all tasks are forgotten."""
    next_count: float = 0.0  # when the cached task counts expire
    keys: set[Key] = field(default_factory=set)
    """Lazily built index of ``tasks[:indexed]``."""
    indexed: int = 0
    trim_threshold: int = 0
    """Overrides `TRIM_THRESHOLD` for a job that remains large after trimming."""

    def contains(self, key: Key) -> bool:
        """Return whether the task belongs to this job."""
        if self.indexed < len(self.tasks):
            self.keys.update(self.tasks[self.indexed :])
            self.indexed = len(self.tasks)
        return key in self.keys


class JobTracker:
    """Assigns submitted tasks to jobs."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._jobs: dict[int, TrackedJob] = {}
        self._by_stage: defaultdict[str, list[TrackedJob]] = defaultdict(list)
        self._latest: dict[tuple[str, str], TrackedJob] = {}
        """The most recent job of each client and cell."""
        self._number = 0
        self._source = ("", "")
        """Cell and title of the graph being submitted."""
        self._new_definitions: list[FunctionDefinition] = []
        self._definitions: dict[str, deque[FunctionDefinition]] = {}
        """By client."""
        self._last_erred: Key | None = None
        """The task that last left the ``erred`` state. If it is forgotten next, it counts as failed, not cancelled."""
        self._pruned_at = 0.0

    def record_source(self, code: tuple[SourceCode, ...]) -> None:
        """Remember which cell submitted the next graph."""
        self._source, self._new_definitions = find_source_cell(code), decode_definitions(code)

    def add_graph(self, client: str, tasks: Iterable[Key]) -> None:
        """Add the tasks of a submitted graph to a new or existing job."""
        (cell, title), now = self._source, time.time()
        job = self._latest.get((client, cell))
        if job is None or (not cell and now - job.last_submission > GROUPING_WINDOW):
            job = self._latest[client, cell] = self._create_job(client, cell, title, now)
        self._definitions[client].extend(self._new_definitions)
        job.last_submission, job.end_time = now, 0.0
        self._add_tasks(job, tasks)

    def _create_job(self, client: str, cell: str, title: str, now: float) -> TrackedJob:
        self._prune()
        self._number += 1
        definitions = self._definitions.setdefault(client, deque(maxlen=MAX_DEFINITIONS))
        job = self._jobs[self._number] = TrackedJob(self._number, title, now, now, client, cell, definitions)
        return job

    def _add_tasks(self, job: TrackedJob, tasks: Iterable[Key]) -> None:
        # Skip dependencies from earlier graphs, which have already left the initial state.
        new_tasks = [ts for ts in map(self._scheduler.tasks.__getitem__, tasks) if ts.state == "released"]
        job.tasks += [ts.key for ts in new_tasks]
        for group, count in Counter(map(_get_group, new_tasks)).items():
            if group.name not in job.stages:
                # An earlier job must not count the released tasks that this job computes again.
                for other in self._by_stage[group.name]:
                    other.stages[group.name].needs_recount |= other.stages[group.name].group is group
                self._by_stage[group.name].append(job)
                job.stages[group.name] = StageState(group)
            stage = job.stages[group.name]
            stage.group = group
            stage.submitted += count
        if len(job.tasks) + len(job.stages) > max(TRIM_THRESHOLD, job.trim_threshold):
            self._trim(job)

    def _trim(self, job: TrackedJob) -> None:
        """Remove forgotten tasks and stages, so that a cell that loops for days uses bounded memory."""
        tasks, groups = self._scheduler.tasks, self._scheduler.task_groups
        job.tasks, job.keys, job.indexed = [key for key in job.tasks if key in tasks], set(), 0
        for name in [name for name in job.stages if name not in groups]:
            self._unindex_stage(job, name)
            del job.stages[name]
        job.trim_threshold = 2 * (len(job.tasks) + len(job.stages))

    def _unindex_stage(self, job: TrackedJob, name: str) -> None:
        self._by_stage[name].remove(job)
        if not self._by_stage[name]:
            del self._by_stage[name]

    def on_transition(self, key: Key, start: str) -> None:
        """Handle a task that leaves the ``erred`` state, or that is forgotten without a result."""
        if start == "erred":
            self._last_erred = key
            return
        ts = self._scheduler.tasks[key]
        if (job := self.find_job(ts)) is not None:
            stage = job.stages[ts.group.name]
            stage.failed += key == self._last_erred
            stage.cancelled += key != self._last_erred

    def record_end(self, key: Key, runtime: float | None = None) -> None:
        """Record that a task is no longer running or waiting. `runtime` is in seconds, and only for a success."""
        ts = self._scheduler.tasks[key]
        if (job := self.find_job(ts)) is not None:
            job.last_activity = time.time()
            if runtime is not None:
                runtimes = job.stages[ts.group.name].runtimes
                runtimes.append(runtime)
                if len(runtimes) > MAX_RUNTIMES:
                    del runtimes[0]

    def _prune(self) -> None:
        """Mark jobs without tasks as ended, and remove old jobs."""
        now = time.time()
        if now - self._pruned_at < PRUNE_INTERVAL and len(self._jobs) <= MAX_JOBS:
            return
        self._pruned_at, tasks = now, self._scheduler.tasks
        for job in self._jobs.values():
            if not job.end_time and not any(map(tasks.__contains__, job.tasks)):
                job.end_time = now
                job.tasks, job.keys, job.indexed = [], set(), 0
        active_first = sorted(self._jobs.values(), key=lambda job: (job.end_time > 0, -job.number))
        for rank, job in enumerate(active_first):
            if rank >= MAX_JOBS or 0 < job.end_time < now - JOB_RETENTION:
                del self._jobs[job.number]
                for name in job.stages:
                    self._unindex_stage(job, name)
        clients = self._scheduler.clients
        self._latest = {
            (client, cell): job
            for (client, cell), job in self._latest.items()
            if client in clients and job.number in self._jobs
        }
        self._definitions = {client: items for client, items in self._definitions.items() if client in clients}

    def find_job(self, ts: TaskState) -> TrackedJob | None:
        """Return the most recent job that submitted the task."""
        jobs = self._by_stage.get(ts.group.name, ())
        if len(jobs) == 1:
            return jobs[0]
        return next((job for job in reversed(jobs) if job.contains(ts.key)), None)

    def get_stage_id(self, ts: TaskState) -> str:
        """Return ``"<job number> <group name>"``, or an empty string if the job is unknown."""
        job = self.find_job(ts)
        return f"{job.number} {ts.group.name}" if job is not None else ""

    def parse_traceback(self, stage: str, text: str) -> list[Frame]:
        """Return the frames of a traceback from the stage with this ID, with the notebook's source lines."""
        number = stage.partition(" ")[0]
        job = self._jobs.get(int(number)) if number else None
        cell = int(job.cell) if job is not None and job.cell.isdecimal() else 0
        return parse_traceback(text, [item for item in job.definitions if item.cell <= cell] if job else ())

    def get_client_jobs(self, client: str) -> list[TrackedJob]:
        """Return the jobs of a client, newest first."""
        return [job for job in reversed(self._jobs.values()) if job.client == client]

    def get_stage(self, name: str) -> StageState:
        """Look up a stage by its ID. Raise `ComputeMeshError` if it is no longer tracked."""
        number, _, group = name.partition(" ")
        job = self._jobs.get(int(number)) if number.isdecimal() else None
        if job is None or group not in job.stages:
            raise ComputeMeshError("This stage has ended and is no longer in the scheduler's history.")
        return job.stages[group]

    def get_jobs(self) -> list[TrackedJob]:
        """Return all jobs, newest first, after updating the title and expiry of detached jobs."""
        self._prune()
        for job in self._jobs.values():
            job.expires = None
        extension = self._scheduler.extensions.get("publish")
        for name, dataset in extension.datasets.items() if extension is not None else ():
            record = parse_job_record(name)
            if record is not None and (detached := self._find_job_by_keys(dataset["keys"])) is not None:
                detached.expires = max(detached.expires or 0.0, record.expires_at)
                detached.title = f"{record.id}: {record.title}"
        return list(reversed(self._jobs.values()))

    def _find_job_by_keys(self, keys: Iterable[Key]) -> TrackedJob | None:
        tasks = (self._scheduler.tasks.get(key) for key in keys)
        return next((job for ts in tasks if ts is not None and (job := self.find_job(ts)) is not None), None)

    def get_titles(self) -> dict[str, str]:
        """Return the titles of the jobs by ID."""
        return {str(job.number): job.title for job in self._jobs.values() if job.title}

    async def update_counts(self, job: TrackedJob) -> None:
        """Recount the stages that cannot use Dask's counters, unless the cached counts are recent."""
        if any(stage.group.states["erred"] for stage in job.stages.values()):
            # After an error, Dask releases the tasks that are no longer needed, including those that never ran.
            for stage in job.stages.values():
                stage.needs_recount |= stage.group.states["released"] > 0
        stages = {name: stage for name, stage in job.stages.items() if not stage.owns_group}
        if all(stage.cached_states is not None for stage in stages.values()) and time.monotonic() < job.next_count:
            return
        elapsed, tasks = 0.0, self._scheduler.tasks
        counts = {name: Counter[str]() for name in stages}
        keys = list(dict.fromkeys(job.tasks)) if counts else []
        for start in range(0, len(keys), TASK_BATCH_SIZE):
            started_at = time.monotonic()
            for key in keys[start : start + TASK_BATCH_SIZE]:
                ts = tasks.get(key)
                if ts is not None and ts.group.name in counts and self.find_job(ts) is job:
                    counts[ts.group.name]["skipped" if ts.state == "released" and ts.nbytes < 0 else ts.state] += 1
            elapsed += time.monotonic() - started_at
            await asyncio.sleep(0)
        for name, states in counts.items():
            states["forgotten"] = max(0, stages[name].submitted - states.total())
            stages[name].cached_states = states
        job.next_count = time.monotonic() + RECOUNT_DELAY_FACTOR * elapsed


def summarize_states(states: Mapping[str, int], failed: int = 0, cancelled: int = 0) -> dict[str, int]:
    """Convert counts by Dask state to the dashboard's five categories.

    `failed` and `cancelled` are the numbers of forgotten tasks that must not count as done. The additional
    state ``skipped`` is that of a released task that never finished.
    """
    return {
        "waiting": sum(states.get(name, 0) for name in WAITING_STATES),
        "running": states.get("processing", 0),
        "done": sum(states.get(name, 0) for name in DONE_STATES) - failed - cancelled,
        "failed": states.get("erred", 0) + failed,
        "cancelled": states.get("skipped", 0) + cancelled,
    }


def sort_stages(dependencies: Mapping[str, set[str]]) -> list[str]:
    """Sort stages topologically with Kahn's algorithm.

    Grouping by name can create cycles, as in a graph with two shuffles. A cycle is entered at the first stage that was
    reached from outside it.
    """
    sources = {name: (names & dependencies.keys()) - {name} for name, names in dependencies.items()}
    in_degree = {name: len(names) for name, names in sources.items()}
    dependents: dict[str, list[str]] = {name: [] for name in dependencies}
    for name, names in sources.items():
        for source in names:
            dependents[source].append(name)
    ready, reached = deque(name for name, count in in_degree.items() if not count), list[str]()
    ordered: list[str] = []
    while in_degree:
        name = ready.popleft() if ready else next(filter(in_degree.__contains__, itertools.chain(reached, in_degree)))
        del in_degree[name]
        ordered.append(name)
        for dependent in filter(in_degree.__contains__, dependents[name]):
            in_degree[dependent] -= 1
            (reached if in_degree[dependent] else ready).append(dependent)
    return ordered


def rank_activity(tasks: Mapping[str, int]) -> tuple[bool, bool, bool]:
    """Return a sort key that ranks running stages highest, then waiting ones, then failed ones."""
    return tasks["running"] > 0, tasks["waiting"] > 0, tasks["failed"] > 0


@dataclass(slots=True)
class StageUsage:
    """Statistics of the recent attempts in a stage."""

    nodes: set[str] = field(default_factory=set)
    cpu: float = 0.0
    """CPU seconds of the attempts that ran in their own processes."""
    wall_time: float = 0.0
    """Wall-clock seconds of the same attempts."""
    peak_memory: int = 0  # bytes
    retries: int = 0
    duplicates: int = 0
    """Replicas and speculative attempts."""


class JobProgressReporter:
    """Builds the dashboard's job list, and the progress that a notebook shows under a cell."""

    def __init__(
        self,
        scheduler: Scheduler,
        jobs: JobTracker,
        attempts: AttemptHistory,
        placements: PlacementHistory,
        duplicates: DuplicateAttempts,
    ) -> None:
        self._scheduler, self._jobs, self._attempts = scheduler, jobs, attempts
        self._placements, self._duplicates = placements, duplicates

    async def _count_tasks(self, job: TrackedJob) -> tuple[dict[str, dict[str, int]], dict[str, int]]:
        """Return the task counts of each stage, and their totals."""
        stages = {}
        await self._jobs.update_counts(job)
        for number, (name, stage) in enumerate(list(job.stages.items())):
            if number % STAGE_BATCH_SIZE == 0:
                await asyncio.sleep(0)
            stages[name] = summarize_states(stage.states, stage.failed, stage.cancelled)
        return stages, {state: sum(counts[state] for counts in stages.values()) for state in summarize_states({})}

    async def report_to_client(self, client: str, cell: str) -> dict[str, Any]:
        """Return the `ClientProgress` of a cell.

        It covers the cell's own job. If that has no unfinished tasks, the cell can be waiting for the futures of
        earlier cells, so it covers the client's unfinished jobs, if there are any.
        """
        jobs = [job for job in self._jobs.get_client_jobs(client) if job.cell == cell or not job.end_time]
        counts = {job: (await self._count_tasks(job))[1] for job in jobs}
        unfinished = [job for job in jobs if counts[job]["running"] + counts[job]["waiting"]]
        own = [job for job in jobs if job.cell == cell]
        selected = [job for job in own if job in unfinished] or unfinished or own
        tasks = {state: sum(counts[job][state] for job in selected) for state in summarize_states({})}
        # `executing` comes from the last heartbeat, and can include tasks that have finished since.
        executing = (
            (str(ws.name), ts.prefix.name)
            for ws in self._scheduler.workers.values()
            for ts in itertools.islice(ws.executing, len(ws.processing))
            if ts.state != "forgotten" and self._jobs.find_job(ts) in selected
        )
        running = list(itertools.islice(executing, tasks["running"]))
        done = tasks["done"] + tasks["failed"]
        total, by_node = done + tasks["running"] + tasks["waiting"], dict(Counter(node for node, _ in running))
        progress = ClientProgress(total, done, tasks["failed"], by_node, running[0][1] if running else "")
        return asdict(progress)

    async def report(self) -> dict[str, Any]:
        """Return current and recent jobs, unfinished ones first, with their stages in dependency order."""
        unfinished, finished = [], []
        for job in self._jobs.get_jobs():
            stages, totals = await self._count_tasks(job)
            # Ordering by running tasks alone would make jobs swap positions constantly.
            if totals["running"] + totals["waiting"]:
                unfinished.append((job, stages, totals))
            else:
                finished.append((job, stages, totals))
            await asyncio.sleep(0)
        jobs = unfinished + finished
        all_stages = [
            (tasks, job, name) for job, stages, _ in jobs[:MAX_REPORTED_JOBS] for name, tasks in stages.items()
        ]
        shown = {
            (job, name)
            for _, job, name in heapq.nlargest(MAX_REPORTED_STAGES, all_stages, key=lambda item: rank_activity(item[0]))
        }
        usage, rows = self._collect_usage(), []
        for job, stages, tasks in jobs[:MAX_REPORTED_JOBS]:
            selected = {name: counts for name, counts in stages.items() if (job, name) in shown}
            end_time = time.time() if tasks["running"] + tasks["waiting"] else job.last_activity
            rows.append(
                {
                    "id": str(job.number),
                    "start_time": job.start_time,
                    "seconds": round(max(0.0, end_time - job.start_time), 2),
                    "expires": job.expires,
                    "tasks": tasks,
                    "stages": self._build_rows(job, selected, usage),
                    "omitted": len(stages) - len(selected),
                }
            )
        return {"jobs": rows, "omitted": len(jobs) - len(rows)}

    def _build_rows(
        self, job: TrackedJob, stages: Mapping[str, dict[str, int]], usage: Mapping[str, StageUsage]
    ) -> list[dict[str, Any]]:
        dependencies = {
            name: {group.name for group in job.stages[name].group.dependencies} & stages.keys() - {name}
            for name in stages
        }
        return [
            self._build_row(job.stages[name], stages[name], sorted(dependencies[name]), usage[f"{job.number} {name}"])
            for name in sort_stages(dependencies)
        ]

    def _build_row(
        self, stage: StageState, tasks: dict[str, int], dependencies: Sequence[str], usage: StageUsage
    ) -> dict[str, Any]:
        group = stage.group
        runtimes = stage.runtimes
        typical = median(runtimes) if runtimes else 0.0
        return {
            "id": group.name,
            "name": group.prefix.name,
            "tasks": tasks,
            "median": round(typical, 4),
            "p95": round(quantiles(runtimes, n=20, method="inclusive")[-1] if len(runtimes) > 1 else typical, 4),
            "result_bytes": max(0, group.nbytes_total) if stage.owns_group else 0,
            "memory": usage.peak_memory,
            "cpu": round(usage.cpu / usage.wall_time, 2) if usage.wall_time else None,
            "nodes": len(usage.nodes),
            "retries": usage.retries,
            "duplicates": usage.duplicates,
            "dependencies": dependencies,
        }

    def _collect_usage(self) -> defaultdict[str, StageUsage]:
        by_stage: defaultdict[str, StageUsage] = defaultdict(StageUsage)
        tasks, get_stage_id = self._scheduler.tasks, self._jobs.get_stage_id
        for run_id, attempt in self._attempts.newest(MAX_SCANNED_RECORDS):
            usage = by_stage[attempt.stage]
            usage.nodes.add(attempt.node)
            usage.retries += attempt.outcome is AttemptOutcome.LOST
            usage.duplicates += attempt.outcome in (
                AttemptOutcome.SUPERSEDED,
                AttemptOutcome.MATCHED,
                AttemptOutcome.MISMATCH,
            )
            if (measured := self._attempts.usage.get(run_id)) is not None:
                usage.cpu += measured.cpu
                usage.wall_time += measured.seconds
                usage.peak_memory = max(usage.peak_memory, measured.peak_memory)
        # Very short tasks have a placement record but no attempt record.
        for key, (node, *_) in self._placements.newest(MAX_SCANNED_RECORDS):
            if (ts := tasks.get(key)) is not None:
                by_stage[get_stage_id(ts)].nodes.add(node)
        for key, run_ids in itertools.islice(self._duplicates.by_key.items(), MAX_SCANNED_RECORDS):
            if (ts := tasks.get(key)) is not None:
                by_stage[get_stage_id(ts)].duplicates += len(run_ids)
        return by_stage
