"""Endpoints that issue and revoke certificates, and rotate the CA."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from computemesh.driver.agents import AgentService
from computemesh.driver.api.base import ADMIN_ROLES, MEMBER_ROLES, ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty
from computemesh.driver.auth.enrollment import EnrollmentRequest
from computemesh.driver.auth.rotation import RotationService
from computemesh.driver.clusters.service import ClusterService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.authority import AuthorityStatus


class RenewalRequest(Struct):
    """A certificate signing request, as PEM text."""

    request: NonEmpty
    replace: bool = False
    """Whether the caller discards its current certificate."""


class RetirementRequest(Struct, forbid_unknown_fields=True):
    """The nodes and users that may lose their access."""

    lock_out: tuple[str, ...] = ()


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
        return self.auth.renew(self.peer, body.request, self.remote_ip, body.replace)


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


class AuthorityHandler(ApiHandler):
    """``/v1/ca``."""

    allowed_roles = ADMIN_ROLES
    rotation: RotationService

    @operation()
    def get(self) -> AuthorityStatus:
        """Return the mesh's CAs, and the members that depend on the old one."""
        return self.rotation.get_status()


class RotateHandler(ApiHandler):
    """``/v1/ca/rotate``."""

    allowed_roles = ADMIN_ROLES
    rotation: RotationService

    @operation()
    def post(self) -> AuthorityStatus:
        """Create a new CA. The old one remains trusted until it is retired."""
        self.rotation.rotate()
        return self.rotation.get_status()


class RetireHandler(ApiHandler):
    """``/v1/ca/retire``."""

    allowed_roles = ADMIN_ROLES
    rotation: RotationService

    @operation()
    def post(self, *, body: RetirementRequest) -> AuthorityStatus:
        """Delete the old CA. This fails if it would lock out a member that is not in ``lock_out``."""
        self.rotation.retire(body.lock_out)
        return self.rotation.get_status()
