"""In-memory state of nodes: health, last heartbeat, recent metrics and agent connections."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any, Protocol

from computemesh.driver.nodes.history import SampleHistory
from computemesh.driver.state.model import EnrolledNode
from computemesh.models.clusters import AllocationStatus
from computemesh.models.node import (
    ALLOW_ALL_TASKS,
    HarvestState,
    Health,
    MatmulSpeed,
    NetworkStats,
    Node,
    NodeInfo,
    TaskAllowlist,
)
from computemesh.placement import scoring
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.base import Message
from computemesh.protocol.codec import to_builtins

MAX_SLOTS = 2**16
"""Limit for the slots and tasks that a node reports."""
_get_node_fields = attrgetter(
    "harvest", "harvest_reason", "task_allowlist", "health", "network", "migration_address", "rejection_reason",
    "matmul",
)  # fmt: skip
"""Reads the fields of `NodeRuntime` that invalidate its cached `Node`."""


@dataclass(frozen=True, slots=True)
class HeartbeatConfig:
    """The heartbeat interval in seconds, and the numbers of missed heartbeats that change a node's health."""

    interval: float = 2.0
    suspected_after: int = 3
    dead_after: int = 5


def compute_health(heartbeat_age: float, config: HeartbeatConfig) -> Health:
    """Return the health of a node whose last heartbeat is `heartbeat_age` seconds old."""
    missed = heartbeat_age / config.interval
    if missed >= config.dead_after:
        return Health.DEAD
    return Health.SUSPECTED if missed >= config.suspected_after else Health.ALIVE


def compute_grace_period(delay: float, config: HeartbeatConfig) -> float:
    """Return the seconds to add to all heartbeat times if the health check ran `delay` seconds late.

    A suspended or overloaded driver receives no heartbeats. That must not mark nodes as dead.
    """
    return delay if delay > config.interval else 0.0


@dataclass
class NodeRuntime:
    """The state of a node that is not persisted. `last_heartbeat` is a monotonic time."""

    history: SampleHistory
    incarnation: int = 0  # increases with each agent start
    address: str = ""
    """IP address of the agent's last connection."""
    connected: bool = False
    last_heartbeat: float = float("-inf")
    health: Health = Health.DEAD
    harvest: HarvestState = HarvestState.BLOCKED_BY_POLICY  # whether the mesh may use the node's idle capacity
    harvest_reason: str = ""
    task_allowlist: TaskAllowlist = ALLOW_ALL_TASKS  # the tasks that the owner accepts
    network: NetworkStats = field(default_factory=NetworkStats)
    allocations: dict[str, AllocationStatus] = field(default_factory=dict)
    """The agent's last report, by cluster."""
    migration_address: str = ""
    """``host:port`` for incoming migrations. Empty if the node accepts none."""
    matmul: MatmulSpeed | None = None
    rejection_reason: str = ""  # why the driver makes the node unschedulable, such as an upgrade
    in_availability_period: bool = False  # from becoming alive until leaving or dying, which updates the reliability
    cache: tuple[object, Node] | None = None
    """The inputs and the result of the last `NodeRegistry.node` call."""


@dataclass(frozen=True, slots=True)
class HealthChange:
    """A change of a node's health."""

    node: str
    before: Health
    after: Health
    heartbeat_age: float  # seconds


