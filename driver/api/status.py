"""Endpoints for the status of the mesh and for bandwidth measurement."""

from __future__ import annotations

from computemesh.driver.api.base import MAX_BODY_SIZE, MEMBER_ROLES, ApiHandler
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard.workload import Workload
from computemesh.driver.nodes.service import NodeService
from computemesh.net.api_client import DriverStatus, Versions
from computemesh.placement.filters import unschedulable_reasons
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role


class StatusHandler(ApiHandler):
    """``/v1/status``."""

    allowed_roles = MEMBER_ROLES
    clusters: ClusterService
    versions: Versions

    def get(self) -> None:
        """Return the `DriverStatus`."""
        status = DriverStatus(self.auth.settings.authority.pin, self.versions, self.clusters.sandbox.layer)
        self.write_json(to_builtins(status))


class ClusterSummaryHandler(ApiHandler):
    """``/v1/summary``."""

    nodes: NodeService
    workload: Workload

    async def get(self) -> None:
        """Return the number of available nodes and of the caller's running tasks."""
        available = sum(not unschedulable_reasons(node, self.nodes.limits) for node in self.nodes.get_all())
        counts = await self.workload.count_tasks(self.peer.name)
        self.write_json({"available": available, "running": sum(counts.running.values())})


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
