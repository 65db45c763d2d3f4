"""Index of constrained tasks: their eligible workers, resource reservations and wait queues.

Tasks with the same options share one `ConstraintClass`, which caches their eligible workers and those with free
capacity. Both sets are updated incrementally, without a scan of all tasks.
A task is *constrained* if it has requirements, replicas or its own process. A node's *allowlist* names the
users, pools and executors that its owner accepts.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from dask.typing import Key
from distributed.scheduler import WorkerState

from computemesh.models.task_options import TaskOptions
from computemesh.placement.filters import unmet_requirements
from computemesh.protocol.dask_extensions import MIGRATABLE_EXECUTOR
from computemesh.scheduler_plugin.placement.resources import Reservation, try_reserve
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MAX_CLASSES_PER_PASS = 64
"""Maximum number of constraint classes that are tried when resources become free."""


@dataclass(slots=True, eq=False)
class ConstraintClass:
    """State shared by all tasks with the same options."""

    options: TaskOptions
    needs_slot: bool
    """Whether the tasks wait for a free slot, like Dask's root tasks."""
    version: int = -1
    """The registry version for which `eligible`, `free` and `satisfiable` were computed."""
    eligible: set[WorkerState] = field(default_factory=set)
    """Workers that meet the requirements when idle."""
    free: set[WorkerState] = field(default_factory=set)
    """Eligible workers that have enough free resources now."""
    satisfiable: bool = False
    """Whether any known node meets the requirements, even one without a worker."""
    task_count: int = 0
    waiting: list[tuple[tuple[float, ...], int, Key]] = field(default_factory=list)
    """Heap of (priority, arrival, key)."""
    reported: bool = False
    """Whether the tasks have been reported as unschedulable."""


@dataclass(slots=True, eq=False)
class BlockedTask:
    """A task that must not be placed on any worker."""

    error: Exception | None
    """The error in the task's options, or None if `FailureAttribution` blocked the task."""
    constraint: ConstraintClass | None = None
    """The class to restore when the task is unblocked."""

    def __str__(self) -> str:
        if self.error is None:
            return "is blocked until the cause of its worker failures is known"
        return f"was rejected: {self.error}"


