"""Endpoints for the users' clusters. Users can access their own clusters, and administrators can manage all."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonNegative
from computemesh.driver.clusters.cluster import MAX_LOG_LINES
from computemesh.driver.clusters.service import ClusterService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import ClusterCredentials, ClusterInfo, ClusterOptions, ClusterRequest
from computemesh.security.certificates import Role

MAX_WAIT_MILLISECONDS = 60_000


class ClustersHandler(ApiHandler):
    """``/v1/clusters``."""

    clusters: ClusterService

    @operation()
    def get(self) -> list[ClusterInfo]:
        """List the caller's clusters, or all clusters for an administrator."""
        user = None if self.peer.role is Role.ADMIN else self.peer.name
        return [cluster.describe() for cluster in self.clusters.list(user)]

    @operation()
    def post(self, *, body: ClusterRequest) -> ClusterInfo:
        """Start a cluster, or return the caller's cluster that matches the `ClusterRequest`."""
        return self.clusters.start(self.peer.name, body).describe()


class ClusterHandler(ApiHandler):
    """``/v1/clusters/ID``."""

    clusters: ClusterService

    @operation()
    async def get(self, name: str, *, wait: Annotated[int, Meta(ge=0, le=MAX_WAIT_MILLISECONDS)] = 0) -> ClusterInfo:
        """Return a cluster. Wait up to ``wait`` milliseconds while its scheduler starts or installs packages."""
        await self.clusters.get(name, self.peer).wait_until_settled(wait / 1000)
        return self.clusters.get(name, self.peer).describe()

    @operation()
    def delete(self, name: str) -> dict[str, str]:
        """Stop a cluster."""
        self.clusters.stop(self.clusters.get(name, self.peer), f"{self.peer.name} requested it")
        return {"stopped": name}


class ClusterLogsHandler(ApiHandler):
    """``/v1/clusters/ID/logs``."""

    clusters: ClusterService

    @operation()
    def get(self, name: str, *, count: NonNegative = 200) -> list[str]:
        """Return the last ``count`` lines of the scheduler's log."""
        return self.clusters.get(name, self.peer).get_logs(min(count, MAX_LOG_LINES))


class ClusterOptionsHandler(ApiHandler):
    """``/v1/clusters/ID/options``."""

    clusters: ClusterService

    @operation()
    def post(self, name: str, *, body: ClusterOptions) -> ClusterInfo:
        """Replace the `ClusterOptions`."""
        cluster = self.clusters.get(name, self.peer)
        self.clusters.configure(cluster, body)
        return cluster.describe()


class ClusterCredentialsHandler(ApiHandler):
    """``/v1/clusters/ID/credentials``."""

    clusters: ClusterService

    @operation()
    def post(self, name: str) -> ClusterCredentials:
        """Issue a client certificate. Even an administrator gets none for another user's cluster."""
        cluster = self.clusters.get(name, self.peer)
        if cluster.user != self.peer.name:
            raise RequestRejectedError(f"Only {cluster.user} can connect to cluster {name}.", 403)
        return cluster.issue_credentials(Role.USER, cluster.user, self.requested_host)
