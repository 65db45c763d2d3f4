"""The driver's side of the agent protocol, independent of the transport.

An agent's *incarnation* is a number that increases each time the agent starts.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass, field, replace
from typing import Any

from computemesh.driver.accounting.usage import UsageStore
from computemesh.driver.allocation.service import AllocationService
from computemesh.driver.auth.ca import CertificateAuthority
from computemesh.driver.auth.tokens import RateLimiter
from computemesh.driver.catalog.service import CatalogService
from computemesh.driver.clusters.cluster import MAX_EVENT_SIZE, MAX_EVENTS_PER_MINUTE
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.environments.libraries import LibraryService
from computemesh.driver.inference.survey import NodeSurvey
from computemesh.driver.jobs.dispatcher import Dispatcher
from computemesh.driver.nodes.policy import AdminPolicy
from computemesh.driver.nodes.processes import ProcessService
from computemesh.driver.nodes.registry import AgentConnection, ConnectedAgents
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_kinds import resolve_node_kind
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import NodeInfo
from computemesh.net.api_client import Versions
from computemesh.placement.filters import unschedulable_reasons
from computemesh.protocol.agent import (
    WORKER_DIED,
    CommandAck,
    Heartbeat,
    HeartbeatAck,
    Hello,
    Leaving,
    LibraryReport,
    MigrationStatus,
    PolicyUpdate,
    ProcessList,
    PruneSnapshots,
    TrustUpdate,
    Welcome,
)
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.batch import ClaimTasks, TaskFinished, TaskOutput, TaskText
from computemesh.protocol.codec import to_builtins
from computemesh.protocol.inference import ModelReport, ProbeReport
from computemesh.protocol.scheduler import WorkerDied
from computemesh.security.allowlist import AllowlistUpdate, add_version, diff_allowlists
from computemesh.security.certificates import Role
from computemesh.versions import check_versions

logger = logging.getLogger(__name__)

RENEWALS_PER_SECOND = 10
"""After a CA rotation. Each renewal sends a message to every agent."""


@dataclass
class AgentService:
    """Admits agents and dispatches their messages to the other services."""

    events: EventLog
    nodes: NodeService
    connections: ConnectedAgents
    clusters: ClusterService
    allocations: AllocationService
    processes: ProcessService
    usage: UsageStore
    policy: AdminPolicy
    versions: Versions
    libraries: LibraryService
    dispatcher: Dispatcher
    models: CatalogService
    survey: NodeSurvey
    authority: CertificateAuthority
    _allowlist: AllowlistUpdate | None = field(default=None, init=False)
    """The list that all connected agents have."""
    _event_limiter: RateLimiter = field(default_factory=lambda: RateLimiter(MAX_EVENTS_PER_MINUTE), init=False)
    _inventories: dict[str, tuple[NodeInfo, str]] = field(default_factory=dict, init=False)
    """By node, the inventory that is not in the journal yet, and the text for its record."""

    def __post_init__(self) -> None:
        self.events.subscribe(self._on_record)

    def connect(self, name: str, hello: Hello, connection: AgentConnection) -> None:
        """Admit an agent.

        Raises
        ------
        RequestRejectedError
            If the node is not enrolled, its version is unsupported, or a newer agent process is connected.
        """
        info, enrolled = hello.info, self.events.state.nodes.get(name)
        if enrolled is None:
            raise RequestRejectedError(f"{name} is no longer in this mesh. Join again with a new token.", 403)
        if info.name != name:
            raise RequestRejectedError(f"The certificate of {name} is not valid for node {info.name}.", 403)
        agent_versions = Versions(info.computemesh, info.distributed, info.python, hello.version)
        if mismatch := check_versions(agent_versions, self.versions):
            raise RequestRejectedError(mismatch, 426)
        _check_counter(hello.incarnation)
        runtime = self.nodes.registry.runtime(name)
        if runtime.connected and hello.incarnation < runtime.incarnation:
            raise RequestRejectedError(f"A newer agent of {name} is connected. Stop one of the two agents.", 409)
        self._inventories[name] = info, f"{name} updated its inventory"
        self.save_inventories()
        self.connections.add(name, connection)
        self.usage.reset_sequence(name)
        self.nodes.mark_connected(name, hello.incarnation, connection.address)
        self.allocations.handle_connect(name)
        self.libraries.handle_connect(name)
        self.models.handle_connect(name)
        self.dispatcher.handle_connection_change(name)

    def save_inventories(self) -> None:
        """Record the changed inventories. Call this periodically, because agents also connect during an outage."""
        while self._inventories:
            name, (info, text) = self._inventories.popitem()
            if (enrolled := self.events.state.nodes.get(name)) is None or enrolled.info == info:
                continue
            try:
                self.events.record("node-info-updated", text, name, info=to_builtins(info), actor=name)
            except StoreUnavailableError:
                self._inventories[name] = info, text
                return
            self.nodes.dirty = True

    def flush_pending(self, name: str) -> None:
        """Send the migration commands that were queued while an agent was disconnected."""
        for cluster in self.clusters.list():
            cluster.migrations.flush_pending(name)

    def disconnect(self, name: str, incarnation: int, connection: AgentConnection, reason: str | None) -> None:
        """Handle a closed connection. `reason` is None unless the agent announced that it is leaving."""
        if not self.connections.remove(name, connection) or name not in self.events.state.nodes:
            return
        self.dispatcher.handle_connection_change(name)
        if reason is None:
            self.nodes.mark_disconnected(name, incarnation)
        else:
            self.nodes.mark_left(name, reason)
            self.dispatcher.interrupt_node(name, f"{name} left the mesh.")

    def remove_from_mesh(self, name: str) -> None:
        """Remove a revoked node and make its agent exit. Do nothing if `name` is not a node."""
        if name in self.events.state.nodes:
            self.nodes.remove(name)
        self.connections.remove_from_mesh(name, "it was revoked by an administrator")

    def build_welcome(self, allowlist_version: str) -> Welcome:
        """Return the settings that an agent needs after it connects. The allowlist is omitted if the agent has it."""
        allowlist = self._allowlist = self._allowlist or add_version(self.events.state.allowlist())
        if allowlist.version == allowlist_version:
            allowlist = AllowlistUpdate(incremental=True, version=allowlist_version)
        return Welcome(
            heartbeat_interval=self.nodes.heartbeat.interval, allowlist=allowlist, rules=self.get_policy_rules()
        )

    def build_trust_update(self, spread: float) -> TrustUpdate:
        """Return the trusted CAs. The agents spread their renewals over `spread` seconds."""
        return TrustUpdate(bundle=self.authority.pem.decode(), spread=spread)

    def _on_record(self, record: JournalRecord) -> None:
        if record.kind in ("certificate-issued", "certificates-revoked"):
            previous, self._allowlist = self._allowlist, None
            if previous is not None and len(self.connections):
                self._allowlist = current = add_version(self.events.state.allowlist())
                # A complete list also drops the expired entries.
                complete = record.kind == "certificates-revoked" or record.data["role"] == Role.DRIVER
                self.connections.broadcast(current if complete else diff_allowlists(previous, current))
        elif record.kind == "admin-policy-updated":
            self.connections.broadcast(PolicyUpdate(rules=self.get_policy_rules()))
        elif record.kind in ("ca-rotated", "ca-retired"):
            self.connections.broadcast(self.build_trust_update(len(self.events.state.nodes) / RENEWALS_PER_SECOND))

    def get_policy_rules(self) -> dict[str, dict[str, Any]]:
        """Return the administrator's defaults and limits for owner policies, and the subnets of each site."""
        subnets = self.nodes.sites.subnets()
        return {**self.policy.rules, **({"sites": subnets} if subnets else {})}

    def handle_message(self, name: str, message: Message) -> Message | None:
        """Handle a message from an admitted agent, and return the reply, if any."""
        match message:
            case Heartbeat():
                return self._handle_heartbeat(name, message)
            case NodeEvent():
                self._handle_event(name, message)
            case ProcessList() | CommandAck():
                self.processes.handle_message(name, message)
            case LibraryReport():
                self.libraries.handle_report(name, message)
                self.clusters.context.changed.set()
            case ModelReport():
                self.models.handle_report(name, message)
            case ProbeReport():
                self.survey.handle_report(name, message)
            case ClaimTasks() | TaskOutput() | TaskText() | TaskFinished():
                self.dispatcher.handle_message(name, message)
            case MigrationStatus():
                self._handle_migration_status(name, message)
            case Leaving(permanent=True):
                self._disable_wake_on_lan(name)
        return None

    def _handle_heartbeat(self, name: str, heartbeat: Heartbeat) -> HeartbeatAck:
        for sample in heartbeat.samples:
            _check_counter(sample.sequence)
        runtime = self.nodes.registry.runtime(name)
        allocations, availability = runtime.allocations, (runtime.harvest, runtime.task_allowlist)
        self.nodes.registry.record_heartbeat(name, time.monotonic(), heartbeat)
        self.nodes.dirty = True
        self.allocations.handle_heartbeat(name, allocations, availability != (runtime.harvest, runtime.task_allowlist))
        self.dispatcher.handle_heartbeat(name, heartbeat.leases)
        node = self.nodes.get(name)
        self.usage.add_samples(node.info, runtime.incarnation, heartbeat.sequence, heartbeat.samples, time.time())
        return HeartbeatAck(
            sequence=heartbeat.sequence,
            unschedulable_reasons=unschedulable_reasons(node, self.nodes.limits),
            persisted_sequence=self.usage.persisted_sequence(name),
        )

    def _handle_event(self, name: str, event: NodeEvent) -> None:
        kind = resolve_node_kind(event.kind, event.data)
        if kind is None:
            logger.warning("Dropped an event that %s may not report: %.80r", name, event.kind)
            return
        data = event.data if kind == event.kind else {**event.data, "reported_kind": event.kind}
        text = f"{name}: {event.text}"
        if "cluster" not in data:
            if self._event_limiter.acquire(name, time.monotonic()):
                details = data if len(repr(data)) <= MAX_EVENT_SIZE else {}
                self.events.record(kind, text[:MAX_EVENT_SIZE], name, **details)
        elif (cluster := self.clusters.find(str(data["cluster"]))) is not None and name in cluster.allocations:
            cluster.record_untrusted_event(kind, text, name, data)
            if kind == WORKER_DIED and data.get("worker") and data.get("reason"):
                cluster.supervisor.send(WorkerDied(node=name, address=str(data["worker"]), reason=str(data["reason"])))

    def _handle_migration_status(self, name: str, status: MigrationStatus) -> None:
        if (cluster := self.clusters.find(status.cluster)) is not None:
            cluster.visited_nodes.add(name)
            cluster.migrations.handle_agent_status(name, status)
        elif status.phase == "inventory":  # the node holds snapshots of a stopped cluster
            self.connections.send(name, PruneSnapshots(cluster=status.cluster, name="", keep=()))

    def _disable_wake_on_lan(self, name: str) -> None:
        info = self.nodes.get_enrolled(name).info
        if info is not None and info.wake_on_lan is not None:
            self._inventories[name] = replace(info, wake_on_lan=None), f"{name} disabled Wake-on-LAN"
            self.save_inventories()


def _check_counter(value: int) -> None:
    # SQLite cannot store larger integers, and one such value would block the usage writes of all nodes.
    if not 0 <= value < 2**63:
        raise RequestRejectedError(f"The agent's incarnation or sequence number {value} is out of range.")
