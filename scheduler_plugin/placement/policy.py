"""Worker selection based on task requirements, node scores and node speeds.

`PlacementPolicy` overrides the scheduler methods of the same names. While no node is known, it delegates
unconstrained tasks to Dask's original methods.
`placement.constraints` defines constrained tasks and allowlists. `WorkerInfo` defines a worker's `penalty` and
`slowness`. A *slot* is a worker's capacity for one task.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from functools import partial
from itertools import islice
from random import Random
from typing import TypeVar

from distributed.scheduler import TaskState, WorkerState

from computemesh.models.task_options import DEFAULT_TASK_OPTIONS, TaskOptions
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.slots import SHORT_TASK_DURATION
from computemesh.scheduler_plugin.placement.speed_model import estimate_makespan_without, should_start
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MAX_PREFIXES = 64
"""Above this number of task prefixes, queued work is extrapolated from the first queued task."""

Item = TypeVar("Item")


def sample_candidates(free: Collection[Item], ranking: Sequence[Item], limit: int, random: Random) -> Collection[Item]:
    """Return at most `limit` items of `free`, so that the cost of a decision does not grow with the cluster.

    Up to half come from the top of `ranking`, and up to half from random positions in it. If that yields too few,
    arbitrary items of `free` are added.
    """
    if len(free) <= limit:
        return free
    half = limit // 2
    selected = dict.fromkeys(islice((item for item in ranking[:limit] if item in free), half))
    if ranking:
        random_items = (ranking[random.randrange(len(ranking))] for _ in range(limit))
        selected.update(dict.fromkeys(islice((item for item in random_items if item in free), half)))
    if len(selected) < half:
        selected.update(dict.fromkeys(islice(free, limit - len(selected))))
    return selected


class PlacementPolicy:
    """Chooses a worker for each task."""

    def __init__(
        self,
        adapter: SchedulerAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        max_candidates: int,
        random: Random,
    ) -> None:
        self._scheduler = adapter.scheduler
        self._registry, self._constraints = registry, constraints
        self._workers = registry.workers
        self._max_candidates, self._random = max_candidates, random
        self._adapter, self._original = adapter, adapter.original
        self._current_task: TaskState | None = None
        """The task being placed. Dask does not pass it to `decide_worker_rootish_queuing_enabled`."""
        self.withheld: set[WorkerState] = set()
        """Workers whose free slots are hidden from Dask, because faster workers would finish sooner."""
        self.reserved: set[WorkerState] = set()
        """Workers whose free slots are hidden from Dask, because unconstrained tasks must not use them."""
        self.candidate_count = 0
        """Number of workers compared in the last decision."""

    # Filtering

    def valid_workers(self, ts: TaskState) -> set[WorkerState] | None:
        """Return the workers that may run `ts` now. None means all running workers."""
        if ts.worker_restrictions or ts.host_restrictions:
            self._follow_nodes(ts)
        allowed: set[WorkerState] | None = self._original.valid_workers(ts)
        constraint = self._constraints.by_key.get(ts.key) if self._constraints.by_key else None
        if constraint is None:
            if not self._registry.restricted:  # every worker has slots and no allowlist
                return allowed
            return self._exclude_restricted(self._scheduler.running if allowed is None else allowed)
        if not isinstance(constraint, ConstraintClass):  # a `BlockedTask`
            return set()
        free = self._constraints.get_free_workers(constraint)
        available = free & self._scheduler.running if len(free) else set()
        if allowed is None:
            return available
        # Loose restrictions relax the user's choice of workers, but never the task's requirements.
        return (available & allowed) or (available if ts.loose_restrictions else set())

    def _follow_nodes(self, ts: TaskState) -> None:
        """Restrict a task to the current workers of the nodes that it names, because workers start and stop on demand.

        Dask takes the name of a node without a worker for a host, and keeps the address of a worker that has stopped.
        """
        registry, aliases = self._registry, self._scheduler.aliases
        workers, hosts = ts.worker_restrictions or set(), ts.host_restrictions or set()
        replacements = {
            location: aliases[name]
            for location in (*workers, *hosts)
            if location not in self._workers
            and (name := registry.node_names.get(location, location)) in aliases
            and name in registry.nodes
            and registry.nodes[name].slots is not None
        }
        if replacements:
            current = (workers - replacements.keys()) | set(replacements.values())
            task_state.restrict(ts, current, hosts - replacements.keys())

    def get_shuffle_workers(self) -> set[WorkerState]:
        """Return the workers that should receive the partitions of a shuffle, or none to let Dask choose."""
        running: set[WorkerState] = self._scheduler.running
        return (self._exclude_restricted(running) or running) if self._registry.has_nodes else set()

    def _exclude_restricted(self, workers: set[WorkerState]) -> set[WorkerState]:
        return workers - self._registry.restricted if self._registry.restricted else workers

    def get_candidates(self, ts: TaskState, exclude: WorkerState | None = None) -> set[WorkerState]:
        """Return the workers that can be assigned `ts` now. Do not modify the set.

        Loose restrictions are ignored if no worker meets them.
        """
        # Call through the scheduler, so that the overrides of other plugins apply too.
        valid: set[WorkerState] | None = self._scheduler.valid_workers(ts)
        running: set[WorkerState] = self._scheduler.running
        if exclude is not None:
            valid, running = valid and valid - {exclude}, running - {exclude}
        if valid is None or (not valid and ts.loose_restrictions and ts.key not in self._constraints.by_key):
            return self._exclude_restricted(running)
        return valid

    def get_options(self, ts: TaskState) -> TaskOptions:
        """Return the options that affect the placement of `ts`."""
        constraint = self._constraints.by_key.get(ts.key)
        return constraint.options if isinstance(constraint, ConstraintClass) else DEFAULT_TASK_OPTIONS

    def is_rootish(self, ts: TaskState) -> bool:
        """Return whether Dask may queue `ts`. Constrained tasks never qualify, as that queue ignores restrictions."""
        if self._constraints.by_key and ts.key in self._constraints.by_key:
            return False
        rootish: bool = self._original.is_rootish(ts)
        if rootish:
            self._current_task = ts
        return rootish

    # Scoring

    def estimate_backlog(self, ws: WorkerState, info: WorkerInfo | None) -> float:
        """Return the seconds of assigned work per thread of `ws`, adjusted for its speed."""
        seconds: float = ws.occupancy / ws.nthreads
        return seconds * info.slowness if info is not None else seconds

    def estimate_duration(self, ts: TaskState) -> float:
        """Return the expected runtime of `ts` in seconds on a node of mean speed."""
        return self._adapter.get_prefix_duration(ts.prefix)

    def estimate_cost(
        self, ts: TaskState, ws: WorkerState, backlog: float, transfer: float, duration: float
    ) -> tuple[float, float]:
        """Return the seconds until `ts` would finish on `ws` plus the score penalty, and a tiebreaker.

        For a task with dependencies, the penalty is capped at the time to transfer all of them, so that a score never
        outweighs data locality. The tiebreaker is the uncapped penalty.
        """
        info = self._workers.get(ws.address)
        if info is None:
            return backlog + transfer + duration, 0.0
        penalty = info.penalty
        if penalty and ts.dependencies:
            penalty = min(penalty, ts.get_nbytes_deps() / self._scheduler.bandwidth)
        return backlog + transfer + duration * info.slowness + penalty, info.penalty

    def worker_objective(self, ts: TaskState, ws: WorkerState) -> tuple[float, ...]:
        """Return the sort key of `ws` for `ts`. Lower is better."""
        if not self._registry.has_nodes:
            return self._original.worker_objective(ts, ws)
        info = self._workers.get(ws.address)
        transfer = self._scheduler.get_comm_cost(ts, ws) if ts.dependencies else 0.0
        cost, tiebreaker = self.estimate_cost(
            ts, ws, self.estimate_backlog(ws, info), transfer, self.estimate_duration(ts)
        )
        return (len(ws.actors), cost, tiebreaker, ws.nbytes) if ts.actor else (cost, tiebreaker, ws.nbytes)

    def _free_thread_objective(self, ts: TaskState, ws: WorkerState) -> tuple[float, ...]:
        return (len(ws.processing) >= ws.nthreads, *self.worker_objective(ts, ws))

    def _load_objective(self, ws: WorkerState) -> tuple[float, ...]:
        info = self._workers.get(ws.address)
        load = len(ws.processing) / ws.nthreads
        return (load >= 1, info.penalty if info is not None else 0.0, load)

    def sample_workers(self, pool: Collection[WorkerState]) -> Collection[WorkerState]:
        """Limit `pool` to ``placement.max-candidates`` workers."""
        if len(pool) <= self._max_candidates:
            return pool
        ranking = self._registry.fastest if self._registry.heterogeneous else self._registry.ranking
        return sample_candidates(pool, ranking, self._max_candidates, self._random)

    # Decisions

    def decide_worker_non_rootish(self, ts: TaskState) -> WorkerState | None:
        """Return the worker for `ts`, or None if no worker can accept it now."""
        constraint = self._constraints.by_key.get(ts.key) if self._constraints.by_key else None
        if constraint is None and not self._registry.has_nodes:
            return self._original.decide_worker_non_rootish(ts)
        running = self._scheduler.running
        if not running or (constraint is not None and not isinstance(constraint, ConstraintClass)):
            return None
        ws = self._original.decide_worker_non_rootish(ts) if ts.actor else self._choose_worker(ts, constraint)
        if ws is not None and isinstance(constraint, ConstraintClass):
            self._prepare_task(ts, constraint, ws)
        return ws

    def _choose_worker(self, ts: TaskState, constraint: ConstraintClass | None) -> WorkerState | None:
        running = self._scheduler.running
        valid = self.get_candidates(ts)
        if constraint is not None and constraint.needs_slot:
            # Despite its name, this is the set of workers with a free slot.
            slots = self._scheduler.idle_task_count
            hidden = self.withheld or self.reserved
            valid = valid & (slots | self.withheld | self.reserved if hidden else slots)
        if not valid:
            return None
        if ts.dependencies:
            return self._choose_by_locality(ts, valid)
        candidates = self.sample_workers(valid if valid is running else valid & running)
        self.candidate_count = len(candidates)
        if len(candidates) == 1:
            return next(iter(candidates))
        return min(candidates, key=partial(self._free_thread_objective, ts), default=None)

    def _choose_by_locality(self, ts: TaskState, valid: set[WorkerState]) -> WorkerState | None:
        """Return the best valid worker, preferring those that hold a dependency of `ts`."""
        local_bytes: dict[WorkerState, int] = {}
        total_bytes = 0
        for dts in ts.dependencies:
            size = dts.get_nbytes()
            total_bytes += size
            for ws in dts.who_has or ():
                local_bytes[ws] = local_bytes.get(ws, 0) + size
        running = self._scheduler.running
        holders: Collection[WorkerState] = [
            ws for ws in local_bytes if ws in running and (valid is running or ws in valid)
        ]
        candidates = self.sample_workers(holders or (valid if valid is running else valid & running))
        self.candidate_count = len(candidates)
        if len(candidates) == 1:
            return next(iter(candidates))
        return self._choose_lowest_cost(ts, candidates, local_bytes, total_bytes)

    def _choose_lowest_cost(
        self, ts: TaskState, candidates: Collection[WorkerState], local_bytes: dict[WorkerState, int], total_bytes: int
    ) -> WorkerState | None:
        """Minimize `worker_objective`, inlined to compute the terms common to all workers only once."""
        bandwidth, workers = self._scheduler.bandwidth, self._workers
        duration = self.estimate_duration(ts)
        max_penalty = total_bytes / bandwidth
        best, best_cost = None, (math.inf, math.inf, math.inf)
        for ws in candidates:
            info = workers.get(ws.address)
            slowness, penalty = (info.slowness, info.penalty) if info is not None else (1.0, 0.0)
            transfer = (total_bytes - local_bytes.get(ws, 0)) / bandwidth
            cost = (ws.occupancy / ws.nthreads + duration) * slowness + transfer + min(penalty, max_penalty)
            if cost <= best_cost[0] and (objective := (cost, penalty, ws.nbytes)) < best_cost:
                best, best_cost = ws, objective
        return best

    def _prepare_task(self, ts: TaskState, constraint: ConstraintClass, ws: WorkerState) -> None:
        """Reserve the task's resources on `ws` and select its executor."""
        info = self._workers.get(ws.address)
        if info is None:
            return
        self._constraints.reserve(ts.key, info)
        executor = "process" if constraint.options.executor == "process" and "process" in info.executors else None
        annotations = ts.annotations or {}
        if executor is not None and annotations.get("executor") != executor:
            task_state.annotate(ts, {"executor": executor})
        elif executor is None and annotations.get("executor") == "process" and constraint.options.executor == "process":
            task_state.remove_annotation(ts, "executor")

    def decide_worker_rootish_queuing_disabled(self, ts: TaskState) -> WorkerState | None:
        """Return the worker for a root-ish task. Siblings are assigned in batches, sized by node speed."""
        self._current_task = None
        registry, scheduler = self._registry, self._scheduler
        if not registry.has_nodes:
            return self._original.decide_worker_rootish_queuing_disabled(ts)
        pool = self._exclude_restricted(scheduler.running)
        if not pool:
            return None
        group = ts.group
        ws = group.last_worker
        if not (ws and group.last_worker_tasks_left and ws in pool and scheduler.workers.get(ws.address) is ws):
            candidates = self.sample_workers(pool)
            self.candidate_count = len(candidates)
            ws = min(candidates, key=partial(self.worker_objective, ts))
            info = self._workers.get(ws.address)
            share = ws.nthreads / (info.slowness if info is not None else 1.0) / scheduler.total_nthreads
            # Use smaller batches if speeds differ, because a slow node's share may be less than one task.
            batches = 8 if registry.heterogeneous else 1
            group.last_worker_tasks_left = max(1, math.floor(len(group) * share / batches))
        group.last_worker = ws if group.states["released"] + group.states["waiting"] > 1 else None
        group.last_worker_tasks_left -= 1
        return ws

    def decide_worker_rootish_queuing_enabled(self) -> WorkerState | None:
        """Return the worker for the next root-ish task, or None to keep the task queued."""
        ts, self._current_task = self._current_task, None
        if not self._registry.has_nodes:
            return self._original.decide_worker_rootish_queuing_enabled()
        scheduler = self._scheduler
        pool = scheduler.idle_task_count
        if self.withheld:
            self.release_withheld()
        if not pool:
            return None
        if not self._registry.heterogeneous:
            return self._choose_free_worker(pool)
        if ts is None and scheduler.queued:
            ts = scheduler.queued.peek()
        if ts is None or not self._is_long_task(ts):
            return self._choose_free_worker(pool)
        candidates = self.sample_workers(pool)
        self.candidate_count = len(candidates)
        return self._choose_earliest_finish(ts, self.estimate_duration(ts), candidates)

    def _choose_free_worker(self, pool: Collection[WorkerState]) -> WorkerState | None:
        """Return the best-ranked worker with a free thread, or else the least loaded one of a sample."""
        self.candidate_count = min(len(pool), self._max_candidates)
        if len(pool) == 1:
            return next(iter(pool))
        for ws in self._registry.ranking[: self._max_candidates]:
            if len(ws.processing) < ws.nthreads and ws in pool:
                return ws
        return min(self.sample_workers(pool), key=self._load_objective)

    @staticmethod
    def _is_long_task(ts: TaskState) -> bool:
        """Return whether `ts` is known to run long enough for node speed to matter."""
        prefix = ts.prefix
        # The average is negative until a task finishes. `max_exec_time` comes from the heartbeats of running tasks.
        average = prefix.duration_average
        return average >= SHORT_TASK_DURATION or (average < 0 and prefix.max_exec_time > 0)

    def _choose_earliest_finish(
        self, ts: TaskState, duration: float, candidates: Collection[WorkerState]
    ) -> WorkerState | None:
        """Return the worker that would finish `ts` first, or None if waiting for a faster worker is better."""
        best, best_key, best_finish_time = None, (math.inf, math.inf), math.inf
        for ws in candidates:
            info = self._workers.get(ws.address)
            slowness = info.slowness if info is not None else 1.0
            finish_time = (ws.occupancy / ws.nthreads + duration) * slowness
            key = (finish_time + (info.penalty if info is not None else 0.0), finish_time)
            # The penalty only affects the ranking. The check below uses the finish time without it.
            if key < best_key:
                best, best_key, best_finish_time = ws, key, finish_time
        if best is not None and self._should_start(best, best_finish_time, duration, ts.state != "queued"):
            return best
        self._withhold()
        return None

    def _should_start(self, ws: WorkerState, finish_time: float, duration: float, unqueued: bool) -> bool:
        scheduler = self._scheduler
        if not self._adapter.has_processing_tasks():
            return True
        info = self._workers.get(ws.address)
        slowness = info.slowness if info is not None else 1.0
        waiting = self.estimate_queued_work() + (duration if unqueued else 0.0)  # includes this task exactly once
        makespan = estimate_makespan_without(
            scheduler.total_occupancy + waiting, ws.occupancy, self._get_total_speed(), ws.nthreads / slowness
        )
        if finish_time <= makespan:
            return True
        finish_elsewhere = min(
            (
                (other.occupancy / other.nthreads + duration) * self._workers[other.address].slowness
                for other in islice(self._registry.fastest, self._max_candidates)
                if other is not ws and other in scheduler.running
            ),
            default=math.inf,
        )
        return should_start(finish_time, makespan, finish_elsewhere)

    def _get_total_speed(self) -> float:
        """Return the combined speed of the running workers, where a thread of mean speed counts as 1."""
        scheduler = self._scheduler
        if len(self._workers) > self._max_candidates:
            return float(scheduler.total_nthreads)  # a constant-time approximation for large clusters
        running = (info for info in self._workers.values() if info.worker in scheduler.running)
        return sum((info.worker.nthreads / info.slowness for info in running), 0.0)

    def estimate_queued_work(self) -> float:
        """Return the total runtime of all queued tasks, in seconds at mean speed."""
        scheduler = self._scheduler
        if len(scheduler.task_prefixes) > MAX_PREFIXES:
            return len(scheduler.queued) * self.estimate_duration(scheduler.queued.peek()) if scheduler.queued else 0.0
        counts = ((prefix, prefix.states["queued"]) for prefix in scheduler.task_prefixes.values())
        return sum((count * self._adapter.get_prefix_duration(prefix) for prefix, count in counts if count), 0.0)

    # Dask's task queue

    def stimulus_queue_slots_maybe_opened(self, *, stimulus_id: str) -> None:
        """Assign queued tasks to free slots, as long as that shortens the computation."""
        scheduler = self._scheduler
        if not scheduler.queued or not (scheduler.idle_task_count or self.withheld):
            return
        if not self._registry.has_nodes:
            self._original.stimulus_queue_slots_maybe_opened(stimulus_id=stimulus_id)
            return
        while scheduler.queued and (scheduler.idle_task_count or self.withheld):
            self._current_task = ts = scheduler.queued.peek()
            scheduler.transitions({ts.key: "processing"}, stimulus_id)
            if ts.state == "queued":
                return

    def _withhold(self) -> None:
        """Hide all free slots. Dask requires that no slot is free while tasks are queued."""
        pool = self._scheduler.idle_task_count
        self.withheld.update(pool)
        pool.clear()

    def release_withheld(self) -> None:
        """Make the slots of withheld workers visible to Dask again, preferring the fastest workers."""
        scheduler = self._scheduler
        released = self.withheld if len(self.withheld) <= self._max_candidates else self.sample_workers(self.withheld)
        for ws in list(released):
            self.withheld.discard(ws)
            if scheduler.workers.get(ws.address) is ws:
                scheduler.check_idle_saturated(ws)
