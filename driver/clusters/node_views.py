"""Derives a cluster's view of the nodes, and the messages that keep its scheduler up to date."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from computemesh.models.node import HarvestState, Node, NodeInfo
from computemesh.protocol.scheduler import (
    PREEMPTION_REASON,
    NodesDelta,
    NodesSnapshot,
    defer_metric_updates,
    diff_nodes,
)

METRICS_BATCH_THRESHOLD = 50
"""Number of nodes above which metrics are sent only every `METRICS_BATCH_INTERVAL` seconds."""
METRICS_BATCH_INTERVAL = 2.0
UNALLOCATED_METRICS_INTERVAL = 10.0
"""Seconds between the metrics of nodes on which the cluster has no allocation."""


@dataclass(frozen=True, slots=True)
class NodeOverlay:
    """The values of a node that differ between clusters. See `Node` for the fields."""

    worker: str = ""
    slots: int = 0
    preempting: bool = False
    rejection_reason: str = ""
    speed: float = 0.0


_UNALLOCATED = NodeOverlay()


class NodeViews:
    """Remembers the nodes that one scheduler has received. `packages` are those of the cluster's environment."""

    def __init__(self, packages: dict[str, str], adopted: bool = False) -> None:
        self._packages = packages
        self._libraries: Mapping[str, Mapping[str, str]] = {}
        # An adopted scheduler already has nodes. A snapshot would remove those that have not reconnected yet.
        self._needs_snapshot = not adopted
        self._sources: dict[str, Node] = {}
        self._overlays: dict[str, NodeOverlay] = {}
        self._views: dict[str, Node] = {}
        self._metrics_due = self._unallocated_metrics_due = 0.0

    def set_packages(self, packages: dict[str, str]) -> None:
        """Replace the packages of all nodes in the next update."""
        self._packages, self._sources = packages, {}

    def set_libraries(self, libraries: Mapping[str, Mapping[str, str]]) -> None:
        """Set each node's additional packages for the next update. Those of the cluster take precedence."""
        if libraries != self._libraries:
            for name in libraries.keys() | self._libraries.keys():
                if libraries.get(name) != self._libraries.get(name):
                    self._sources.pop(name, None)
            self._libraries = libraries

    def update(
        self, nodes: Iterable[Node], overlays: Mapping[str, NodeOverlay], now: float
    ) -> NodesSnapshot | NodesDelta | None:
        """Return the message to send at the monotonic time `now`, or None if nothing has changed."""
        sources = {node.name: node for node in self._defer_metrics(list(nodes), overlays, now)}
        views = {name: self._build_view(node, overlays.get(name, _UNALLOCATED)) for name, node in sources.items()}
        previous, self._sources, self._overlays, self._views = self._views, sources, dict(overlays), views
        if self._needs_snapshot:
            self._needs_snapshot = False
            return NodesSnapshot(nodes=tuple(views.values()))
        return diff_nodes(previous, views.values()) or None

    def _defer_metrics(self, nodes: list[Node], overlays: Mapping[str, NodeOverlay], now: float) -> list[Node]:
        if len(nodes) <= METRICS_BATCH_THRESHOLD:
            return nodes
        if now < self._metrics_due:
            return defer_metric_updates(self._sources, nodes)
        self._metrics_due = now + METRICS_BATCH_INTERVAL
        if now < self._unallocated_metrics_due:
            return defer_metric_updates(
                {name: old for name, old in self._sources.items() if name not in overlays}, nodes
            )
        self._unallocated_metrics_due = now + UNALLOCATED_METRICS_INTERVAL
        return nodes

    def _build_view(self, node: Node, overlay: NodeOverlay) -> Node:
        source = self._sources.get(node.name)
        if source is node and overlay == self._overlays.get(node.name, _UNALLOCATED):
            return self._views[node.name]
        info: NodeInfo
        if source is not None and source.info == node.info:
            info = self._views[node.name].info
        else:
            library = self._libraries.get(node.name)
            info = replace(node.info, packages={**library, **self._packages} if library else self._packages)
        view = replace(
            node,
            info=info,
            worker=overlay.worker,
            slots=overlay.slots,
            rejection_reason=node.rejection_reason or overlay.rejection_reason,
            speed=overlay.speed,
        )
        if overlay.preempting and node.harvest is HarvestState.AVAILABLE:
            return replace(view, harvest=HarvestState.EVICTING, harvest_reason=PREEMPTION_REASON)
        return view