class NodeRegistry:
    """Tracks the runtime state of all nodes. Callers pass the monotonic time as `now`."""

    def __init__(self, config: HeartbeatConfig, max_samples: int) -> None:
        self._config = config
        self._max_samples = max_samples
        self._runtimes: dict[str, NodeRuntime] = {}
        self._checked_at: float | None = None

    def runtime(self, name: str) -> NodeRuntime:
        """Return the runtime state of a node, creating it if necessary."""
        runtime = self._runtimes.get(name)
        if runtime is None:
            runtime = self._runtimes[name] = NodeRuntime(SampleHistory(self._max_samples))
        return runtime

    def remove(self, name: str) -> None:
        """Delete the runtime state of a node."""
        self._runtimes.pop(name, None)

    def mark_connected(self, name: str, incarnation: int, now: float, address: str = "") -> None:
        """Record that an agent connected from `address`."""
        runtime = self.runtime(name)
        runtime.address = address
        runtime.incarnation, runtime.connected, runtime.last_heartbeat = incarnation, True, now
        runtime.rejection_reason = ""

    def record_heartbeat(self, name: str, now: float, heartbeat: Heartbeat) -> None:
        """Update a node from its heartbeat."""
        runtime = self.runtime(name)
        runtime.last_heartbeat = now
        runtime.harvest, runtime.harvest_reason = heartbeat.harvest, heartbeat.reason
        runtime.task_allowlist, runtime.network = heartbeat.task_allowlist, heartbeat.network
        runtime.allocations = {status.cluster: _limit_counts(status) for status in heartbeat.allocations}
        runtime.migration_address = heartbeat.migration_address
        runtime.matmul = heartbeat.matmul
        runtime.history.extend(heartbeat.samples)

    def mark_disconnected(self, name: str, incarnation: int) -> HealthChange | None:
        """Mark a node as suspected after a lost connection, unless its agent has restarted since."""
        runtime = self.runtime(name)
        if runtime.incarnation != incarnation:
            return None
        runtime.connected = False
        if runtime.health is not Health.ALIVE:
            return None
        runtime.health = Health.SUSPECTED
        return HealthChange(name, Health.ALIVE, Health.SUSPECTED, 0.0)

    def mark_left(self, name: str) -> None:
        """Record a graceful shutdown."""
        runtime = self.runtime(name)
        runtime.connected, runtime.health, runtime.allocations = False, Health.DEAD, {}
        runtime.rejection_reason = "has left"
        runtime.last_heartbeat = float("-inf")

    def check(self, now: float, interval: float) -> list[HealthChange]:
        """Update the health of all nodes, and return the changes. Call this every `interval` seconds."""
        delay = 0.0 if self._checked_at is None else max(0.0, now - self._checked_at - interval)
        grace = compute_grace_period(delay, self._config)
        self._checked_at = now
        changes = []
        for name, runtime in self._runtimes.items():
            runtime.last_heartbeat += grace
            heartbeat_age = now - runtime.last_heartbeat
            health = compute_health(heartbeat_age, self._config)
            if health is Health.ALIVE and not runtime.connected:
                health = Health.SUSPECTED
            if health is not runtime.health:
                changes.append(HealthChange(name, runtime.health, health, heartbeat_age))
                runtime.health = health
                if health is Health.DEAD:
                    runtime.allocations = {}
        return changes

    def node(self, enrolled: EnrolledNode, pools: frozenset[str] = frozenset()) -> Node:
        """Combine a node's durable and runtime state. `pools` are the pools assigned by rules.

        An unchanged node yields the same object, so callers can compare thousands of nodes by identity.
        """
        runtime = self.runtime(enrolled.name)
        cache_key = (enrolled, pools, runtime.history.newest, _get_node_fields(runtime))
        if runtime.cache is None or runtime.cache[0] != cache_key:
            runtime.cache = cache_key, self._build_node(enrolled, pools, runtime)
        return runtime.cache[1]

    def _build_node(self, enrolled: EnrolledNode, pools: frozenset[str], runtime: NodeRuntime) -> Node:
        info = enrolled.info or NodeInfo(enrolled.name, pools=enrolled.pools)
        all_pools = tuple(sorted({*info.pools, *enrolled.pools, *pools}))
        return Node(
            info=info if info.pools == all_pools else replace(info, pools=all_pools),
            sample=runtime.history.newest,
            harvest=runtime.harvest,
            harvest_reason=runtime.harvest_reason,
            task_allowlist=runtime.task_allowlist,
            health=runtime.health,
            cordoned=enrolled.cordoned,
            draining=enrolled.draining,
            network=runtime.network,
            reliability=enrolled.reliability,
            matmul=runtime.matmul,
            accepts_migrations=bool(runtime.migration_address),
            rejection_reason=runtime.rejection_reason or ("" if enrolled.info else "has not connected yet"),
        )


