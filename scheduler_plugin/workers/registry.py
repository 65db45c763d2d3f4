"""The roster: which worker stands on which node, and what follows from the node's newest data.

Everything that a decision needs of a node is computed here when its data arrive, not when a task is placed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields
from operator import attrgetter

from dask.typing import Key
from distributed.scheduler import WorkerState

from computemesh.models.node import Node
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons
from computemesh.placement.scoring import MaxCapacity, NodeScore, ScoreWeights, max_capacity, penalty, score
from computemesh.scheduler_plugin.placement.resources import FreeResources, Reservation, compute_free_resources
from computemesh.scheduler_plugin.placement.speed_model import SpeedModel

_parts: Callable[[NodeScore], tuple[float, ...]] = attrgetter(*(part.name for part in fields(NodeScore)))
UNEVEN = 0.05
"""Relative difference of speeds from which nodes are told apart by speed."""


@dataclass(slots=True, eq=False)
class WorkerInfo:
    """One Dask worker and what is known of its node."""

    worker: WorkerState
    address: str
    name: str
    reported_status: str = "running"
    """Status that the worker itself last reported."""
    node: Node | None = None
    unschedulable_reasons: tuple[str, ...] = ()
    score: NodeScore | None = None
    score_values: tuple[float, ...] = ()
    """The score's fields, for remembering: the collector of garbage need not look at a tuple of numbers."""
    penalty: float = 0.0
    """Seconds."""
    slowness: float = 1.0
    """How many times longer a task takes here than on a node of mean speed."""
    heterogeneous: bool = False
    """Whether the mesh's nodes differ in speed."""
    executors: tuple[str, ...] = ()
    free: FreeResources = field(default_factory=FreeResources)
    reservations: dict[Key, Reservation] = field(default_factory=dict)
    """What constrained tasks hold here, by key."""
    extra_slots: int = 0
    duplicate_slots: int = 0
    """Slots that executions take which Dask does not know of."""

    def update_free_resources(self) -> None:
        """Compute what is free from what is held."""
        holds = self.reservations.values()
        self.free = compute_free_resources(self.node.info, holds) if self.node is not None else FreeResources()
        self.extra_slots = sum(hold.extra_slots for hold in holds)


