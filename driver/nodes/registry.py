"""The nodes as they are now: what the books say, what their agents said last, and an hour of samples each."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any, Protocol

from computemesh.driver.nodes.history import History
from computemesh.driver.state.model import EnrolledNode, JournalRecord
from computemesh.models.node import ALLOW_ALL_TASKS, HarvestState, Health, NetworkStats, Node, NodeInfo, TaskAllowlist
from computemesh.placement import scoring
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.base import Message
from computemesh.protocol.codec import to_builtins

# Whether a node is there, decided from the silence since its last beat. Pure: time comes as an argument.


@dataclass(frozen=True, slots=True)
class HeartbeatConfig:
    """How long silence is borne."""

    interval: float = 2.0
    """Seconds between beats."""
    suspected_after: int = 3
    """Missed beats."""
    dead_after: int = 5
    """Missed beats."""


def compute_health(silence: float, patience: HeartbeatConfig) -> Health:
    """Return a node's health after `silence` seconds without a beat."""
    missed = silence / patience.interval
    if missed >= patience.dead_after:
        return Health.DEAD
    return Health.SUSPECTED if missed >= patience.suspected_after else Health.ALIVE


def forgiven(late: float, patience: HeartbeatConfig) -> float:
    """Return by how many seconds every node's last beat is moved forward after the check itself ran `late`.

    A driver that slept or was starved has heard nobody: it gives everyone a fresh window before it judges.
    """
    return late if late > patience.interval else 0.0


_TOLD = attrgetter(
    "harvest", "harvest_reason", "task_allowlist", "health", "network", "worker", "migration_address",
    "rejection_reason", "speed"
)  # fmt: skip
"""What of `Live` is in a node beside its newest sample."""


@dataclass
class NodeRuntime:
    """A node's changing part. `heard` is in monotonic seconds; -inf before the first beat."""

    history: History
    incarnation: int = 0
    address: str = ""
    """From which its agent came last."""
    connected: bool = False
    last_heartbeat: float = float("-inf")
    health: Health = Health.DEAD
    harvest: HarvestState = HarvestState.BLOCKED_BY_POLICY
    harvest_reason: str = ""
    task_allowlist: TaskAllowlist = ALLOW_ALL_TASKS
    network: NetworkStats = field(default_factory=NetworkStats)
    worker: str = ""
    """Address of its worker, as its agent says."""
    migration_address: str = ""
    """``host:port`` at which its agent takes capsules of other nodes; empty while it cannot."""
    registered_worker: str = ""
    """Address of its worker, as the scheduler says."""
    rejection_reason: str = ""
    speed: float = 0.0
    in_availability_period: bool = False
    seen: tuple[Any, Node] | None = None
    """The node as it was asked for last, and all that it was made of."""


@dataclass(frozen=True, slots=True)
class HealthChange:
    """A node's health was decided anew."""

    node: str
    before: Health
    after: Health
    heartbeat_age: float
    """Seconds since its last beat."""