class AgentConnection(Protocol):
    """A connection from an agent."""

    @property
    def address(self) -> str:
        """The agent's IP address."""

    @property
    def requested_host(self) -> str:
        """The host name or address at which the agent reaches the driver."""

    def send(self, message: Message) -> None:
        """Send a message if the connection is open."""

    def remove_from_mesh(self, reason: str) -> None:
        """Instruct the agent to leave the mesh permanently."""

    def disconnect(self) -> None:
        """Close the connection. The agent may reconnect."""


class ConnectedAgents:
    """The newest connection of each agent.

    After a suspend or an address change, an agent can reconnect before its old connection times out.
    """

    def __init__(self) -> None:
        self._connections: dict[str, AgentConnection] = {}

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, name: str, connection: AgentConnection) -> None:
        """Register a connection, and close the node's previous one."""
        previous, self._connections[name] = self._connections.get(name), connection
        if previous is not None and previous is not connection:
            previous.disconnect()

    def remove(self, name: str, connection: AgentConnection) -> bool:
        """Unregister a closed connection. Return False if it was already replaced."""
        if self._connections.get(name) is not connection:
            return False
        del self._connections[name]
        return True

    def send(self, name: str, message: Message) -> bool:
        """Send a message to a node's agent. Return whether the agent is connected."""
        connection = self._connections.get(name)
        if connection is not None:
            connection.send(message)
        return connection is not None

    def broadcast(self, message: Message) -> None:
        """Send a message to all connected agents."""
        for connection in tuple(self._connections.values()):
            connection.send(message)

    def get_driver_host(self, name: str) -> str:
        """Return the host at which a node reaches the driver, or an empty string if it is not connected."""
        return self._connections[name].requested_host if name in self._connections else ""

    def remove_from_mesh(self, name: str, reason: str) -> None:
        """Instruct a node to leave permanently, if it is connected."""
        if name in self._connections:
            self._connections[name].remove_from_mesh(reason)


def _limit_counts(status: AllocationStatus) -> AllocationStatus:
    # A worker runs user code and reports its own number of tasks, so an invalid value must not disconnect its agent.
    slots, running = (min(max(0, count), MAX_SLOTS) for count in (status.slots, status.running))
    return replace(status, slots=slots, running=running)


def describe_nodes(
    nodes: Sequence[Node], weights: scoring.ScoreWeights, limits: EligibilityLimits, only: str = ""
) -> list[dict[str, Any]]:
    """Return nodes as JSON data, with scores and unschedulable reasons. `only` selects one node by name."""
    largest = scoring.max_capacity(node for node in nodes if node.health is not Health.DEAD)
    descriptions = []
    for node in nodes if not only else [node for node in nodes if node.info.name == only]:
        description = to_builtins(node)
        description["score"] = to_builtins(scoring.score(node, largest, weights))
        description["unschedulable_reasons"] = list(unschedulable_reasons(node, limits))
        # The package list is long, so only `add_node_details` includes it.
        description["info"]["packages"] = None
        if node.sample is not None:
            del description["sample"]["user_cpu"]  # Users may not see each other's usage.
        descriptions.append(description)
    return descriptions


def add_node_details(
    description: dict[str, Any], enrolled: EnrolledNode, runtime: NodeRuntime, events: list[dict[str, Any]]
) -> dict[str, Any]:
    """Add packages, metrics history and events to a result of `describe_nodes`."""
    description["info"]["packages"] = to_builtins(enrolled.info.packages) if enrolled.info else None
    description["history"] = [point._asdict() for point in runtime.history.points()]
    description["events"] = events
    return description
