"""Computes how many slots the cluster could use, and on which nodes.

A *slot* is a worker's capacity for one task. Most tasks can run anywhere, and Dask already counts them. Only tasks with
requirements or restrictions are tracked individually, so a report never scans the task graph.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from dask.typing import Key
from distributed.core import Status
from distributed.scheduler import Scheduler, TaskState

from computemesh.models.clusters import Demand
from computemesh.models.jobs import parse_job_record
from computemesh.models.node import HarvestState, Node
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS
from computemesh.protocol.scheduler import DemandReport
from computemesh.scheduler_plugin.placement.constraints import ConstraintClass, ConstraintIndex
from computemesh.scheduler_plugin.placement.resources import Reservation
from computemesh.scheduler_plugin.workers.registry import WorkerInfo, WorkerRegistry

MAX_GROUPS = 256
"""Number of the largest task groups that are reported. The others follow when these have finished."""
MAX_ATTEMPT_REQUESTS = 256
"""Number of requests that are read from each source of additional attempts."""
TASK_CLIENT_PREFIX = "Client-worker-"


class AttemptRequest(NamedTuple):
    """A running task that needs `attempts` more attempts, on nodes where it does not run yet."""

    ts: TaskState
    attempts: int = 1
    accepts: Callable[[Node], bool] | None = None
    """An additional condition for the node."""


class _TaskGroup(NamedTuple):
    constraint: ConstraintClass | None = None
    locations: frozenset[str] = frozenset()
    """The worker addresses, node names and hosts from Dask's ``workers=``."""


_UNRESTRICTED = _TaskGroup()


class DemandTracker:
    """Builds the `DemandReport`. Other subsystems add their needs to the attributes."""

    def __init__(self, scheduler: Scheduler, registry: WorkerRegistry, constraints: ConstraintIndex) -> None:
        self._scheduler, self._registry, self._constraints = scheduler, registry, constraints
        self.groups: dict[Key, _TaskGroup] = {}
        """The running and runnable tasks that cannot use every node."""
        self._counts: Counter[_TaskGroup] = Counter()
        self._nodes: dict[_TaskGroup, tuple[str, ...]] = {}
        self._nodes_version = -1
        self.attempt_sources: Sequence[Callable[[], Iterable[AttemptRequest]]] = ()
        self.get_attempt_workers: Callable[[TaskState], Iterable[str]] = lambda ts: ()
        self.needs_second_worker: Callable[[], bool] = lambda: False
        """Whether checkpoints, snapshots or results must be replicated."""
        self.get_storage_nodes: Callable[[], Iterable[str]] = tuple
        """The nodes that store data other than results."""
        self.get_adoption_nodes: Callable[[], Iterable[str]] = tuple
        """The nodes that may have work of a previous scheduler, even if their workers have not registered."""
        self.is_recovering: Callable[[], bool] = bool
        self.fire_and_forget_tasks = 0
        """See `DemandReport.fire_and_forget_tasks`."""

    def add(self, ts: TaskState) -> None:
        """Track a task with requirements or restrictions that has become runnable or has started."""
        self.remove(ts.key)
        constraint = self._constraints.by_key.get(ts.key)
        locations = () if ts.loose_restrictions else (*(ts.worker_restrictions or ()), *(ts.host_restrictions or ()))
        group = _TaskGroup(constraint if isinstance(constraint, ConstraintClass) else None, frozenset(locations))
        if group != _UNRESTRICTED:
            self.groups[ts.key] = group
            self._counts[group] += 1

    def remove(self, key: Key) -> None:
        """Stop tracking a task that is neither runnable nor running."""
        if (group := self.groups.pop(key, None)) is not None:
            self._counts[group] -= 1
            if not self._counts[group]:
                del self._counts[group]
                self._nodes.pop(group, None)

    def build_report(self) -> DemandReport:
        """Return the current demand. The cost depends on the numbers of nodes and of task groups."""
        scheduler, workers = self._scheduler, self._registry.workers.values()
        unfinished = len(scheduler.queued) + len(scheduler.unrunnable)
        unfinished += sum(len(info.worker.processing) for info in workers)
        storage = set(self.get_storage_nodes())
        # A seceded task needs no slot, but its worker must stay.
        data_nodes = [
            info.name for info in workers if info.worker.has_what or info.worker.long_running or info.name in storage
        ]
        return DemandReport(
            demand=_merge(self._iter_demand(unfinished)),
            busy={info.name: busy for info in workers if (busy := _count_busy_slots(info))},
            data_nodes=tuple(dict.fromkeys([*data_nodes, *sorted(self.get_adoption_nodes())])),
            # Dask also lists datasets, queues and variables as clients. They have no connection.
            clients=sum(
                name in scheduler.clients and not name.startswith(TASK_CLIENT_PREFIX) for name in scheduler.client_comms
            ),
            retained=unfinished + self.fire_and_forget_tasks > 0 or self.is_recovering() or self._has_datasets(),
            fire_and_forget_tasks=self.fire_and_forget_tasks,
        )

    def _iter_demand(self, unfinished: int) -> Iterator[Demand]:
        workers = self._registry.workers.values()
        counts = self._counts.copy()
        counts[_UNRESTRICTED] = unfinished - len(self.groups)
        counts.subtract(self.groups.get(ts.key, _UNRESTRICTED) for info in workers for ts in info.worker.long_running)
        for group, tasks in counts.most_common(MAX_GROUPS):
            yield _create_demand(group, tasks, None if group == _UNRESTRICTED else self._get_nodes(group))
        for info in workers:
            if info.duplicate_slots:  # Duplicates and migrations cannot move to another node.
                yield Demand(info.duplicate_slots, nodes=(info.name,))
        for source in self.attempt_sources:
            yield from map(self._request_attempts, islice(source(), MAX_ATTEMPT_REQUESTS))
        if self._lacks_recipient():
            with_worker = {info.name for info in workers}
            yield Demand(1, nodes=tuple(name for name in self._get_nodes(_UNRESTRICTED) if name not in with_worker))

    def _request_attempts(self, request: AttemptRequest) -> Demand:
        group, nodes = self.groups.get(request.ts.key, _UNRESTRICTED), self._registry.nodes
        used = {self._registry.node_names.get(address) for address in self.get_attempt_workers(request.ts)}
        names = tuple(
            name
            for name in self._get_nodes(group)
            if name not in used and (request.accepts is None or request.accepts(nodes[name]))
        )
        return _create_demand(group, min(request.attempts, len(names)), names)

    def _lacks_recipient(self) -> bool:
        """Return whether data must be copied, but no worker can receive it."""
        running = len(self._scheduler.running)
        if running == 1:
            return self.needs_second_worker()
        return not running and any(
            info.worker.has_what and self._is_leaving(info) for info in self._registry.workers.values()
        )

    def _is_leaving(self, info: WorkerInfo) -> bool:
        node = info.node
        if node is not None and (node.draining or node.harvest is HarvestState.EVICTING):
            return True
        return info.name in self._registry.forced_reasons or info.worker.status is Status.closing_gracefully

    def _get_nodes(self, group: _TaskGroup) -> tuple[str, ...]:
        """Return the nodes that could run the tasks of a group, whether or not they have a worker."""
        registry = self._registry
        if self._nodes_version != registry.version:
            self._nodes, self._nodes_version = {}, registry.version
        if group not in self._nodes:
            options = DEFAULT_TASK_OPTIONS if group.constraint is None else group.constraint.options
            nodes = self._find_nodes(group.locations) if group.locations else registry.nodes.values()
            usable = [node for node in nodes if registry.can_run(options, node)]
            if options.needs_migratable_process:  # Migration support is only a preference.
                usable = [node for node in usable if node.accepts_migrations and registry.is_available(node)] or usable
            self._nodes[group] = tuple(sorted(node.name for node in usable))
        return self._nodes[group]

    def _find_nodes(self, locations: Collection[str]) -> list[Node]:
        registry = self._registry
        names = {registry.node_names.get(location, location) for location in locations}
        if hosts := names - registry.nodes.keys():
            names |= {info.name for info in registry.workers.values() if info.worker.host in hosts}
        return [registry.nodes[name] for name in names if name in registry.nodes]

    def _has_datasets(self) -> bool:
        """Return whether a dataset is published. A named job is a dataset that expires."""
        extension = self._scheduler.extensions.get("publish")
        records = map(parse_job_record, extension.datasets if extension is not None else ())
        return any(record is None or record.expires_at > time.time() for record in records)


