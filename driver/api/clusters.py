"""Endpoints for the users' clusters. Users can access their own clusters, and administrators can manage all."""

from __future__ import annotations

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.clusters.cluster import MAX_LOG_LINES
from computemesh.driver.clusters.service import ClusterService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import ClusterOptions, ClusterRequest
from computemesh.protocol.codec import from_builtins, to_builtins
from computemesh.security.certificates import Role

MAX_WAIT_MILLISECONDS = 60_000


class ClustersHandler(ApiHandler):
    """``/v1/clusters``."""

    clusters: ClusterService

    def get(self) -> None:
        """List the caller's clusters, or all clusters for an administrator."""
        user = None if self.peer.role is Role.ADMIN else self.peer.name
        self.write_json([to_builtins(cluster.describe()) for cluster in self.clusters.list(user)])

    def post(self) -> None:
        """Start a cluster, or return the caller's cluster that matches the `ClusterRequest`."""
        cluster = self.clusters.start(self.peer.name, from_builtins(self.json_body(), ClusterRequest))
        self.write_json(to_builtins(cluster.describe()))


class ClusterHandler(ApiHandler):
    """``/v1/clusters/ID``."""

    clusters: ClusterService

    async def get(self, name: str) -> None:
        """Return a cluster. Wait up to ``wait`` milliseconds while its scheduler starts or installs packages."""
        wait = self.get_int_argument("wait", 0, MAX_WAIT_MILLISECONDS)
        await self.clusters.get(name, self.peer).wait_until_settled(wait / 1000)
        self.write_json(to_builtins(self.clusters.get(name, self.peer).describe()))

    def delete(self, name: str) -> None:
        """Stop a cluster."""
        self.clusters.stop(self.clusters.get(name, self.peer), f"{self.peer.name} requested it")
        self.write_json({"stopped": name})


class ClusterLogsHandler(ApiHandler):
    """``/v1/clusters/ID/logs``."""

    clusters: ClusterService

    def get(self, name: str) -> None:
        """Return the last ``count`` lines of the scheduler's log."""
        count = min(self.get_int_argument("count", 200), MAX_LOG_LINES)
        self.write_json(self.clusters.get(name, self.peer).get_logs(count))


class ClusterOptionsHandler(ApiHandler):
    """``/v1/clusters/ID/options``."""

    clusters: ClusterService

    def post(self, name: str) -> None:
        """Replace the `ClusterOptions`."""
        cluster = self.clusters.get(name, self.peer)
        self.clusters.configure(cluster, from_builtins(self.json_body(), ClusterOptions))
        self.write_json(to_builtins(cluster.describe()))


class ClusterCredentialsHandler(ApiHandler):
    """``/v1/clusters/ID/credentials``."""

    clusters: ClusterService

    def post(self, name: str) -> None:
        """Issue a client certificate. Even an administrator gets none for another user's cluster."""
        cluster = self.clusters.get(name, self.peer)
        if cluster.user != self.peer.name:
            raise RequestRejectedError(f"Only {cluster.user} can connect to cluster {name}.", 403)
        self.write_json(to_builtins(cluster.issue_credentials(Role.USER, cluster.user, self.requested_host)))