@dataclass(slots=True)
class WorkerRegistry:
    """All places and nodes. `changed` is called after each change with the places it concerns."""

    limits: EligibilityLimits
    weights: ScoreWeights
    speeds: SpeedModel
    on_change: Callable[[list[WorkerInfo]], None]
    nodes: dict[str, Node] = field(default_factory=dict)
    workers: dict[str, WorkerInfo] = field(default_factory=dict)
    """By worker address."""
    version: int = 0
    has_nodes: bool = False
    """Whether any node is known; without one the plugin changes nothing."""
    heterogeneous: bool = False
    ranking: list[WorkerState] = field(default_factory=list)
    """Workers of known nodes, best first."""
    fastest: list[WorkerState] = field(default_factory=list)
    """Workers, fastest first."""
    mean_speed: float = 1.0
    """In the unit of the benchmark, weighted by threads."""
    restricted: set[WorkerState] = field(default_factory=set)
    """Workers whose owners' terms keep some tasks away; such a one gets only tasks of kinds that they let in."""
    allowlisted_users: frozenset[str] = frozenset()
    """People whom some owner's terms name."""
    forced_reasons: dict[str, str] = field(default_factory=dict)
    """Nodes gated from here, by name, with the reason."""
    _largest: MaxCapacity = field(default_factory=MaxCapacity)

    def set_nodes(self, nodes: Iterable[Node]) -> None:
        """Replace what is known of all nodes."""
        known = {node.name: node for node in nodes}
        self.update_nodes(known.values(), self.nodes.keys() - known.keys())

    def update_nodes(self, nodes: Iterable[Node], gone: Iterable[str] = ()) -> None:
        """Take in nodes that are new or otherwise, and forget those that are gone."""
        changed = {node.name: node for node in nodes}
        left = frozenset(gone)
        self.nodes = {name: node for name, node in self.nodes.items() if name not in left} | changed
        self.has_nodes = bool(self.nodes)
        self.allowlisted_users = frozenset(
            name for node in self.nodes.values() for name in node.task_allowlist.users or ()
        )
        self.speeds.benchmarks, self.speeds.default_speed = _promised(self.nodes.values())
        self.speeds.seed({node.name: node.speed for node in changed.values()})
        self.speeds.prune(self.nodes)
        before, self._largest = self._largest, max_capacity(self.nodes.values())
        # A score is relative to the largest of the mesh: when that changes, all do.
        concerned = [
            place
            for place in self.workers.values()
            if self._largest != before or place.name in changed or place.name in left
        ]
        for place in concerned:
            self._look_up(place)
        self._compare()
        self.version += 1
        self.on_change(concerned)

    def add(self, place: WorkerInfo) -> None:
        """A worker has come."""
        self.workers[place.address] = place
        self._look_up(place)
        self._compare()
        self.version += 1
        self.on_change([place])

    def remove(self, address: str) -> WorkerInfo | None:
        """A worker has gone."""
        place = self.workers.pop(address, None)
        if place is not None:
            self.restricted.discard(place.worker)
            self._compare()
            self.version += 1
            self.on_change([])
        return place

    def set_executors(self, place: WorkerInfo, executors: tuple[str, ...]) -> None:
        """A worker says which executors it has."""
        if executors != place.executors:
            place.executors = executors
            self.version += 1
            self.on_change([place])

    def set_unschedulable(self, name: str, reason: str) -> None:
        """Gate a node from here, whatever its data say; an empty reason ends it."""
        if reason:
            self.forced_reasons[name] = reason
        else:
            self.forced_reasons.pop(name, None)
        concerned = [place for place in self.workers.values() if place.name == name]
        for place in concerned:
            self._look_up(place)
        self._compare()
        self.version += 1
        self.on_change(concerned)

    def update_speeds(self) -> None:
        """Take what was learned about speeds into account."""
        self._compare()

    def get_by_name(self, name: str) -> WorkerInfo | None:
        """Return where the worker of node `name` stands."""
        return next((place for place in self.workers.values() if place.name == name), None)

    def _look_up(self, place: WorkerInfo) -> None:
        place.node = node = self.nodes.get(place.name)
        forced = self.forced_reasons.get(place.name)
        place.unschedulable_reasons = (
            *((forced,) if forced else ()),
            *(unschedulable_reasons(node, self.limits) if node is not None else ()),
        )
        if node is not None and node.task_allowlist:
            self.restricted.add(place.worker)
        else:
            self.restricted.discard(place.worker)
        place.score = score(node, self._largest, self.weights) if node is not None else None
        place.score_values = _parts(place.score) if place.score is not None else ()
        place.penalty = penalty(place.score.order, self.weights) if place.score is not None else 0.0
        place.update_free_resources()

    def _compare(self) -> None:
        """Compute what depends on several places: relative speeds and the ranking."""
        places = list(self.workers.values())
        if not self.has_nodes:
            for place in places:
                place.slowness, place.heterogeneous = 1.0, False
            self.heterogeneous, self.ranking, self.fastest = False, [], []
            return
        speeds = {place.address: self.speeds.speed(place.name) for place in places}
        threads = sum(place.worker.nthreads for place in places)
        mean = sum(speeds[place.address] * place.worker.nthreads for place in places) / threads if threads else 1.0
        self.mean_speed = mean
        slownesses = [mean / speeds[place.address] for place in places]
        self.heterogeneous = bool(places) and max(slownesses) > (1 + UNEVEN) * min(slownesses)
        for place, slowness in zip(places, slownesses, strict=True):
            place.slowness, place.heterogeneous = (
                (slowness if self.heterogeneous else 1.0),
                self.heterogeneous,
            )
        known = [place for place in places if place.node is not None]
        self.ranking = [place.worker for place in sorted(known, key=lambda place: place.penalty)]
        self.fastest = [place.worker for place in sorted(places, key=lambda place: place.slowness)]


def _promised(nodes: Iterable[Node]) -> tuple[dict[str, float], float]:
    """Return each benchmarked node's speed, and the mean of them, which stands for a node that was not measured."""
    measured = {node.name: node.info.core_speed for node in nodes if node.info.core_speed > 0}
    return measured, (sum(measured.values()) / len(measured) if measured else 1.0)


def parse_executors(metrics: object) -> tuple[str, ...]:
    """Return what a worker's metrics say that it can run tasks in beside threads."""
    mesh = metrics.get("mesh") if isinstance(metrics, dict) else None
    found = mesh.get("executors", ()) if isinstance(mesh, dict) else ()
    return tuple(str(name) for name in found)