class ConstraintIndex:
    """Tracks the constraint class, reservations and queue position of each constrained task."""

    def __init__(self, registry: WorkerRegistry) -> None:
        self._registry = registry
        self._classes: dict[tuple[TaskOptions, bool], ConstraintClass] = {}
        self._arrivals = 0
        self._reserved_on: dict[Key, list[WorkerInfo]] = {}
        self.by_key: dict[Key, ConstraintClass | BlockedTask] = {}
        """Constrained and blocked tasks. Other tasks have no entry."""
        self.waiting: dict[Key, ConstraintClass] = {}
        """Tasks that wait for free resources."""

    # Tasks

    def add(self, key: Key, options: TaskOptions, needs_slot: bool) -> ConstraintClass:
        """Assign a task to its class. If the class is unchanged, the task keeps its queue position."""
        class_key = options, needs_slot
        current = self.by_key.get(key)
        if isinstance(current, ConstraintClass) and (current.options, current.needs_slot) == class_key:
            return current
        self.remove(key)
        constraint = self._classes.get(class_key)
        if constraint is None:
            constraint = self._classes[class_key] = ConstraintClass(options, needs_slot)
        constraint.task_count += 1
        self.by_key[key] = constraint
        return constraint

    def reject(self, key: Key, error: Exception) -> None:
        """Block a task whose options are invalid."""
        self.remove(key)
        self.by_key[key] = BlockedTask(error)

    def block(self, key: Key) -> None:
        """Prevent a task from being placed until `unblock` is called."""
        previous = self.by_key.get(key)
        self.remove(key)
        self.by_key[key] = BlockedTask(None, previous if isinstance(previous, ConstraintClass) else None)

    def unblock(self, key: Key) -> ConstraintClass | None:
        """Allow a task to be placed again. Return its class, or None if it is unconstrained."""
        entry = self.by_key.get(key)
        if not isinstance(entry, BlockedTask):
            # A later graph has already reclassified the task.
            return entry
        self.remove(key)
        previous = entry.constraint
        return None if previous is None else self.add(key, previous.options, previous.needs_slot)

    def remove(self, key: Key) -> None:
        """Remove a task, and its class if that becomes empty."""
        constraint = self.by_key.pop(key, None)
        self.waiting.pop(key, None)
        if isinstance(constraint, ConstraintClass):
            constraint.task_count -= 1
            if not constraint.task_count:
                self._classes.pop((constraint.options, constraint.needs_slot), None)

    def get_classes(self) -> Iterable[ConstraintClass]:
        """Return all classes that have tasks."""
        return self._classes.values()

    # Eligible workers

    def get_free_workers(self, constraint: ConstraintClass) -> set[WorkerState]:
        """Return the workers with resources for another task of this class. Do not modify the set."""
        if constraint.version != self._registry.version:
            self._refresh(constraint)
        return constraint.free

    def is_satisfiable(self, constraint: ConstraintClass) -> bool:
        """Return whether any known node meets the requirements."""
        if constraint.version != self._registry.version:
            self._refresh(constraint)
        return constraint.satisfiable

    def get_eligible_workers(self, constraint: ConstraintClass) -> set[WorkerState]:
        """Return the workers that meet the requirements when idle. Do not modify the set."""
        if constraint.version != self._registry.version:
            self._refresh(constraint)
        return constraint.eligible

    def _refresh(self, constraint: ConstraintClass) -> None:
        workers = self._registry.workers.values()
        # If no worker has the process executor, as on a plain Dask cluster, the tasks run in threads.
        has_process_executor = ("process" in info.executors for info in workers)
        needs_process = constraint.options.executor == "process" and any(has_process_executor)
        eligible = [
            info
            for info in workers
            if self._is_eligible(info, constraint.options) and (not needs_process or "process" in info.executors)
        ]
        if constraint.options.needs_migratable_process:
            # Migration support is only a preference.
            eligible = [
                info for info in eligible if MIGRATABLE_EXECUTOR in info.executors and info.has_slots
            ] or eligible
        constraint.eligible = {info.worker for info in eligible}
        constraint.free = {info.worker for info in eligible if info.has_room(constraint.options.requirement)}
        constraint.satisfiable = bool(eligible) or any(
            self._registry.can_run(constraint.options, node) for node in self._registry.nodes.values()
        )
        constraint.version = self._registry.version

    def _is_eligible(self, info: WorkerInfo, options: TaskOptions) -> bool:
        if self._registry.check_allowlist(options, info.node):
            return False
        if not options.requirement:
            return True
        return info.node is not None and not unmet_requirements(options.requirement, info.node)

    # Reservations

    def reserve(self, key: Key, info: WorkerInfo) -> None:
        """Reserve a task's resources on a worker. This may overcommit, because the placement is already final."""
        constraint = self.by_key.get(key)
        if not isinstance(constraint, ConstraintClass) or key in info.reservations:
            return
        requirement = constraint.options.requirement
        info.reservations[key] = try_reserve(requirement, info.free) or Reservation(requirement)
        self._reserved_on.setdefault(key, []).append(info)
        self._update_free_workers(info)

    def release(self, key: Key) -> list[WorkerInfo]:
        """Release all reservations of a task. Return the affected workers."""
        workers = self._reserved_on.pop(key, [])
        for info in workers:
            if info.reservations.pop(key, None) is not None:
                self._update_free_workers(info)
        return workers

    def release_at(self, key: Key, info: WorkerInfo) -> None:
        """Release a task's reservation on one worker."""
        if info.reservations.pop(key, None) is None:
            return
        remaining = [other for other in self._reserved_on.pop(key, ()) if other is not info]
        if remaining:
            self._reserved_on[key] = remaining
        self._update_free_workers(info)

    def has_reservations(self) -> bool:
        """Return whether any task has reserved resources."""
        return bool(self._reserved_on)

    def _update_free_workers(self, info: WorkerInfo) -> None:
        info.update_free_resources()
        worker = info.worker
        for constraint in self._classes.values():
            if constraint.version == self._registry.version and worker in constraint.eligible:
                if info.has_room(constraint.options.requirement):
                    constraint.free.add(worker)
                else:
                    constraint.free.discard(worker)

    # Wait queues

    def enqueue(self, key: Key, priority: tuple[float, ...]) -> None:
        """Queue a task until resources become free."""
        constraint = self.by_key.get(key)
        if isinstance(constraint, ConstraintClass) and key not in self.waiting:
            self._arrivals += 1
            heapq.heappush(constraint.waiting, (priority, self._arrivals, key))
            self.waiting[key] = constraint

    def dequeue(self, key: Key) -> None:
        """Mark a task as no longer waiting. Its heap entry is removed lazily."""
        self.waiting.pop(key, None)

    def iter_startable(self, is_startable: Callable[[Key], bool]) -> Iterator[Key]:
        """Yield waiting tasks in priority order while their classes have free workers.

        The caller tries to start each task. If the task still waits afterward, the rest of its class is skipped.
        """
        ready: list[tuple[tuple[float, ...], int, ConstraintClass]] = []
        few_waiting = len(self.waiting) < MAX_CLASSES_PER_PASS  # otherwise, scanning all classes is cheaper
        for constraint in set(self.waiting.values()) if few_waiting else list(self._classes.values()):
            head = self._peek(constraint, is_startable)
            if head is not None and self.get_free_workers(constraint):
                priority, arrival, _ = head
                ready.append((priority, arrival, constraint))
        ready = heapq.nsmallest(MAX_CLASSES_PER_PASS, ready, key=lambda entry: entry[:2])
        heapq.heapify(ready)
        while ready:
            _, _, constraint = heapq.heappop(ready)
            head = self._peek(constraint, is_startable)
            if head is None:
                continue
            _, _, key = head
            yield key
            started = key not in self.waiting
            if started and (head := self._peek(constraint, is_startable)) and self.get_free_workers(constraint):
                priority, arrival, _ = head
                heapq.heappush(ready, (priority, arrival, constraint))

    def _peek(
        self, constraint: ConstraintClass, is_startable: Callable[[Key], bool]
    ) -> tuple[tuple[float, ...], int, Key] | None:
        while constraint.waiting:
            key = constraint.waiting[0][2]
            if self.waiting.get(key) is constraint and is_startable(key):
                return constraint.waiting[0]
            heapq.heappop(constraint.waiting)
        return None
