"""Endpoints for the status of the mesh and for bandwidth measurement."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from computemesh.driver.api.base import MAX_BODY_SIZE, MEMBER_ROLES, ApiHandler
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard.topics import TopicBuilder
from computemesh.driver.nodes.service import NodeService
from computemesh.net.api_client import DriverStatus, Versions
from computemesh.placement.filters import unschedulable_reasons
from computemesh.security.certificates import Role


class StatusHandler(ApiHandler):
    """``/v1/status``."""

    allowed_roles = MEMBER_ROLES
    clusters: ClusterService
    versions: Versions

    @operation()
    def get(self) -> DriverStatus:
        """Return the `DriverStatus`."""
        return DriverStatus(self.auth.settings.authority.pin, self.versions, self.clusters.sandbox.layer)


class ClusterSummaryHandler(ApiHandler):
    """``/v1/summary``."""

    nodes: NodeService
    topics: TopicBuilder

    @operation()
    async def get(self) -> dict[str, int]:
        """Return the number of available nodes and of the caller's running tasks."""
        available = sum(not unschedulable_reasons(node, self.nodes.limits) for node in self.nodes.get_all())
        counts = await self.topics.count_tasks(self.peer.name)
        return {"available": available, "running": sum(counts.running.values())}


class ThroughputHandler(ApiHandler):
    """``/v1/throughput``, which agents use to measure their bandwidth to the driver."""

    allowed_roles = frozenset({Role.NODE})

    @operation(consumes=BINARY, status=204)
    def post(self) -> None:
        """Discard the request body."""

    @operation(produces=(BINARY,))
    def get(self, *, bytes: Annotated[int, Meta(ge=0, le=MAX_BODY_SIZE)] = 0) -> None:  # noqa: A002
        """Return the requested number of zero bytes."""
        self.set_header("content-type", BINARY)
        self.finish(b"\0" * bytes)
