"""Decides whether a node or user may enroll, and under which name."""

from __future__ import annotations

from dataclasses import dataclass

from computemesh.driver.auth.tokens import check_token, split_token
from computemesh.driver.state.model import ClusterState, Token
from computemesh.exceptions import RequestRejectedError
from computemesh.net.api_client import Versions
from computemesh.security.certificates import Role
from computemesh.security.credentials import NAME_PATTERN, NAME_RULE
from computemesh.versions import check_versions


class TokenRejectedError(RequestRejectedError):
    """A token is unknown, used, expired, or restricted to other networks."""


@dataclass(frozen=True, slots=True)
class EnrollmentRequest:
    """A request to exchange a token for a certificate."""

    token: str
    request: str
    """PEM-encoded certificate signing request."""
    time: float
    """The client's clock, in seconds since the epoch."""
    versions: Versions
    name: str = ""
    roles: tuple[Role, ...] = ()
    """Roles that the client accepts. Empty accepts all."""


@dataclass(frozen=True, slots=True)
class Admission:
    """An approved enrollment."""

    token: Token
    role: Role
    name: str


def check_enrollment(
    request: EnrollmentRequest, state: ClusterState, versions: Versions, now: float, address: str, max_skew: float
) -> Admission:
    """Approve a request from `address`, or raise `RequestRejectedError`.

    The token is checked first, so that an unauthenticated client learns nothing about the mesh.
    """
    identifier, secret = split_token(request.token)
    token = state.tokens.get(identifier)
    error = check_token(token, secret, now, address)
    if error or token is None:
        raise TokenRejectedError(error, 403)
    if request.roles and token.role not in request.roles:
        command = "mesh join" if token.role is Role.NODE else "mesh login"
        raise RequestRejectedError(f"This token has the {token.role} role. Use it with `{command}`.", 409)
    if mismatch := check_versions(request.versions, versions):
        raise RequestRejectedError(mismatch, 426)
    skew = request.time - now
    if abs(skew) > max_skew:
        raise RequestRejectedError(
            f"This machine's clock is {abs(skew):.0f} s {'ahead of' if skew > 0 else 'behind'} the driver's. "
            f"Certificates require clocks that agree within {max_skew:.0f} s. Set the clock and try again.",
            409,
        )
    name = token.name or request.name.strip().lower()
    if not NAME_PATTERN.fullmatch(name):
        raise RequestRejectedError(f"Invalid name {name!r}: {NAME_RULE}. Choose another with --name.")
    # A user can log in on several machines, but a node's name must be unique.
    existing_role = state.get_role(name, now)
    if existing_role is not None and Role.NODE in (existing_role, token.role):
        raise RequestRejectedError(
            f"The {existing_role} {name!r} is already in the mesh. Choose another name (--name for a node), "
            f"or ask an administrator to run `mesh revoke {name}`.",
            409,
        )
    return Admission(token, token.role, name)