def _create_demand(group: _TaskGroup, tasks: int, nodes: tuple[str, ...] | None) -> Demand:
    if group.constraint is None:
        return Demand(tasks, nodes=nodes)
    requirement = group.constraint.options.requirement
    return Demand(tasks, 1 + Reservation(requirement).extra_slots, requirement.ram, requirement.gpu, nodes)


def _merge(demands: Iterable[Demand]) -> tuple[Demand, ...]:
    """Add up the demands with equal requirements, and drop those that no node can meet."""
    tasks: Counter[tuple[int, int, float, tuple[str, ...] | None]] = Counter()
    for demand in demands:
        if demand.tasks > 0 and demand.nodes != ():
            tasks[demand.slots, demand.memory, demand.gpus, demand.nodes] += demand.tasks
    return tuple(Demand(count, *requirements) for requirements, count in tasks.items())


def _count_busy_slots(info: WorkerInfo) -> int:
    ws = info.worker
    assigned = len(ws.processing) - len(ws.long_running) + info.extra_slots + info.duplicate_slots
    # Running tasks continue after their slots are withdrawn.
    executing = sum(ts not in ws.long_running for ts in ws.executing) + info.extra_slots
    return min(assigned, max(executing, ws.nthreads if info.has_slots else 0))


def exceeds_slots(demands: Iterable[Demand], nodes: dict[str, Node]) -> bool:
    """Return whether the demand needs more than the granted slots, in total or on the nodes of one group."""
    slots = {name: math.inf if node.slots is None else node.slots for name, node in nodes.items()}
    total = 0
    for demand in demands:
        needed = demand.tasks * demand.slots
        total += needed
        if demand.nodes is not None and needed > sum(slots.get(name, 0) for name in demand.nodes):
            return True
    return total > sum(slots.values())