class NodeRegistry:
    """Joins the books' nodes with what is heard of them."""

    def __init__(self, patience: HeartbeatConfig, kept_samples: int) -> None:
        self._patience = patience
        self._kept = kept_samples
        self._live: dict[str, NodeRuntime] = {}
        self._checked: float | None = None

    def runtime(self, name: str) -> NodeRuntime:
        """Return the changing part of a node, made on first use."""
        found = self._live.get(name)
        if found is None:
            found = self._live[name] = NodeRuntime(History(self._kept))
        return found

    def remove(self, name: str) -> None:
        """Drop what was heard of a node that left for good."""
        self._live.pop(name, None)

    def mark_connected(self, name: str, incarnation: int, now: float, address: str = "") -> None:
        """Take note that a node's agent has said hello from an address."""
        live = self.runtime(name)
        live.address = address
        live.incarnation, live.connected, live.last_heartbeat = incarnation, True, now
        live.rejection_reason = ""

    def record_heartbeat(self, name: str, now: float, beat: Heartbeat) -> None:
        """Take one beat in."""
        live = self.runtime(name)
        live.last_heartbeat = now
        live.harvest, live.harvest_reason = beat.harvest, beat.reason
        live.task_allowlist, live.network, live.worker = beat.task_allowlist, beat.network, beat.worker
        live.migration_address = beat.migration_address
        live.history.extend(beat.samples)

    def mark_disconnected(self, name: str, incarnation: int) -> HealthChange | None:
        """Take note that an agent's connection ended without a word: suspected at once."""
        live = self.runtime(name)
        if live.incarnation != incarnation:
            return None
        live.connected = False
        if live.health is not Health.ALIVE:
            return None
        live.health = Health.SUSPECTED
        return HealthChange(name, Health.ALIVE, Health.SUSPECTED, 0.0)

    def mark_left(self, name: str) -> None:
        """Take note that a node went by plan."""
        live = self.runtime(name)
        live.connected, live.health, live.worker = False, Health.DEAD, ""
        live.rejection_reason = "has left"
        live.last_heartbeat = float("-inf")

    def record_probe(self, name: str, address: str, fault: str) -> bool:
        """Take note whether a worker answers at its address; return whether that still says anything of the node."""
        live = self.runtime(name)
        if not live.connected or live.registered_worker != address:
            return False
        live.rejection_reason = f"cannot be reached: {fault}" if fault else ""
        return True

    def check(self, now: float, every: float) -> list[HealthChange]:
        """Judge every node at `now`, being called each `every` seconds; return what changed."""
        late = 0.0 if self._checked is None else max(0.0, now - self._checked - every)
        grace = forgiven(late, self._patience)
        self._checked = now
        changes = []
        for name, live in self._live.items():
            live.last_heartbeat += grace
            silence = now - live.last_heartbeat
            health = compute_health(silence, self._patience)
            if health is Health.ALIVE and not live.connected:
                health = Health.SUSPECTED
            if health is not live.health:
                changes.append(HealthChange(name, live.health, health, silence))
                live.health = health
                if health is Health.DEAD:
                    live.worker = ""
        return changes

    def node(self, enrolled: EnrolledNode, pools: frozenset[str] = frozenset()) -> Node:
        """Return a node as it is now, the same object while it is as before; `pools` are those that it is in by rule.

        Asked for thousands of nodes twice a second, most of which have no news: who compares them sees that at once.
        """
        live = self.runtime(enrolled.name)
        made_of = (enrolled, pools, live.history.newest, _TOLD(live))
        if live.seen is None or live.seen[0] != made_of:
            live.seen = made_of, self._made(enrolled, pools, live)
        return live.seen[1]

    def _made(self, enrolled: EnrolledNode, pools: frozenset[str], live: NodeRuntime) -> Node:
        facts = enrolled.info or NodeInfo(enrolled.name, pools=enrolled.pools)
        all_pools = tuple(sorted({*facts.pools, *enrolled.pools, *pools}))
        return Node(
            info=facts if facts.pools == all_pools else replace(facts, pools=all_pools),
            sample=live.history.newest,
            harvest=live.harvest,
            harvest_reason=live.harvest_reason,
            task_allowlist=live.task_allowlist,
            health=live.health,
            cordoned=enrolled.cordoned,
            draining=enrolled.draining,
            network=live.network,
            reliability=enrolled.reliability,
            worker=live.worker,
            accepts_migrations=bool(live.migration_address),
            rejection_reason=live.rejection_reason or ("" if enrolled.info else "has not connected yet"),
            speed=live.speed,
        )


# The agents that are connected now, each by the newest of its connections.


class AgentConnection(Protocol):
    """One connection of an agent."""

    @property
    def address(self) -> str:
        """From which the agent comes."""

    def send(self, message: Message) -> None:
        """Send a message, if the connection still stands."""

    def expel(self, reason: str) -> None:
        """Have the agent leave the mesh for good."""

    def disconnect(self) -> None:
        """Close the connection; the agent may come again, or has already."""


class ConnectedAgents:
    """Who is connected. A machine that slept or has another address comes again before its old connection ends."""

    def __init__(self) -> None:
        self._lines: dict[str, AgentConnection] = {}

    def add(self, name: str, line: AgentConnection) -> None:
        """Let `line` be the node's from now on; an earlier one is closed."""
        earlier, self._lines[name] = self._lines.get(name), line
        if earlier is not None and earlier is not line:
            earlier.disconnect()

    def remove(self, name: str, line: AgentConnection) -> bool:
        """Take note that a connection has ended; return whether the node has no other."""
        if self._lines.get(name) is not line:
            return False
        del self._lines[name]
        return True

    def send(self, name: str, message: Message) -> bool:
        """Send a node's agent a message; return whether it is connected."""
        line = self._lines.get(name)
        if line is not None:
            line.send(message)
        return line is not None

    def expel(self, name: str, reason: str) -> None:
        """Have a node leave for good, if it is connected."""
        if name in self._lines:
            self._lines[name].expel(reason)


# Nodes as people and screens are told of them: plain data, with scores and closed gates.


def describe_nodes(
    nodes: Sequence[Node], weights: scoring.ScoreWeights, limits: EligibilityLimits, only: str = ""
) -> list[dict[str, Any]]:
    """Return the nodes, or `only` one of them, with their score's parts and why they get no tasks."""
    largest = scoring.max_capacity(node for node in nodes if node.health is not Health.DEAD)
    found = []
    for node in nodes if not only else [node for node in nodes if node.info.name == only]:
        about = to_builtins(node)
        about["score"] = to_builtins(scoring.score(node, largest, weights))
        about["unschedulable_reasons"] = list(unschedulable_reasons(node, limits))
        # The package list is long and asked for alone (`mesh node NAME`).
        about["info"]["packages"] = None
        found.append(about)
    return found


def add_node_details(
    about: dict[str, Any], enrolled: EnrolledNode, live: NodeRuntime, events: Iterable[JournalRecord]
) -> dict[str, Any]:
    """Return a described node with its packages, its past, and `events`."""
    about["info"]["packages"] = to_builtins(enrolled.info.packages) if enrolled.info else None
    about["history"] = [past._asdict() for past in live.history.past()]
    about["events"] = [to_builtins(record) for record in events]
    return about
