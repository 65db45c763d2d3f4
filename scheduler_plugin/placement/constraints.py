"""Constrained tasks: which places each kind of task may go to, what it holds there, and who waits for what.

Tasks with the same options share one `ConstraintClass`, which holds their eligible workers and those with free
capacity. Both sets are updated incrementally, without a scan of all tasks.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from dask.typing import Key
from distributed.scheduler import WorkerState

from computemesh.models.node import Node
from computemesh.models.task_options import TaskOptions
from computemesh.placement.filters import allowlist_violation, unmet_requirements
from computemesh.protocol.dask_extensions import MIGRATABLE_EXECUTOR
from computemesh.scheduler_plugin.placement.resources import Reservation, try_reserve
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

HEADS = 64
"""Most kinds of waiting tasks that are tried when room has appeared."""


@dataclass(slots=True, eq=False)
class ConstraintClass:
    """All tasks of one spec. `slotted` ones wait for a free thread, as Dask's own root tasks do.

    `user` is whose they are where some owner's terms name that person, else empty.
    """

    options: TaskOptions
    needs_slot: bool
    user: str = ""
    version: int = -1
    eligible: set[WorkerState] = field(default_factory=set)
    """Workers that have what the spec asks when nothing else runs there."""
    free: set[WorkerState] = field(default_factory=set)
    """Those of them that have it now."""
    satisfiable: bool = False
    """Whether any node could ever run it, with a worker on it or not."""
    task_count: int = 0
    waiting: list[tuple[tuple[float, ...], int, Key]] = field(default_factory=list)
    """Heap of (priority, arrival, key)."""
    reported: bool = False
    """Whether it was said that no node can ever run it."""


@dataclass(slots=True, eq=False)
class BlockedTask:
    """A task that is run nowhere, and why."""

    error: Exception | None
    """What makes no sense in its spec; None: it may have ended too many workers, and that is being found out."""
    constraint: ConstraintClass | None = None
    """What it asked for before."""

    def __str__(self) -> str:
        if self.error is None:
            return "waits until it is known how the workers ended that had it"
        return f"was refused: {self.error}"


class ConstraintIndex:
    """The books of constrained tasks."""

    def __init__(self, roster: WorkerRegistry) -> None:
        self._roster = roster
        self._classes: dict[tuple[TaskOptions, bool, str], ConstraintClass] = {}
        self._arrivals = 0
        self._reserved_on: dict[Key, list[WorkerInfo]] = {}
        self.by_key: dict[Key, ConstraintClass | BlockedTask] = {}
        """By key, constrained and refused tasks only."""
        self.waiting: dict[Key, ConstraintClass] = {}
        """Constrained tasks that wait for room, by key."""

    # ------------------------------------------------------------ tasks come and go

    def add(self, key: Key, spec: TaskOptions, slotted: bool, user: str = "") -> ConstraintClass:
        """Note that `key` asks for `spec`; one that asked for it already keeps its place among those that wait."""
        known = self.by_key.get(key)
        if isinstance(known, ConstraintClass) and (known.options, known.needs_slot, known.user) == (
            spec,
            slotted,
            user,
        ):
            return known
        self.remove(key)
        need = self._classes.get((spec, slotted, user))
        if need is None:
            need = self._classes[spec, slotted, user] = ConstraintClass(spec, slotted, user)
        need.task_count += 1
        self.by_key[key] = need
        return need

    def reject(self, key: Key, error: Exception) -> None:
        """Note that what `key` asks makes no sense."""
        self.remove(key)
        self.by_key[key] = BlockedTask(error)

    def block(self, key: Key) -> None:
        """Have `key` run nowhere until `let_go`."""
        asked = self.by_key.get(key)
        self.remove(key)
        self.by_key[key] = BlockedTask(None, asked if isinstance(asked, ConstraintClass) else None)

    def unblock(self, key: Key) -> ConstraintClass | None:
        """Let `key` run again; return what it asks for, None for nothing."""
        held = self.by_key.get(key)
        if not isinstance(held, BlockedTask):
            # A later graph has named it meanwhile.
            return held
        self.remove(key)
        asked = held.constraint
        return None if asked is None else self.add(key, asked.options, asked.needs_slot, asked.user)

    def remove(self, key: Key) -> None:
        """Forget `key`."""
        need = self.by_key.pop(key, None)
        self.waiting.pop(key, None)
        if isinstance(need, ConstraintClass):
            need.task_count -= 1
            if not need.task_count:
                self._classes.pop((need.options, need.needs_slot, need.user), None)

    def get_classes(self) -> Iterable[ConstraintClass]:
        """Return the kinds of tasks there are."""
        return self._classes.values()

    # ------------------------------------------------------------ where they may go

    def get_free_workers(self, need: ConstraintClass) -> set[WorkerState]:
        """Return the workers that have room for one more task of this kind; not to be changed."""
        if need.version != self._roster.version:
            self._refresh(need)
        return need.free

    def is_satisfiable(self, need: ConstraintClass) -> bool:
        """Return whether any node that is known could ever run it."""
        if need.version != self._roster.version:
            self._refresh(need)
        return need.satisfiable

    def get_eligible_workers(self, need: ConstraintClass) -> set[WorkerState]:
        """Return the workers that could ever run it; not to be changed."""
        if need.version != self._roster.version:
            self._refresh(need)
        return need.eligible

    def _refresh(self, need: ConstraintClass) -> None:
        places = self._roster.workers.values()
        capsules = need.options.executor == "process" and any("process" in place.executors for place in places)
        able = [place for place in places if _able(place, need) and (not capsules or "process" in place.executors)]
        if need.options.needs_migratable_process:
            # Where none of them has capsules that travel, it runs all the same.
            able = [place for place in able if MIGRATABLE_EXECUTOR in place.executors] or able
        need.eligible = {place.worker for place in able}
        need.free = {place.worker for place in able if try_reserve(need.options.requirement, place.free) is not None}
        need.satisfiable = bool(able) or any(
            not unmet_requirements(need.options.requirement, node) and not check_allowlist(need, node)
            for node in self._roster.nodes.values()
        )
        need.version = self._roster.version

    # ------------------------------------------------------------ what they hold

    def reserve(self, key: Key, place: WorkerInfo) -> None:
        """Take what `key` needs at `place`, even beyond what is free: Dask has decided."""
        need = self.by_key.get(key)
        if not isinstance(need, ConstraintClass) or key in place.reservations:
            return
        requirement = need.options.requirement
        place.reservations[key] = try_reserve(requirement, place.free) or Reservation(requirement)
        self._reserved_on.setdefault(key, []).append(place)
        self._recount(place)

    def release(self, key: Key, but: WorkerInfo | None = None) -> list[WorkerInfo]:
        """Give back what `key` holds anywhere, except at `but`; return where."""
        places = self._reserved_on.pop(key, None)
        if places is None:
            return []
        freed = [place for place in places if place is not but]
        if len(freed) < len(places) and but is not None:
            self._reserved_on[key] = [but]
        for place in freed:
            if place.reservations.pop(key, None) is not None:
                self._recount(place)
        return freed

    def release_at(self, key: Key, place: WorkerInfo) -> None:
        """Give back what `key` holds at `place` alone."""
        if place.reservations.pop(key, None) is None:
            return
        left = [other for other in self._reserved_on.pop(key, ()) if other is not place]
        if left:
            self._reserved_on[key] = left
        self._recount(place)

    def has_reservations(self) -> bool:
        """Return whether anything is held anywhere."""
        return bool(self._reserved_on)

    def _recount(self, place: WorkerInfo) -> None:
        place.update_free_resources()
        worker = place.worker
        for need in self._classes.values():
            if need.version == self._roster.version and worker in need.eligible:
                if try_reserve(need.options.requirement, place.free) is not None:
                    need.free.add(worker)
                else:
                    need.free.discard(worker)

    # ------------------------------------------------------------ who waits

    def enqueue(self, key: Key, priority: tuple[float, ...]) -> None:
        """`key` found no room."""
        need = self.by_key.get(key)
        if isinstance(need, ConstraintClass) and key not in self.waiting:
            self._arrivals += 1
            heapq.heappush(need.waiting, (priority, self._arrivals, key))
            self.waiting[key] = need

    def dequeue(self, key: Key) -> None:
        """`key` waits no longer."""
        self.waiting.pop(key, None)

    def iter_startable(self, startable: Callable[[Key], bool]) -> Iterator[Key]:
        """Yield waiting keys to try, best priority first, while room lasts.

        A kind whose head could not be started (it still waits after its turn) is left alone this time. Each turn
        costs as much as there are kinds with room, at most `HEADS`.
        """
        open_kinds: list[tuple[tuple[float, ...], int, ConstraintClass]] = []
        for need in set(self.waiting.values()) if len(self.waiting) < HEADS else list(self._classes.values()):
            head = self._head(need, startable)
            if head is not None and self.get_free_workers(need):
                open_kinds.append((head[0], head[1], need))
        open_kinds = heapq.nsmallest(HEADS, open_kinds, key=lambda entry: entry[:2])
        heapq.heapify(open_kinds)
        while open_kinds:
            _, _, need = heapq.heappop(open_kinds)
            head = self._head(need, startable)
            if head is None:
                continue
            key = head[2]
            yield key
            if key not in self.waiting and (following := self._head(need, startable)) and self.get_free_workers(need):
                heapq.heappush(open_kinds, (following[0], following[1], need))

    def _head(
        self, need: ConstraintClass, startable: Callable[[Key], bool]
    ) -> tuple[tuple[float, ...], int, Key] | None:
        while need.waiting:
            key = need.waiting[0][2]
            if self.waiting.get(key) is need and startable(key):
                return need.waiting[0]
            heapq.heappop(need.waiting)
        return None


def check_allowlist(need: ConstraintClass | None, node: Node | None) -> str:
    """Return in words why a node's owner keeps this kind of task away; `need` None is a task that asks for nothing."""
    if node is None or not node.task_allowlist:
        return ""
    if need is None:
        return allowlist_violation(node.task_allowlist, "", "", "")
    return allowlist_violation(node.task_allowlist, need.options.requirement.pool, need.options.executor, need.user)


def _able(place: WorkerInfo, need: ConstraintClass) -> bool:
    if check_allowlist(need, place.node):
        return False
    if not need.options.requirement:
        return True
    return place.node is not None and not unmet_requirements(need.options.requirement, place.node)
