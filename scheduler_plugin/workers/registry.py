"""Registry of Dask workers and their nodes.

Eligibility, scores and relative speeds are computed when node data arrives, which keeps task placement fast.

A *duplicate attempt* runs a task on an additional worker at the same time (see `recovery.attempts`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields
from operator import attrgetter

from dask.typing import Key
from distributed.scheduler import TaskState, WorkerState

from computemesh.models.node import Node
from computemesh.models.requirements import Requirement
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS, TaskOptions
from computemesh.placement.filters import (
    EligibilityLimits,
    allowlist_violation,
    unmet_requirements,
    unschedulable_reasons,
)
from computemesh.placement.scoring import MaxCapacity, NodeScore, ScoreWeights, max_capacity, penalty, score
from computemesh.protocol.dask_extensions import PREFER_PROCESS_ANNOTATION
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.placement.resources import (
    FreeResources,
    Reservation,
    compute_free_resources,
    try_reserve,
)
from computemesh.scheduler_plugin.placement.speed_model import SpeedModel

_get_score_values: Callable[[NodeScore], tuple[float, ...]] = attrgetter(
    *(score_field.name for score_field in fields(NodeScore))
)
SPEED_TOLERANCE = 0.05
"""Relative speed difference above which the cluster counts as heterogeneous."""
MAX_KNOWN_ADDRESSES = 10_000


@dataclass(slots=True, eq=False)
class WorkerInfo:
    """A Dask worker and the placement state derived from its node."""

    worker: WorkerState
    address: str
    name: str
    reported_status: str = "running"
    """Status that the worker itself last reported."""
    max_threads: int = field(init=False)
    """Threads that the worker has. ``worker.nthreads`` is limited to the node's slots, but is at least 1."""
    has_slots: bool = True
    """A worker without slots gets no new tasks. It stays ``running``, so that it can still receive data."""
    applied_capacity: tuple[int, bool] = (0, False)
    """The threads, and whether the worker was restricted, when `SlotTracker` last updated it."""
    node: Node | None = None
    unschedulable_reasons: tuple[str, ...] = ()
    score: NodeScore | None = None
    score_values: tuple[float, ...] = ()
    """The fields of `score`, for the placement history. The garbage collector does not track tuples of numbers."""
    penalty: float = 0.0
    """Seconds added to the estimated finish time of a task. A lower score gives a higher penalty."""
    slowness: float = 1.0
    """How many times longer a task takes here than on a node of mean speed."""
    heterogeneous: bool = False
    """Copy of `WorkerRegistry.heterogeneous`."""
    executors: tuple[str, ...] = ()  # supported ways to run a task besides threads, such as "process"
    free: FreeResources = field(default_factory=FreeResources)
    reservations: dict[Key, Reservation] = field(default_factory=dict)
    extra_slots: int = 0
    """Additional slots occupied by multi-core tasks."""
    duplicate_slots: int = 0
    """Slots occupied by duplicate attempts, which Dask does not track."""

    def __post_init__(self) -> None:
        self.max_threads = self.worker.nthreads

    def has_room(self, requirement: Requirement) -> bool:
        """Return whether the worker has slots, and enough free resources for `requirement`."""
        return self.has_slots and try_reserve(requirement, self.free) is not None

    def update_free_resources(self) -> None:
        """Recompute `free` and `extra_slots` from the reservations."""
        reservations = self.reservations.values()
        if (node := self.node) is None:
            self.free = FreeResources()
        else:
            # With all slots, tasks may also use a fraction of a core that has no slot of its own.
            max_cores = math.inf if node.slots is None or node.slots >= self.max_threads else node.slots
            self.free = compute_free_resources(node.info, reservations, max_cores)
        self.extra_slots = sum(reservation.extra_slots for reservation in reservations)


