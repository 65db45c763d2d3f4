"""Endpoints for the status of the mesh and for bandwidth measurement."""

from __future__ import annotations

from computemesh.driver.api.base import MAX_BODY_SIZE, MEMBER_ROLES, ApiHandler
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.scheduler.service import SchedulerService
from computemesh.driver.state.event_log import EventLog
from computemesh.models.node import HarvestState, Health
from computemesh.net.api_client import DriverStatus, Versions
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role


class StatusHandler(ApiHandler):
    """``/v1/status``."""

    allowed_roles = MEMBER_ROLES
    events: EventLog
    scheduler: SchedulerService
    versions: Versions

    def get(self) -> None:
        """Return the `DriverStatus`, which tells clients how to reach and verify the scheduler."""
        status = DriverStatus(
            self.auth.settings.authority.pin,  # the CA's fingerprint
            self.scheduler.get_address(self.requested_host),
            self.versions,
            self.scheduler.started_at,
            self.scheduler.start_count,
            self.scheduler.settings.sandbox.layer,  # the kind of sandbox
            tuple(self.events.state.allowlist(Role.SCHEDULER).valid),
        )
        self.write_json(to_builtins(status))


class ClusterSummaryHandler(ApiHandler):
    """``/v1/summary``."""

    nodes: NodeService
    scheduler: SchedulerService

    async def get(self) -> None:
        """Return the number of available nodes and of the caller's running tasks."""
        alive = (node for node in self.nodes.get_all() if node.health is Health.ALIVE and node.worker)
        # `harvest` is the node's sharing state (see `HarvestState`).
        available = sum(node.harvest is HarvestState.AVAILABLE for node in alive)
        self.write_json({"available": available, **await self.scheduler.request("running-for", user=self.peer.name)})


class ThroughputHandler(ApiHandler):
    """``/v1/throughput``, which agents use to measure their bandwidth to the driver."""

    allowed_roles = frozenset({Role.NODE})

    def post(self) -> None:
        """Discard the request body."""
        self.set_status(204)

    def get(self) -> None:
        """Return the requested number of zero bytes."""
        self.set_header("content-type", "application/octet-stream")
        self.finish(bytes(self.get_int_argument("bytes", 0, MAX_BODY_SIZE)))
