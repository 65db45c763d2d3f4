"""Which running tasks go elsewhere for the mesh's sake: one that waits needs their room, or a faster machine is idle.

Only tasks that can move take part (`moving`), and none is ended for it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice

from dask.typing import Key
from distributed.scheduler import Scheduler

from computemesh.models.node import NodeInfo
from computemesh.models.requirements import Requirement
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.resources import Reservation, compute_free_resources, try_reserve
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

PATIENCE = 10.0
"""Seconds that a task waits before others make room for it: most room comes by itself."""
FASTER = 1.5
"""How many times as fast a machine must be for which a task leaves its own."""
WORTH = 30.0
"""Seconds by which it must be done sooner there."""
REST = 120.0
"""Seconds until a task that has moved so may be asked again."""
LOOKED_AT = 8
"""Most tasks a second of which it is asked whether a faster machine takes them."""

MigrationProposal = tuple[Key, WorkerInfo, str]
"""Key of a task, where it goes, and why."""


def gain(ran: float, here: float, there: float) -> float:
    """Return by how many seconds a task is done sooner that leaves a machine of one slowness for one of another.

    It has run for `ran` seconds. As nobody knows for how long it will, it is taken to be half done.
    """
    return ran * (1 - there / here)


def in_the_way(
    requirement: Requirement, facts: NodeInfo, holds: Mapping[Key, Reservation], movable: Collection[Key]
) -> list[Key]:
    """Return who must leave a node so that a task with this `requirement` fits there; empty if that does not help.

    `holds` is what all tasks there hold, by key, and `movable` are those of them that can leave. One goes alone if that
    is enough, the smallest such.
    """

    def fits(gone: Collection[Key]) -> bool:
        left = [hold for key, hold in holds.items() if key not in gone]
        return try_reserve(requirement, compute_free_resources(facts, left)) is not None

    smallest_first = sorted(
        (key for key in movable if key in holds),
        key=lambda key: (holds[key].requirement.ram, holds[key].requirement.cpu),
    )
    if not fits(smallest_first):
        return []
    for key in smallest_first:
        if fits([key]):
            return [key]
    gone = list(smallest_first)
    for key in smallest_first:
        if fits([other for other in gone if other != key]):
            gone.remove(key)
    return gone


class Rebalancer:
    """Looks for such tasks on one scheduler.

    `where` are the workers of the tasks that can move, as addresses by key; `elsewhere` returns where one could go
    at once, None for nowhere.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        roster: WorkerRegistry,
        needs: ConstraintIndex,
        where: Callable[[], Mapping[Key, str]],
        elsewhere: Callable[[Key], WorkerInfo | None],
    ) -> None:
        self._scheduler, self._roster, self._needs = scheduler, roster, needs
        self._where, self._elsewhere = where, elsewhere
        self.held: Collection[Key] = ()
        """Tasks that somebody has paused or slowed where they are, by key."""
        self._since: dict[ConstraintClass, float] = {}
        """Since when nobody has room for a kind of task that waits."""
        self._asked: dict[Key, float] = {}
        """When a task was sent elsewhere for the mesh's sake, by key."""

    def look(self, now: float) -> Iterator[MigrationProposal]:
        """Yield what should move now; each is to be begun before the next is asked for."""
        # Many tasks of a kind may wait, and each kind is asked about once.
        full = {need for need in set(self._needs.waiting.values()) if not self._needs.get_free_workers(need)}
        self._since = {need: self._since.get(need, now) for need in full}
        movable = self._where()
        self._asked = {key: when for key, when in self._asked.items() if key in movable and now - when < REST}
        free = {key: address for key, address in movable.items() if key not in self._asked and key not in self.held}
        if not free:
            return
        for need, since in self._since.items():
            if now - since >= PATIENCE:
                yield from self._noted(now, self._make_room(need, free))
        if not self._needs.waiting and not self._scheduler.queued and self._roster.heterogeneous:
            yield from self._noted(now, self._to_faster(free))

    def _noted(self, now: float, moves: Iterator[MigrationProposal]) -> Iterator[MigrationProposal]:
        for move in moves:
            self._asked[move[0]] = now
            yield move

    def _make_room(self, need: ConstraintClass, movable: Mapping[Key, str]) -> Iterator[MigrationProposal]:
        """Have as few tasks as possible leave one machine, if all of them have somewhere to go."""
        ways: list[tuple[int, int, int, WorkerInfo, list[Key]]] = []
        for place in self._roster.workers.values():
            if place.worker in need.eligible and not place.unschedulable_reasons and place.node is not None:
                there = [key for key, address in movable.items() if address == place.address]
                gone = in_the_way(need.options.requirement, place.node.info, place.reservations, there)
                if gone:
                    size = sum(place.reservations[key].requirement.ram for key in gone)
                    ways.append((len(gone), size, len(ways), place, gone))
        for _, _, _, place, gone in sorted(ways):
            if all(self._elsewhere(key) is not None for key in gone):
                for key in gone:
                    if (target := self._elsewhere(key)) is not None:
                        yield key, target, f"a task waits for its room on {place.name}"
                return

    def _to_faster(self, movable: Mapping[Key, str]) -> Iterator[MigrationProposal]:
        """Have tasks that have run for long leave slow machines while much faster ones have nothing to do."""
        places, idle = self._roster.workers, self._scheduler.idle_task_count
        best = next((places[ws.address].slowness for ws in self._roster.fastest if ws in idle), None)
        if best is None:
            return
        gains: list[tuple[float, int, Key]] = []
        for key, address in movable.items():
            place, ts = places.get(address), self._scheduler.tasks.get(key)
            if ts is not None and place is not None and place.slowness >= FASTER * best:
                saved = gain(place.worker.executing.get(ts, 0.0), place.slowness, best)
                if saved >= WORTH:
                    gains.append((-saved, len(gains), key))
        for _, _, key in islice(sorted(gains), LOOKED_AT):
            place, target = places[movable[key]], self._elsewhere(key)
            if target is not None and place.slowness >= FASTER * target.slowness:
                times = place.slowness / target.slowness
                yield key, target, f"{target.name} is {times:.1f} times as fast and has nothing to do"