@dataclass(slots=True)
class WorkerRegistry:
    """All workers and nodes. `on_change` is called with the affected workers after each change."""

    limits: EligibilityLimits
    weights: ScoreWeights
    speeds: SpeedModel
    on_change: Callable[[list[WorkerInfo]], None]
    user: str = ""
    """The user whom the cluster belongs to. Empty on a cluster without a driver."""
    nodes: dict[str, Node] = field(default_factory=dict)
    workers: dict[str, WorkerInfo] = field(default_factory=dict)
    """By worker address."""
    version: int = 0  # increases with each change, which invalidates the caches of `ConstraintIndex`
    has_nodes: bool = False
    """Whether any node is known. Otherwise, Dask's own placement applies."""
    has_process_only_node: bool = False
    """Whether the owner of any node allows task processes, but no tasks in threads."""
    heterogeneous: bool = False
    """Whether the nodes differ in speed."""
    ranking: list[WorkerState] = field(default_factory=list)
    """Workers of known nodes, best first."""
    fastest: list[WorkerState] = field(default_factory=list)
    """Workers, fastest first."""
    mean_speed: float = 1.0
    """In the unit of the benchmark, weighted by threads."""
    restricted: set[WorkerState] = field(default_factory=set)
    """Workers that must not get unconstrained tasks, because they lack slots or because of an allowlist."""
    without_slots: set[WorkerState] = field(default_factory=set)
    node_names: dict[str, str] = field(default_factory=dict)
    """Node names by the addresses of current and recent workers."""
    forced_reasons: dict[str, str] = field(default_factory=dict)
    """Reasons given to `set_unschedulable`, by node name."""
    _nodes_with_processes: set[str] = field(default_factory=set)
    """Nodes whose latest worker has the process executor. The tasks of a disconnected worker keep running."""
    _max_capacity: MaxCapacity = field(default_factory=MaxCapacity)

    def set_nodes(self, nodes: Iterable[Node]) -> None:
        """Replace all nodes."""
        by_name = {node.name: node for node in nodes}
        self.update_nodes(by_name.values(), self.nodes.keys() - by_name.keys())

    def update_nodes(self, nodes: Iterable[Node], removed: Iterable[str] = ()) -> None:
        """Add or update `nodes`, and remove the nodes named in `removed`."""
        changed = {node.name: node for node in nodes}
        removed_names = frozenset(removed)
        self.nodes = {name: node for name, node in self.nodes.items() if name not in removed_names} | changed
        self.has_nodes = bool(self.nodes)
        self.has_process_only_node = any(node.task_allowlist.executors == ("process",) for node in self.nodes.values())
        self.speeds.benchmarks, self.speeds.default_speed = _collect_benchmarks(self.nodes.values())
        self.speeds.seed({node.name: node.speed for node in changed.values()})
        self.speeds.prune(self.nodes)
        previous_capacity, self._max_capacity = self._max_capacity, max_capacity(self.nodes.values())
        # Scores are relative to the largest capacity in the cluster, so a change to it affects all workers.
        affected = [
            info
            for info in self.workers.values()
            if self._max_capacity != previous_capacity or info.name in changed or info.name in removed_names
        ]
        self._apply_change(affected)

    def add(self, info: WorkerInfo) -> None:
        """Register a worker."""
        self.workers[info.address] = info
        self._record_executors(info)
        self.node_names[info.address] = info.name
        if len(self.node_names) > MAX_KNOWN_ADDRESSES + len(self.workers):
            del self.node_names[next(address for address in self.node_names if address not in self.workers)]
        self._apply_change([info])

    def remove(self, address: str) -> WorkerInfo | None:
        """Remove and return a worker, or return None if it is unknown."""
        info = self.workers.pop(address, None)
        if info is not None:
            self.restricted.discard(info.worker)
            self.without_slots.discard(info.worker)
            self._apply_change([])
        return info

    def set_executors(self, info: WorkerInfo, executors: tuple[str, ...]) -> None:
        """Update the executors that a worker supports."""
        if executors != info.executors:
            info.executors = executors
            self._record_executors(info)
            self.version += 1
            self.on_change([info])

    def _record_executors(self, info: WorkerInfo) -> None:
        if "process" in info.executors:
            self._nodes_with_processes.add(info.name)
        else:
            self._nodes_with_processes.discard(info.name)

    def set_unschedulable(self, name: str, reason: str) -> None:
        """Mark a node as unschedulable regardless of its state. An empty `reason` clears the mark."""
        if reason:
            self.forced_reasons[name] = reason
        else:
            self.forced_reasons.pop(name, None)
        affected = [info for info in self.workers.values() if info.name == name]
        self._apply_change(affected)

    def get_by_name(self, name: str) -> WorkerInfo | None:
        """Return the worker of node `name`, if it has one."""
        return next((info for info in self.workers.values() if info.name == name), None)

    def check_allowlist(self, options: TaskOptions, node: Node | None) -> str:
        """Return why the node's allowlist rejects a task with these options, or an empty string."""
        if node is None or not node.task_allowlist:
            return ""
        return allowlist_violation(node.task_allowlist, options.requirement.pool, options.executor, self.user)

    def runs_in_process(self, ts: TaskState, name: str) -> bool:
        """Return whether an attempt of `ts` on node `name` has a task process, which can be killed."""
        annotations = ts.annotations or {}
        if "executor" in annotations or PREFER_PROCESS_ANNOTATION not in annotations:
            return annotations.get("executor") == "process"
        node = self.nodes.get(name)
        if (node is not None and not node.task_allowlist.allows_executor("process")) or getattr(
            ts.run_spec, "is_coro", False
        ):
            return False
        return name in self._nodes_with_processes

    def can_run(self, options: TaskOptions, node: Node) -> bool:
        """Return whether a task with these options could run on the node, once the node is available and allocated."""
        return not (
            node.rejection_reason
            or unmet_requirements(options.requirement, node)
            or self.check_allowlist(options, node)
        )

    def is_available(self, node: Node) -> bool:
        """Return whether the node's state allows new tasks. The node may still lack a worker or slots."""
        return not self.get_unschedulable_reasons(node.name)

    def get_unschedulable_reasons(self, name: str) -> tuple[str, ...]:
        """Return why the state of node `name` allows no new tasks."""
        node, forced = self.nodes.get(name), self.forced_reasons.get(name)
        return (*((forced,) if forced else ()), *(unschedulable_reasons(node, self.limits) if node is not None else ()))

    def restore_threads(self) -> None:
        """Remove the limits that slots have set on the workers' threads."""
        for info in self.workers.values():
            self._apply_slots(info, None)

    def _apply_slots(self, info: WorkerInfo, slots: int | None) -> None:
        ws = info.worker
        info.has_slots = slots != 0
        if info.has_slots:
            self.without_slots.discard(ws)
        else:
            self.without_slots.add(ws)
        # Dask and other libraries divide by the number of threads.
        threads = info.max_threads if slots is None else min(info.max_threads, max(1, slots))
        if threads != ws.nthreads and ws.scheduler.workers.get(info.address) is ws:
            task_state.set_threads(ws.scheduler, ws, threads)

    def _refresh(self, info: WorkerInfo) -> None:
        info.node = node = self.nodes.get(info.name)
        info.unschedulable_reasons = self.get_unschedulable_reasons(info.name)
        self._apply_slots(info, node.slots if node is not None else None)
        if not info.has_slots or self.check_allowlist(DEFAULT_TASK_OPTIONS, node):
            self.restricted.add(info.worker)
        else:
            self.restricted.discard(info.worker)
        info.score = score(node, self._max_capacity, self.weights) if node is not None else None
        info.score_values = _get_score_values(info.score) if info.score is not None else ()
        info.penalty = penalty(info.score.order, self.weights) if info.score is not None else 0.0
        info.update_free_resources()

    def _apply_change(self, affected: list[WorkerInfo]) -> None:
        for info in affected:
            self._refresh(info)
        self.update_speeds()
        self.version += 1
        self.on_change(affected)

    def update_speeds(self) -> None:
        """Recompute the relative speeds and the rankings from the current estimates of the speed model."""
        workers = list(self.workers.values())
        if not self.has_nodes:
            for info in workers:
                info.slowness, info.heterogeneous = 1.0, False
            self.heterogeneous, self.ranking, self.fastest = False, [], []
            return
        speeds = {info.address: self.speeds.speed(info.name) for info in workers}
        threads = sum(info.worker.nthreads for info in workers)
        mean = sum(speeds[info.address] * info.worker.nthreads for info in workers) / threads if threads else 1.0
        self.mean_speed = mean
        slownesses = [mean / speeds[info.address] for info in workers]
        self.heterogeneous = bool(workers) and max(slownesses) > (1 + SPEED_TOLERANCE) * min(slownesses)
        for info, slowness in zip(workers, slownesses, strict=True):
            info.slowness = slowness if self.heterogeneous else 1.0
            info.heterogeneous = self.heterogeneous
        scored = [info for info in workers if info.node is not None]
        self.ranking = [info.worker for info in sorted(scored, key=lambda info: info.penalty)]
        self.fastest = [info.worker for info in sorted(workers, key=lambda info: info.slowness)]


def _collect_benchmarks(nodes: Iterable[Node]) -> tuple[dict[str, float], float]:
    """Return the benchmark results by node and their mean, which is the default for other nodes."""
    measured = {node.name: node.info.core_speed for node in nodes if node.info.core_speed > 0}
    return measured, (sum(measured.values()) / len(measured) if measured else 1.0)


def parse_executors(metrics: object) -> tuple[str, ...]:
    """Return the executors, other than threads, that a worker lists in its metrics."""
    mesh = metrics.get("mesh") if isinstance(metrics, dict) else None
    executors = mesh.get("executors", ()) if isinstance(mesh, dict) else ()
    return tuple(str(name) for name in executors)
