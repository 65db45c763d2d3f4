"""Proposes migrations that free capacity for a waiting task or use a faster idle node.

Only migratable tasks are considered. Rebalancing never kills a task.
A *constraint class* groups the tasks with the same options. A node's *slowness* is a task's runtime there,
relative to a node of mean speed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping

from dask.typing import Key
from distributed.scheduler import Scheduler

from computemesh.models.node import NodeInfo
from computemesh.models.requirements import Requirement
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.resources import Reservation, compute_free_resources, try_reserve
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MIN_WAIT = 10.0
"""Seconds that a task waits before others migrate for it. Capacity usually becomes free sooner."""
MIN_SPEEDUP = 1.5
MIN_GAIN = 30.0
"""Seconds that a migration to a faster node must save."""
COOLDOWN = 120.0
"""Seconds before the same task is proposed again."""
MAX_CANDIDATES = 8
"""Tasks to consider for a faster node in each round."""

MigrationProposal = tuple[Key, WorkerInfo, str]
"""Task key, target and reason."""


def estimate_gain(runtime: float, source_slowness: float, target_slowness: float) -> float:
    """Estimate the seconds that a migration saves, assuming that the task is half done after `runtime` seconds."""
    return runtime * (1 - target_slowness / source_slowness)


def find_blocking_tasks(
    requirement: Requirement, info: NodeInfo, reservations: Mapping[Key, Reservation], migratable: Collection[Key]
) -> list[Key]:
    """Return the tasks that must leave a node for `requirement` to fit, or an empty list if none would help.

    `reservations` covers all tasks on the node. If one task is enough, the smallest such task is chosen.
    """

    def fits(to_migrate: Collection[Key]) -> bool:
        remaining = [reservation for key, reservation in reservations.items() if key not in to_migrate]
        return try_reserve(requirement, compute_free_resources(info, remaining)) is not None

    smallest_first = sorted(
        (key for key in migratable if key in reservations),
        key=lambda key: (reservations[key].requirement.ram, reservations[key].requirement.cpu),
    )
    if not fits(smallest_first):
        return []
    for key in smallest_first:
        if fits([key]):
            return [key]
    to_migrate = list(smallest_first)  # start with all tasks, and let each stay if the requirement still fits
    for key in smallest_first:
        if fits([other for other in to_migrate if other != key]):
            to_migrate.remove(key)
    return to_migrate


class Rebalancer:
    """Finds migrations that improve the use of the cluster.

    `get_candidates` and `find_target` are the methods of `TargetSelector`.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        registry: WorkerRegistry,
        constraints: ConstraintIndex,
        get_candidates: Callable[[], Mapping[Key, str]],
        find_target: Callable[[Key], WorkerInfo | None],
    ) -> None:
        self._scheduler, self._registry, self._constraints = scheduler, registry, constraints
        self._get_candidates, self._find_target = get_candidates, find_target
        self.throttled: Collection[Key] = ()
        """Tasks that a user paused or throttled. They are not rebalanced."""
        self._blocked_since: dict[ConstraintClass, float] = {}
        self._proposed_at: dict[Key, float] = {}

    def propose(self, now: float) -> Iterator[MigrationProposal]:
        """Yield migrations. The caller must start each one before it requests the next."""
        # Check each constraint class once, because many tasks can share it.
        blocked = {
            constraint
            for constraint in set(self._constraints.waiting.values())
            if not self._constraints.get_free_workers(constraint)
        }
        self._blocked_since = {constraint: self._blocked_since.get(constraint, now) for constraint in blocked}
        migratable = self._get_candidates()
        self._proposed_at = {
            key: timestamp
            for key, timestamp in self._proposed_at.items()
            if key in migratable and now - timestamp < COOLDOWN
        }
        candidates = {
            key: address
            for key, address in migratable.items()
            if key not in self._proposed_at and key not in self.throttled
        }
        if not candidates:
            return
        for constraint, since in self._blocked_since.items():
            if now - since >= MIN_WAIT:
                yield from self._record(now, self._free_capacity(constraint, candidates))
        if not self._constraints.waiting and not self._scheduler.queued and self._registry.heterogeneous:
            yield from self._record(now, self._use_faster_nodes(candidates))

    def _record(self, now: float, proposals: Iterator[MigrationProposal]) -> Iterator[MigrationProposal]:
        for proposal in proposals:
            self._proposed_at[proposal[0]] = now
            yield proposal

    def _free_capacity(self, constraint: ConstraintClass, migratable: Mapping[Key, str]) -> Iterator[MigrationProposal]:
        """Migrate the fewest possible tasks from one node, provided that all of them have a target."""
        plans: list[tuple[int, int, int, WorkerInfo, list[Key]]] = []
        for info in self._registry.workers.values():
            if info.worker in constraint.eligible and not info.unschedulable_reasons and info.node is not None:
                keys = [key for key, address in migratable.items() if address == info.address]
                to_migrate = find_blocking_tasks(
                    constraint.options.requirement, info.node.info, info.reservations, keys
                )
                if to_migrate:
                    size = sum(info.reservations[key].requirement.ram for key in to_migrate)
                    plans.append((len(to_migrate), size, len(plans), info, to_migrate))  # the index breaks ties
        for _, _, _, info, to_migrate in sorted(plans):
            if all(self._find_target(key) is not None for key in to_migrate):
                for key in to_migrate:
                    if (target := self._find_target(key)) is not None:
                        yield key, target, f"a waiting task needs the capacity on {info.name}"
                return

    def _use_faster_nodes(self, migratable: Mapping[Key, str]) -> Iterator[MigrationProposal]:
        workers, idle = self._registry.workers, self._scheduler.idle_task_count
        best = next((workers[ws.address].slowness for ws in self._registry.fastest if ws in idle), None)
        if best is None:
            return
        gains: dict[Key, float] = {}
        for key, address in migratable.items():
            info, ts = workers.get(address), self._scheduler.tasks.get(key)
            if ts is not None and info is not None and info.slowness >= MIN_SPEEDUP * best:
                gain = estimate_gain(info.worker.executing.get(ts, 0.0), info.slowness, best)
                if gain >= MIN_GAIN:
                    gains[key] = gain
        for key in sorted(gains, key=lambda key: -gains[key])[:MAX_CANDIDATES]:
            info, target = workers[migratable[key]], self._find_target(key)
            if target is not None and info.slowness >= MIN_SPEEDUP * target.slowness:
                speedup = info.slowness / target.slowness
                yield key, target, f"{target.name} is {speedup:.1f} times as fast and idle"
