"""Work stealing as the mesh wants it: thieves that may run the task, are good nodes, and would be done sooner."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from dask.typing import Key
from distributed.scheduler import Scheduler, TaskState, WorkerState
from distributed.stealing import WorkStealing

from computemesh.scheduler_plugin.compat.patches import PatchSet
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.policy import PlacementPolicy
from computemesh.scheduler_plugin.recovery.attempts import DuplicateAttempts
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry


class StealingPolicy:
    """Overrides of Dask's work stealing."""

    def __init__(
        self,
        scheduler: Scheduler,
        stealing: Any,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        decisions: PlacementPolicy,
        shadows: DuplicateAttempts,
        on_freed: Callable[[], None],
        on_placed: Callable[[Key], None],
    ) -> None:
        self._on_freed, self._on_placed, self._shadows = on_freed, on_placed, shadows
        self._scheduler, self._stealing = scheduler, stealing
        self._roster, self._needs, self._decisions = roster, needs, decisions
        names = (
            "stealing_objective",
            "_get_thief",
            "_combined_occupancy",
            "move_task_request",
        )
        self._stock: dict[str, Any] = {name: getattr(stealing, name) for name in names}
        self._confirm = scheduler.stream_handlers["steal-response"]

    def install(self, overrides: PatchSet) -> None:
        """Put the overrides on."""
        for name, method in (
            ("stealing_objective", self.stealing_objective),
            ("_get_thief", self.get_thief),
            ("_combined_occupancy", self.combined_occupancy),
            ("move_task_request", self.move_task_request),
        ):
            overrides.method(self._stealing, name, method)
        overrides.entry(self._scheduler.stream_handlers, "steal-response", self.confirm)

    def combined_occupancy(self, ws: WorkerState, *, occupancies: Mapping[WorkerState, float]) -> float:
        """Return the seconds of work at `ws`, longer on a slow node."""
        seconds: float = self._stock["_combined_occupancy"](ws, occupancies=occupancies)
        place = self._roster.places.get(ws.address)
        return seconds * place.slowness if place is not None else seconds

    def stealing_objective(
        self, ts: TaskState, ws: WorkerState, *, occupancies: Mapping[WorkerState, float]
    ) -> tuple[float, ...]:
        """Return what the best thief has least of."""
        if not self._roster.awake:
            stock: tuple[float, ...] = self._stock["stealing_objective"](ts, ws, occupancies=occupancies)
            return stock
        cost, tie = self._cost(ts, ws, occupancies)
        return (len(ws.actors), cost, tie, ws.nbytes) if ts.actor else (cost, tie, ws.nbytes)

    def _cost(self, ts: TaskState, ws: WorkerState, occupancies: Mapping[WorkerState, float]) -> tuple[float, float]:
        backlog = self.combined_occupancy(ws, occupancies=occupancies) / ws.nthreads
        transfer = self._scheduler.get_comm_cost(ts, ws)
        return self._decisions.cost(ts, ws, backlog, transfer, self._decisions.duration(ts))

    def get_thief(
        self,
        scheduler: Scheduler,
        ts: TaskState,
        potential_thieves: set[WorkerState],
        *,
        occupancies: Mapping[WorkerState, float],
    ) -> WorkerState | None:
        """Return who should take `ts` over, or None."""
        need = self._needs.of.get(ts.key)
        if need is None and not self._roster.awake:
            return self._stock["_get_thief"](scheduler, ts, potential_thieves, occupancies=occupancies)
        valid = self._scheduler.valid_workers(ts)
        pool: set[WorkerState] = potential_thieves
        if valid is not None:
            pool = potential_thieves & valid
            if not pool and need is None and ts.loose_restrictions:
                pool = potential_thieves - self._roster.choosy
        if not pool:
            return None
        objective = partial(self.stealing_objective, ts, occupancies=occupancies)
        thief = min(self._decisions.sampled(pool), key=objective)
        victim = ts.processing_on
        if self._roster.uneven and victim is not None and not ts.actor:
            there = self.combined_occupancy(victim, occupancies=occupancies) / victim.nthreads
            if self._cost(ts, thief, occupancies)[0] >= there:
                return None
        return thief

    def move_task_request(self, ts: TaskState, victim: WorkerState, thief: WorkerState) -> str:
        """Ask the victim for `ts`; what the task needs is reserved at the thief from now on.

        A task that has shadows stays: the thief may be the very worker that runs one.
        """
        if ts.key in self._shadows.of:
            return "in-flight"
        asked: str = self._stock["move_task_request"](ts, victim, thief)
        if asked not in ("in-flight", "comm-closed") and isinstance(self._needs.of.get(ts.key), ConstraintClass):
            place = self._roster.places.get(thief.address)
            if place is not None:
                self._needs.hold(ts.key, place)
        return asked

    def confirm(self, **answer: Any) -> None:
        """Take the victim's answer; what the task has reserved at one of the two stays where the task is."""
        key = answer.get("key")
        ts = self._scheduler.tasks.get(key)
        asked = self._stealing.in_flight.get(ts)
        self._confirm(**answer)
        if asked is None or ts in self._stealing.in_flight:
            return  # it answers what nobody asks any more
        now = ts.processing_on
        if now is not None and now is not asked["victim"]:
            self._on_placed(key)
        if not isinstance(self._needs.of.get(key), ConstraintClass):
            return
        for ws in (asked["victim"], asked["thief"]):
            place = self._roster.places.get(ws.address)
            if ws is not now and place is not None:
                self._needs.release_at(key, place)
                self._scheduler.check_idle_saturated(ws)
        self._on_freed()


class Stealing:
    """Dask's work stealing on one scheduler, with `StealingPolicy` over it. What follows `overrides` is for them."""

    def __init__(self, scheduler: Scheduler, overrides: PatchSet, *for_thieves: Any) -> None:
        self._scheduler, self._overrides, self._for_thieves = scheduler, overrides, for_thieves
        self.extension = scheduler.extensions.get("stealing")
        """None where it is off."""

    def install(self) -> None:
        """Put the overrides on what there is."""
        if self.extension is not None:
            StealingPolicy(self._scheduler, self.extension, *self._for_thieves).install(self._overrides)

    def needed(self) -> Any:
        """Return Dask's work stealing, whose requests move tasks safely; where it is off, one that never balances."""
        if self.extension is None:
            scheduler = self._scheduler
            handlers, before = scheduler.stream_handlers, set(scheduler.plugins)
            self.extension = WorkStealing(scheduler)
            self._overrides.on_removal(lambda: handlers.pop("steal-response", None))
            for name in set(scheduler.plugins) - before:
                self._overrides.on_removal(partial(scheduler.plugins.pop, name, None))
            self.install()
        return self.extension
