"""Messages of the dashboard feed, and the actions that a dashboard may request.

The driver sends a snapshot of all nodes over a WebSocket, followed by deltas and subscribed topics. Every user may read
the feed, so it contains no addresses, owners, file paths or package lists. The driver builds the topics for each user.
They show other users' work only as counts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypedDict, get_type_hints

from msgspec import Struct
from msgspec.structs import astuple, replace

from computemesh.models.node import HarvestState, Health
from computemesh.protocol.base import Message
from computemesh.security.certificates import Role

FEED_VERSION = 6
"""Increment this when an older client could misread a message."""


class NodeRow(Struct, frozen=True):
    """One row of the dashboard's node table."""

    name: str
    site: str = ""
    pools: tuple[str, ...] = ()
    health: Health = Health.DEAD
    harvest: HarvestState = HarvestState.BLOCKED_BY_POLICY  # Whether the mesh may use the node now.
    cordoned: bool = False  # Gets no new tasks, as in Kubernetes.
    draining: bool = False  # Cordoned, and being emptied of its tasks and results.
    reasons: tuple[str, ...] = ()
    """Reasons why the node is unschedulable. Empty if it accepts tasks."""
    cores: float = 0.0
    ram: int = 0
    """Memory shared with the mesh, in bytes."""
    gpus: tuple[str, ...] = ()
    load: int | None = None
    """CPU load of the whole machine, in percent."""
    gpu_load: int | None = None
    """Load of the busiest GPU, in percent."""
    tasks: int | None = None
    """Number of running tasks, or None if no scheduler responds."""
    ram_free: int | None = None
    """Free memory of the whole machine, in bytes."""


if TYPE_CHECKING:
    NodeChange = dict[str, Any]
else:
    # Decode values with the field types of NodeRow, so that they can be applied without conversion.
    NodeChange = TypedDict("NodeChange", get_type_hints(NodeRow), total=False)


@dataclass(frozen=True, slots=True)
class ClusterTotals:
    """Mesh-wide counts. `cores`, `ram` (bytes) and `gpus` include only healthy nodes."""

    nodes: int = 0
    healthy: int = 0
    busy: int = 0
    """Number of healthy nodes with running tasks."""
    offline: int = 0
    cores: float = 0.0
    ram: int = 0
    gpus: int = 0
    running: int | None = None
    waiting: int | None = None
    """Number of tasks waiting for a node. This and `running` are None if no scheduler responds."""


class FeedSnapshot(Message, frozen=True, kw_only=True, tag="snapshot"):
    """The complete state, which replaces the client's copy."""

    version: int
    totals: ClusterTotals
    nodes: tuple[NodeRow, ...]


class FeedDelta(Message, frozen=True, kw_only=True, tag="delta"):
    """Changes since the previous message."""

    totals: ClusterTotals | None = None
    nodes: tuple[NodeRow, ...] = ()
    """Added nodes."""
    changes: dict[str, NodeChange] = {}
    """Changed fields, by node name."""
    removed: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Return whether anything changed."""
        return bool(self.totals or self.nodes or self.changes or self.removed)


class FeedNotice(Message, frozen=True, kw_only=True, tag="notice"):
    """Sent by a proxy, such as the Jupyter server, while the feed is unavailable.

    `kind` is ``connecting``, ``no-mesh``, ``unreachable`` or ``refused``. `text` is shown to the user.
    """

    kind: str
    text: str


class Subscribe(Message, frozen=True, kw_only=True, tag="subscribe"):
    """Sent by a client to replace its topic subscriptions. Node updates need no subscription.

    The topics are ``clusters``, ``jobs``, ``running``, ``failures``, ``savings``, ``savings-total``, ``drivers``,
    ``credits``, ``models`` and ``node:<name>``.
    """

    topics: tuple[str, ...] = ()


class FeedTopic(Message, frozen=True, kw_only=True, tag="topic"):
    """The complete current data of one topic, or an error message if it is unavailable."""

    topic: str
    data: dict[str, Any] = {}
    error: str = ""


FeedMessage = FeedSnapshot | FeedDelta | FeedTopic


@dataclass(frozen=True, slots=True)
class FeedState:
    """The state that results from a snapshot and the deltas after it."""

    totals: ClusterTotals = ClusterTotals()
    nodes: Mapping[str, NodeRow] = field(default_factory=dict)

    def snapshot(self) -> FeedSnapshot:
        """Return this state as a snapshot message."""
        return FeedSnapshot(version=FEED_VERSION, totals=self.totals, nodes=tuple(self.nodes.values()))


TOTALS_FIELDS = frozenset({"health", "cores", "ram", "gpus", "tasks"})
"""The `NodeRow` fields that `ClusterTotals` depends on."""


def summarize_nodes(rows: Collection[NodeRow], waiting: int | None) -> ClusterTotals:
    """Compute the cluster totals from the node rows and the number of waiting tasks."""
    healthy = [row for row in rows if row.health is Health.ALIVE]
    running = [row.tasks for row in healthy if row.tasks]
    return ClusterTotals(
        nodes=len(rows),
        healthy=len(healthy),
        busy=len(running),
        offline=len(rows) - len(healthy),
        cores=sum(row.cores for row in healthy),
        ram=sum(row.ram for row in healthy),
        gpus=sum(len(row.gpus) for row in healthy),
        running=None if waiting is None else sum(running),
        waiting=waiting,
    )


def diff_rows(previous: NodeRow, current: NodeRow) -> NodeChange:
    """Return the fields of `current` that differ from `previous`."""
    fields = zip(current.__struct_fields__, astuple(current), astuple(previous), strict=True)
    return {name: new for name, new, old in fields if new != old}


def apply_feed_message(state: FeedState, message: FeedSnapshot | FeedDelta) -> FeedState:
    """Return a new state with `message` applied."""
    if isinstance(message, FeedSnapshot):
        return FeedState(message.totals, {row.name: row for row in message.nodes})
    nodes = dict(state.nodes)
    for name in message.removed:
        del nodes[name]
    for name, change in message.changes.items():
        nodes[name] = replace(nodes[name], **change)
    nodes.update({row.name: row for row in message.nodes})
    return FeedState(message.totals or state.totals, nodes)


# The driver authorizes each of these requests.
NODE_ACTIONS = ("cordon", "uncordon", "drain", "label", "wake")
OWNER_ACTIONS = ("pause", "resume")
"""Actions with which a node's owner pauses or resumes sharing."""
TASK_ACTIONS = ("stop", "kill", "pause", "throttle", "resume", "migrate")
STOP_CLUSTER = "stop-cluster"
LIBRARY_ACTIONS = ("install-library", "uninstall-library")
JOB_ACTIONS = ("cancel-job", "retry-job")
DETAIL_KINDS = ("task", "stage", "node", "libraries", "job", "job-task", "model")
"""Read-only queries, served at ``/v1/details/<kind>``."""


def allowed_actions(role: Role) -> list[str]:
    """Return the actions that the dashboard offers to `role`. Ordinary users may act only on their own clusters."""
    return [*((*NODE_ACTIONS, *LIBRARY_ACTIONS) if role is Role.ADMIN else ()), *TASK_ACTIONS, STOP_CLUSTER]
