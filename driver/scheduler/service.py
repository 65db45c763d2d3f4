"""Synchronizes the scheduler process with the driver's nodes and certificates.

A scheduler that outlives its driver is *orphaned*. The next driver *adopts* it instead of starting a new one.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from computemesh.driver.auth.service import AuthService
from computemesh.driver.nodes.registry import ConnectedAgents
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.nodes.workers import WorkerTracker
from computemesh.driver.scheduler.migration_relay import MigrationRelay
from computemesh.driver.scheduler.supervisor import SchedulerConfig, SchedulerSupervisor
from computemesh.driver.state.event_kinds import resolve_scheduler_kind
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.net.address import format_address
from computemesh.protocol.scheduler import SchedulerEvent, SchedulerStarted
from computemesh.security.certificates import Role
from computemesh.utils.formatting import format_count

logger = logging.getLogger(__name__)

RECONNECT_GRACE_PERIOD = 20.0
"""Seconds that agents have to reconnect after a driver restart."""


class SchedulerService:
    """Sends cluster state to the scheduler, and records the scheduler's events."""

    def __init__(
        self,
        settings: SchedulerConfig,
        events: EventLog,
        auth: AuthService,
        nodes: NodeService,
        workers: WorkerTracker,
        connections: ConnectedAgents,
    ) -> None:
        self.settings = settings
        self._events, self._nodes = events, nodes
        self.supervisor = SchedulerSupervisor(
            settings, self._on_event, workers.handle_update, self._on_started, self._on_died, auth.delegate
        )
        self.request = self.supervisor.request
        self.migrations = MigrationRelay(
            lambda name: nodes.registry.runtime(name).migration_address,
            connections.send,
            self.supervisor.send_migration_status,
        )
        self.supervisor.on_migration = self.migrations.handle_scheduler_message
        self.start_count = 0
        self.started_at = 0.0
        self.awaiting_heartbeat: set[str] = set()
        """Nodes without a heartbeat since a driver restart. An adopted scheduler must not be told they are dead."""
        events.subscribe(self._forward_certificates)

    def get_address(self, host: str) -> str:
        """Return the scheduler's address for a client that reaches the driver at `host`. Empty while it starts."""
        port = self.supervisor.address.rpartition(":")[2]
        return f"tls://{format_address(host, int(port))}" if self.supervisor.started.is_set() else ""

    def sync_nodes(self, force: bool = False) -> None:
        """Send the nodes to the scheduler if any has changed."""
        if force or self._nodes.dirty:
            nodes = self._nodes.refresh()
            self.supervisor.send_nodes(node for node in nodes if node.name not in self.awaiting_heartbeat)

    async def evacuate(self, name: str, timeout: float) -> dict[str, Any]:
        """Wait until an unschedulable node has no tasks and its results are copied to other nodes.

        Raises
        ------
        RequestRejectedError
            If tasks still run after `timeout` seconds, or the scheduler is unavailable.
        """
        self.sync_nodes(force=True)
        result = await self.request("drain", name, timeout + 10, seconds=timeout)  # let the scheduler time out first
        if running := result.get("running", 0):
            tasks = format_count(running, "task")
            raise RequestRejectedError(f"{name} still runs {tasks} after {timeout:g} s. Try again later.", 504)
        return result

    async def drain(self, name: str, timeout: float, actor: str) -> dict[str, Any]:
        """Cordon and `evacuate` a node. The node stays cordoned if evacuation fails."""
        self._nodes.get_enrolled(name)  # rejects unknown names
        self._events.record("node-draining", f"{name} is being drained by {actor}", name)
        try:
            result = await self.evacuate(name, timeout)
        except RequestRejectedError as error:
            self._events.record("node-cordoned", f"{name} was not drained, and stays cordoned: {error}", name)
            raise
        remaining = int(result.get("unreplicated", 0))
        suffix = f", except for {remaining} results that no other node could store" if remaining else ""
        self._events.record("node-drained", f"{name} is drained{suffix}", name, remaining_results=remaining)
        return result

    def _on_started(self, message: SchedulerStarted) -> None:
        state = self._events.state
        self.start_count += 1
        self.started_at = message.started_at
        if message.orphaned:
            self.awaiting_heartbeat = set(state.nodes)
            asyncio.get_running_loop().call_later(RECONNECT_GRACE_PERIOD, self._end_grace_period)
        else:
            self.migrations.reset(state.nodes)
        self.supervisor.send_allowlist(state.allowlist())
        self.sync_nodes(force=True)
        suffix = " (adopted from the previous driver with its running tasks)" if message.orphaned else ""
        self._events.record("scheduler-started", f"The scheduler is listening at {self.supervisor.address}{suffix}")

    def _end_grace_period(self) -> None:
        self.awaiting_heartbeat.clear()
        self._nodes.dirty = True

    def _on_died(self, reason: str) -> None:
        self._events.record("scheduler-died", f"The scheduler exited with {reason} and will be restarted")

    def _on_event(self, event: SchedulerEvent) -> None:
        if kind := resolve_scheduler_kind(event.kind, event.data):
            self._events.record(kind, event.text, event.node, **event.data)
        else:
            logger.warning("Dropped an event that the scheduler may not report: %.80r", event.kind)

    def _forward_certificates(self, record: JournalRecord) -> None:
        if (update := self._events.state.allowlist_update(record)) is not None:
            self.supervisor.send_allowlist(update)
        if record.kind == "certificate-issued" and record.data["role"] == Role.SCHEDULER:
            self.supervisor.update_identity()
