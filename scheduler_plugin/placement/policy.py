"""Dask's placement decisions as the mesh takes them: gates by the running set, requirements, scores, speeds.

The methods here override those of the same names on the scheduler. While no node is known and a task asks for nothing
they hand over to Dask's own.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Sequence
from functools import partial
from itertools import islice
from random import Random
from typing import Any, TypeVar

from distributed.scheduler import TaskState, WorkerState

from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.slots import SHORT_TASK_DURATION
from computemesh.scheduler_plugin.placement.speed_model import estimate_makespan_without, should_start
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

# Which nodes one decision looks at, so that its cost stays flat in a mesh of a thousand.


Item = TypeVar("Item", bound=Any)


def sample_candidates(free: Collection[Item], ranking: Sequence[Item], limit: int, random: Random) -> Collection[Item]:
    """Return at most `limit` of `free`: the best by `ranking` and some at random; all of it when it is small.

    The best `limit` of the ranking and as many random places in it are looked at, not more; whatever of `free` lies
    elsewhere stands in when these give too few.
    """
    if len(free) <= limit:
        return free
    half = limit // 2
    found = dict.fromkeys(islice((item for item in ranking[:limit] if item in free), half))
    if ranking:
        drawn = (ranking[random.randrange(len(ranking))] for _ in range(limit))
        found.update(dict.fromkeys(islice((item for item in drawn if item in free), half)))
    if len(found) < half:
        found.update(dict.fromkeys(islice(free, limit - len(found))))
    return found


PREFIXES = 64
"""Most task prefixes whose queued work is added up one by one."""


class PlacementPolicy:
    """Where a task goes."""

    def __init__(
        self, adapter: SchedulerAdapter, roster: WorkerRegistry, needs: ConstraintIndex, sample: int, random: Random
    ) -> None:
        self._scheduler = adapter.scheduler
        self._roster, self._needs = roster, needs
        self._places = roster.workers
        self._sample, self._random = sample, random
        self._adapter, self._original = adapter, adapter.original
        self._asking: TaskState | None = None
        """The task that Dask asks about where its question carries none."""
        self.withheld: set[WorkerState] = set()
        """Workers with a free slot that are left idle since others will be done sooner."""
        self.reserved: set[WorkerState] = set()
        """Workers with a free slot for tasks that their owners' terms let in; the others do not see it."""
        self.candidate_count = 0
        """How many workers the last decision compared."""

    # ------------------------------------------------------------ what may be

    def valid_workers(self, ts: TaskState) -> set[WorkerState] | None:
        """Return the workers that may run `ts` now; None for all that run."""
        allowed: set[WorkerState] | None = self._original.valid_workers(ts)
        need = self._needs.by_key.get(ts.key) if self._needs.by_key else None
        if need is None:
            return (
                self._plain(self._scheduler.running if allowed is None else allowed)
                if self._roster.restricted
                else allowed
            )
        if not isinstance(need, ConstraintClass):
            return set()
        room = self._needs.get_free_workers(need)
        fitting = room & self._scheduler.running if len(room) else set()
        if allowed is None:
            return fitting
        # Loose restrictions let go of the user's choice of workers, never of what the task needs.
        return (fitting & allowed) or (fitting if ts.loose_restrictions else set())

    def _plain(self, workers: set[WorkerState]) -> set[WorkerState]:
        """Return those of `workers` that take any task."""
        return workers - self._roster.restricted if self._roster.restricted else workers

    def get_candidates(self, ts: TaskState, exclude: WorkerState | None = None) -> set[WorkerState]:
        """Return the workers that may be given `ts` now, `but` one; not to be changed.

        The user's loose choice is let go of where it leaves none.
        """
        # Dask calls the override too, so that another plugin's own restrictions count.
        valid: set[WorkerState] | None = self._scheduler.valid_workers(ts)
        running: set[WorkerState] = self._scheduler.running
        if exclude is not None:
            valid, running = valid and valid - {exclude}, running - {exclude}
        if valid is None or (not valid and ts.loose_restrictions and ts.key not in self._needs.by_key):
            return self._plain(running)
        return valid

    def is_rootish(self, ts: TaskState) -> bool:
        """Return whether Dask may queue `ts` and then place it without looking at it."""
        if self._needs.by_key and ts.key in self._needs.by_key:
            return False
        rootish: bool = self._original.is_rootish(ts)
        if rootish:
            self._asking = ts
        return rootish

    # ------------------------------------------------------------ what is best

    def estimate_backlog(self, ws: WorkerState, place: WorkerInfo | None) -> float:
        """Return the seconds until a thread of `ws` has done its share of what is assigned there."""
        seconds: float = ws.occupancy / ws.nthreads
        return seconds * place.slowness if place is not None else seconds

    def estimate_duration(self, ts: TaskState) -> float:
        """Return the seconds that `ts` takes on a node of mean speed, as far as is known."""
        return self._adapter.get_prefix_duration(ts.prefix)

    def estimate_cost(
        self, ts: TaskState, ws: WorkerState, backlog: float, transfer: float, duration: float
    ) -> tuple[float, float]:
        """Return (seconds until `ts` would be done at `ws` with its penalty, full penalty to break a tie).

        A task with dependencies pays at most the penalty that moving them all would cost, so that a node's score
        never drives a task away from its data.
        """
        place = self._places.get(ws.address)
        if place is None:
            return backlog + transfer + duration, 0.0
        counted = place.penalty
        if counted and ts.dependencies:
            counted = min(counted, ts.get_nbytes_deps() / self._scheduler.bandwidth)
        return backlog + transfer + duration * place.slowness + counted, place.penalty

    def worker_objective(self, ts: TaskState, ws: WorkerState) -> tuple[float, ...]:
        """Return what the best worker for `ts` has least of."""
        if not self._roster.has_nodes:
            return self._original.worker_objective(ts, ws)
        place = self._places.get(ws.address)
        transfer = self._scheduler.get_comm_cost(ts, ws) if ts.dependencies else 0.0
        cost, tie = self.estimate_cost(ts, ws, self.estimate_backlog(ws, place), transfer, self.estimate_duration(ts))
        return (len(ws.actors), cost, tie, ws.nbytes) if ts.actor else (cost, tie, ws.nbytes)

    def _free_thread_first(self, ts: TaskState, ws: WorkerState) -> tuple[float, ...]:
        return (len(ws.processing) >= ws.nthreads, *self.worker_objective(ts, ws))

    def _least_loaded(self, ws: WorkerState) -> tuple[float, ...]:
        place = self._places.get(ws.address)
        load = len(ws.processing) / ws.nthreads
        return (load >= 1, place.penalty if place is not None else 0.0, load)

    def sample_workers(self, pool: Collection[WorkerState]) -> Collection[WorkerState]:
        """Return the workers of `pool` that a decision looks at."""
        if len(pool) <= self._sample:
            return pool
        ranking = self._roster.fastest if self._roster.heterogeneous else self._roster.ranking
        return sample_candidates(pool, ranking, self._sample, self._random)

    # ------------------------------------------------------------ the decisions

    def decide_worker_non_rootish(self, ts: TaskState) -> WorkerState | None:
        """Return the worker for `ts`, or None when no worker has room for it."""
        need = self._needs.by_key.get(ts.key) if self._needs.by_key else None
        if need is None and not self._roster.has_nodes:
            return self._original.decide_worker_non_rootish(ts)
        running = self._scheduler.running
        if not running or (need is not None and not isinstance(need, ConstraintClass)):
            return None
        ws = self._original.decide_worker_non_rootish(ts) if ts.actor else self._decided(ts, need)
        if ws is not None and isinstance(need, ConstraintClass):
            self._settle(ts, need, ws)
        return ws

    def _decided(self, ts: TaskState, need: ConstraintClass | None) -> WorkerState | None:
        running = self._scheduler.running
        valid = self.get_candidates(ts)
        if need is not None and need.needs_slot:
            # Dask keeps the workers with a free slot in a set.
            slots = self._scheduler.idle_task_count
            hidden = self.withheld or self.reserved
            valid = valid & (slots | self.withheld | self.reserved if hidden else slots)
        if not valid:
            return None
        if ts.dependencies:
            return self._near_data(ts, valid)
        looked_at = self.sample_workers(valid if valid is running else valid & running)
        self.candidate_count = len(looked_at)
        if len(looked_at) == 1:
            return next(iter(looked_at))
        return min(looked_at, key=partial(self._free_thread_first, ts), default=None)

    def _near_data(self, ts: TaskState, valid: set[WorkerState]) -> WorkerState | None:
        """Return the best of the workers that hold a dependency of `ts`, of all valid ones when none of them does."""
        held: dict[WorkerState, int] = {}
        total = 0
        for dts in ts.dependencies:
            size = dts.get_nbytes()
            total += size
            for ws in dts.who_has or ():
                held[ws] = held.get(ws, 0) + size
        running = self._scheduler.running
        near: Collection[WorkerState] = [ws for ws in held if ws in running and (valid is running or ws in valid)]
        looked_at = self.sample_workers(near or (valid if valid is running else valid & running))
        self.candidate_count = len(looked_at)
        if len(looked_at) == 1:
            return next(iter(looked_at))
        return self._cheapest(ts, looked_at, held, total)

    def _cheapest(
        self, ts: TaskState, looked_at: Collection[WorkerState], held: dict[WorkerState, int], total: int
    ) -> WorkerState | None:
        """Return the best worker by `worker_objective`, with what is the same for all computed once.

        Of the `total` bytes of dependencies a worker has `held` already.
        """
        bandwidth, places = self._scheduler.bandwidth, self._places
        duration = self.estimate_duration(ts)
        most = total / bandwidth
        best, best_cost = None, (math.inf, math.inf, math.inf)
        for ws in looked_at:
            place = places.get(ws.address)
            slowness, penalty = (place.slowness, place.penalty) if place is not None else (1.0, 0.0)
            transfer = (total - held.get(ws, 0)) / bandwidth
            cost = (ws.occupancy / ws.nthreads + duration) * slowness + transfer + min(penalty, most)
            if cost <= best_cost[0] and (found := (cost, penalty, ws.nbytes)) < best_cost:
                best, best_cost = ws, found
        return best

    def _settle(self, ts: TaskState, need: ConstraintClass, ws: WorkerState) -> None:
        """Reserve what `ts` needs at `ws` and choose its executor there."""
        place = self._places.get(ws.address)
        if place is None:
            return
        self._needs.reserve(ts.key, place)
        wanted = "process" if need.options.executor == "process" and "process" in place.executors else None
        annotations = ts.annotations or {}
        if wanted is not None and annotations.get("executor") != wanted:
            task_state.annotate(ts, {"executor": wanted})
        elif wanted is None and annotations.get("executor") == "process" and need.options.executor == "process":
            task_state.remove_annotation(ts, "executor")

    def decide_worker_rootish_queuing_disabled(self, ts: TaskState) -> WorkerState | None:
        """Return the worker for a root-ish task where Dask does not queue: siblings together, faster nodes more."""
        self._asking = None
        roster, s = self._roster, self._scheduler
        if not roster.has_nodes:
            return self._original.decide_worker_rootish_queuing_disabled(ts)
        pool = self._plain(s.running)
        if not pool:
            return None
        group = ts.group
        ws = group.last_worker
        if not (ws and group.last_worker_tasks_left and ws in pool and s.workers.get(ws.address) is ws):
            looked_at = self.sample_workers(pool)
            self.candidate_count = len(looked_at)
            ws = min(looked_at, key=partial(self.worker_objective, ts))
            place = self._places.get(ws.address)
            share = ws.nthreads / (place.slowness if place is not None else 1.0) / s.total_nthreads
            # With different speeds small batches: a slow node's share may be less than one task.
            batches = 8 if roster.heterogeneous else 1
            group.last_worker_tasks_left = max(1, math.floor(len(group) * share / batches))
        group.last_worker = ws if group.states["released"] + group.states["waiting"] > 1 else None
        group.last_worker_tasks_left -= 1
        return ws

    def decide_worker_rootish_queuing_enabled(self) -> WorkerState | None:
        """Return the worker for the next root-ish task, or None when it is to wait in the queue."""
        ts, self._asking = self._asking, None
        if not self._roster.has_nodes:
            return self._original.decide_worker_rootish_queuing_enabled()
        s = self._scheduler
        pool = s.idle_task_count
        if self.withheld:
            self.release_withheld()
        if not pool:
            return None
        if not self._roster.heterogeneous:
            return self._next_free(pool)
        if ts is None and s.queued:
            ts = s.queued.peek()
        if ts is None or not self._known_long(ts):
            return self._next_free(pool)
        looked_at = self.sample_workers(pool)
        self.candidate_count = len(looked_at)
        return self._soonest_done(ts, self.estimate_duration(ts), looked_at)

    def _next_free(self, pool: Collection[WorkerState]) -> WorkerState | None:
        """Return the best node of `pool` with a free thread, else the least loaded of some: for short tasks."""
        self.candidate_count = min(len(pool), self._sample)
        if len(pool) == 1:
            return next(iter(pool))
        for ws in self._roster.ranking[: self._sample]:
            if len(ws.processing) < ws.nthreads and ws in pool:
                return ws
        return min(self.sample_workers(pool), key=self._least_loaded)

    @staticmethod
    def _known_long(ts: TaskState) -> bool:
        """Return whether it matters which free node runs `ts`; a duration that is a guess decides nothing."""
        prefix = ts.prefix
        return prefix.duration_average >= SHORT_TASK_DURATION or (
            prefix.duration_average < 0 and prefix.max_exec_time > 0
        )

    def _soonest_done(self, ts: TaskState, duration: float, looked_at: Collection[WorkerState]) -> WorkerState | None:
        """Return the worker that is done first, if the queue should not rather wait for a faster one."""
        best, best_key, best_done = None, (math.inf, math.inf), math.inf
        for ws in looked_at:
            place = self._places.get(ws.address)
            slowness = place.slowness if place is not None else 1.0
            done = (ws.occupancy / ws.nthreads + duration) * slowness
            key = (done + (place.penalty if place is not None else 0.0), done)
            # The penalty orders nodes of like speed; it must not make a slow node seem fast.
            if key < best_key:
                best, best_key, best_done = ws, key, done
        if best is not None and self._worth(best, best_done, duration, ts.state != "queued"):
            return best
        self._withhold()
        return None

    def _worth(self, ws: WorkerState, done: float, duration: float, unqueued: bool) -> bool:
        s = self._scheduler
        if not self._adapter.has_processing_tasks():
            return True
        place = self._places.get(ws.address)
        slowness = place.slowness if place is not None else 1.0
        waiting = self.estimate_queued_work() + duration * unqueued
        rest = estimate_makespan_without(
            s.total_occupancy + waiting,
            ws.occupancy,
            self._speed(),
            ws.nthreads / slowness,
        )
        if done <= rest:
            return True
        elsewhere = min(
            (
                (other.occupancy / other.nthreads + duration) * self._places[other.address].slowness
                for other in itertools.islice(self._roster.fastest, self._sample)
                if other is not ws and other in s.running
            ),
            default=math.inf,
        )
        return should_start(done, rest, elsewhere)

    def _speed(self) -> float:
        """Return the speed of all running workers' threads together, relative to the mean thread."""
        s = self._scheduler
        if len(self._places) > self._sample:
            return float(s.total_nthreads)
        running = (place for place in self._places.values() if place.worker in s.running)
        return sum((place.worker.nthreads / place.slowness for place in running), 0.0)

    def estimate_queued_work(self) -> float:
        """Return the seconds at mean speed of all that waits in the scheduler's queue."""
        s = self._scheduler
        if len(s.task_prefixes) > PREFIXES:
            return len(s.queued) * self.estimate_duration(s.queued.peek()) if s.queued else 0.0
        found = ((prefix, prefix.states["queued"]) for prefix in s.task_prefixes.values())
        return sum((count * self._adapter.get_prefix_duration(prefix) for prefix, count in found if count), 0.0)

    # ------------------------------------------------------------ the queue

    def stimulus_queue_slots_maybe_opened(self, *, stimulus_id: str) -> None:
        """Send queued tasks to workers with a free slot, as long as that ends the run sooner."""
        s = self._scheduler
        if not s.queued or not (s.idle_task_count or self.withheld):
            return
        if not self._roster.has_nodes:
            self._original.stimulus_queue_slots_maybe_opened(stimulus_id=stimulus_id)
            return
        while s.queued and (s.idle_task_count or self.withheld):
            self._asking = ts = s.queued.peek()
            s.transitions({ts.key: "processing"}, stimulus_id)
            if ts.state == "queued":
                return

    def _withhold(self) -> None:
        """Take the free workers out of Dask's sight until something changes: it must not see free slots and a queue."""
        pool = self._scheduler.idle_task_count
        self.withheld.update(pool)
        pool.clear()

    def release_withheld(self) -> None:
        """Let Dask see the fastest of the withheld workers again."""
        s = self._scheduler
        back = self.withheld if len(self.withheld) <= self._sample else self.sample_workers(self.withheld)
        for ws in list(back):
            self.withheld.discard(ws)
            if s.workers.get(ws.address) is ws:
                s.check_idle_saturated(ws)
