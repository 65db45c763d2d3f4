"""Endpoints that issue and revoke certificates."""

from __future__ import annotations

from computemesh.driver.agents import AgentService
from computemesh.driver.api.base import ADMIN_ROLES, MEMBER_ROLES, ApiHandler
from computemesh.driver.clusters.service import ClusterService
from computemesh.exceptions import RequestRejectedError


class EnrollHandler(ApiHandler):
    """``/v1/enroll``."""

    allowed_roles = None  # Allows anonymous access.

    def post(self) -> None:
        """Exchange a token for a certificate."""
        self.write_json(self.auth.enroll(self.json_body(), self.remote_ip))


class OutdatedEnrollHandler(ApiHandler):
    """``/v1/enrol``: the enrollment path before protocol version 3."""

    allowed_roles = None

    def post(self) -> None:
        """Tell the caller to upgrade. An unknown path would ask for a certificate instead."""
        raise RequestRejectedError(
            "This ComputeMesh is too old for the driver. Reinstall with the command that `mesh token create` prints.",
            426,
        )


class RenewHandler(ApiHandler):
    """``/v1/renew``."""

    allowed_roles = MEMBER_ROLES

    def post(self) -> None:
        """Issue a new certificate with the caller's role and name."""
        self.write_json(self.auth.renew(self.peer, self.get_string_field("request"), self.remote_ip))


class RevokeHandler(ApiHandler):
    """``/v1/revoke``."""

    allowed_roles = ADMIN_ROLES
    agents: AgentService
    clusters: ClusterService

    def post(self) -> None:
        """Revoke the credentials of a node or user, close its connections and stop its clusters."""
        name = str(self.json_body().get("name", ""))
        serials = self.auth.revoke(name, self.peer.name)
        self.agents.remove_from_mesh(name)
        self.clusters.revoke(name)
        self.write_json({"revoked": name, "certificates": len(serials)})
