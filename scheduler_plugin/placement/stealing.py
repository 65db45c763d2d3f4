"""Work stealing that respects task requirements, node scores and node speeds."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dask.typing import Key
from distributed.scheduler import Scheduler, SchedulerState, TaskState, WorkerState

from computemesh.scheduler_plugin.compat.stealing import Occupancies, StealingAdapter
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry


class StealingPolicy:
    """Overrides of Dask's work stealing. `on_freed` reports released resources, and `on_placed` a stolen task."""

    def __init__(
        self,
        scheduler: Scheduler,
        stealing: StealingAdapter,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        policy: PlacementPolicy,
        on_freed: Callable[[], None],
        on_placed: Callable[[Key], None],
    ) -> None:
        self._on_freed, self._on_placed = on_freed, on_placed
        self._scheduler, self._stealing = scheduler, stealing
        self._registry, self._constraints, self._policy = registry, constraints, policy

    def combined_occupancy(self, ws: WorkerState, *, occupancies: Occupancies) -> float:
        """Return the seconds of work assigned to `ws`, adjusted for its speed."""
        seconds: float = self._stealing.original_combined_occupancy(ws, occupancies=occupancies)
        info = self._registry.workers.get(ws.address)
        # `slowness` is a task's runtime on this node, relative to a node of mean speed.
        return seconds * info.slowness if info is not None else seconds

    def stealing_objective(self, ts: TaskState, ws: WorkerState, *, occupancies: Occupancies) -> tuple[float, ...]:
        """Return the sort key of a potential thief. Lower is better."""
        if not self._registry.has_nodes:
            return self._stealing.original_stealing_objective(ts, ws, occupancies=occupancies)
        cost, tiebreaker = self._estimate_cost(ts, ws, occupancies)
        return (len(ws.actors), cost, tiebreaker, ws.nbytes) if ts.actor else (cost, tiebreaker, ws.nbytes)

    def _estimate_cost(self, ts: TaskState, ws: WorkerState, occupancies: Occupancies) -> tuple[float, float]:
        backlog = self.combined_occupancy(ws, occupancies=occupancies) / ws.nthreads
        transfer = self._scheduler.get_comm_cost(ts, ws)
        return self._policy.estimate_cost(ts, ws, backlog, transfer, self._policy.estimate_duration(ts))

    def get_thief(
        self,
        scheduler: SchedulerState,
        ts: TaskState,
        potential_thieves: set[WorkerState],
        *,
        occupancies: Occupancies,
    ) -> WorkerState | None:
        """Return the worker that should steal `ts`, or None to leave the task where it is."""
        if self._registry.without_slots:
            # Dask lists these workers as idle. Removing them from its set ends the round if no other worker is idle.
            potential_thieves -= self._registry.without_slots
        constraint = self._constraints.by_key.get(ts.key)
        if constraint is None and not self._registry.has_nodes:
            return self._stealing.original_get_thief(scheduler, ts, potential_thieves, occupancies=occupancies)
        valid = self._scheduler.valid_workers(ts)
        pool: set[WorkerState] = potential_thieves
        if valid is not None:
            pool = potential_thieves & valid
            if not pool and constraint is None and ts.loose_restrictions:
                pool = potential_thieves - self._registry.restricted  # workers that accept only certain tasks
        if not pool:
            return None
        objective = partial(self.stealing_objective, ts, occupancies=occupancies)
        thief = min(self._policy.sample_workers(pool), key=objective)
        victim = ts.processing_on
        if self._registry.heterogeneous and victim is not None and not ts.actor:
            victim_backlog = self.combined_occupancy(victim, occupancies=occupancies) / victim.nthreads
            thief_cost, _ = self._estimate_cost(ts, thief, occupancies)
            if thief_cost >= victim_backlog:
                return None  # the task would not finish sooner
        return thief

    def on_steal_request(self, ts: TaskState, thief: WorkerState) -> None:
        """Reserve the task's resources on the thief."""
        if (info := self._registry.workers.get(thief.address)) is not None:
            self._constraints.reserve(ts.key, info)

    def on_steal_response(self, ts: TaskState, victim: WorkerState, thief: WorkerState) -> None:
        """Release the reservation on the worker that does not have the task."""
        if ts.processing_on is not None and ts.processing_on is not victim:
            self._on_placed(ts.key)
        if not isinstance(self._constraints.by_key.get(ts.key), ConstraintClass):
            return
        for ws in (victim, thief):
            info = self._registry.workers.get(ws.address)
            if ws is not ts.processing_on and info is not None:
                self._constraints.release_at(ts.key, info)
                self._scheduler.check_idle_saturated(ws)
        self._on_freed()
