"""Endpoints that issue and revoke certificates."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from computemesh.driver.agents import AgentService
from computemesh.driver.api.base import ADMIN_ROLES, MEMBER_ROLES, ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty
from computemesh.driver.auth.enrollment import EnrollmentRequest
from computemesh.driver.clusters.service import ClusterService
from computemesh.exceptions import RequestRejectedError


class RenewalRequest(Struct):
    """A certificate signing request, as PEM text."""

    request: NonEmpty


class RevocationRequest(Struct):
    """The node or user to revoke."""

    name: NonEmpty


class EnrollHandler(ApiHandler):
    """``/v1/enroll``."""

    allowed_roles = None  # Allows anonymous access.

    @operation()
    def post(self, *, body: EnrollmentRequest) -> dict[str, str]:
        """Exchange a token for a certificate."""
        return self.auth.enroll(body, self.remote_ip)


class OutdatedEnrollHandler(ApiHandler):
    """``/v1/enrol``: the enrollment path before protocol version 3."""

    allowed_roles = None

    @operation(status=426)
    def post(self) -> None:
        """Tell the caller to upgrade. An unknown path would ask for a certificate instead."""
        raise RequestRejectedError(
            "This ComputeMesh is too old for the driver. Reinstall with the command that `mesh token create` prints.",
            426,
        )


class RenewHandler(ApiHandler):
    """``/v1/renew``."""

    allowed_roles = MEMBER_ROLES

    @operation()
    def post(self, *, body: RenewalRequest) -> dict[str, str]:
        """Issue a new certificate with the caller's role and name."""
        return self.auth.renew(self.peer, body.request, self.remote_ip)


class RevokeHandler(ApiHandler):
    """``/v1/revoke``."""

    allowed_roles = ADMIN_ROLES
    agents: AgentService
    clusters: ClusterService

    @operation()
    def post(self, *, body: RevocationRequest) -> dict[str, Any]:
        """Revoke the credentials of a node or user, close its connections and stop its clusters."""
        name = body.name
        serials = self.auth.revoke(name, self.peer.name)
        self.agents.remove_from_mesh(name)
        self.clusters.revoke(name)
        return {"revoked": name, "certificates": len(serials)}
