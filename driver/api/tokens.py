"""Endpoints that manage enrollment tokens."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty
from computemesh.driver.deploy.installer import InstallerService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.requirements import parse_requirement
from computemesh.net.address import parse_networks
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role

MAX_LIFETIME = 100 * 365 * 86400  # Keeps expiry dates within the range of datetime.


class TokenRequest(Struct, forbid_unknown_fields=True):
    """A token to create. `lifetime` is in seconds, and `networks` are the allowed sources in CIDR notation."""

    lifetime: Annotated[float, Meta(gt=0, le=MAX_LIFETIME)]
    role: Literal["node", "user", "admin"] = "node"
    uses: Annotated[int, Meta(ge=1)] = 1
    name: str = ""
    networks: tuple[str, ...] = ()
    pools: tuple[NonEmpty, ...] = ()


class TokensHandler(ApiHandler):
    """``/v1/tokens``."""

    allowed_roles = ADMIN_ROLES
    installer: InstallerService

    @operation()
    def get(self) -> list[dict[str, Any]]:
        """List the tokens, without their hashes."""
        tokens = to_builtins(self.auth.list_tokens())
        return [{key: value for key, value in token.items() if key != "digest"} for token in tokens]

    @operation()
    def post(self, *, body: TokenRequest) -> dict[str, Any]:
        """Create a token. The response for a node token includes the install command."""
        try:
            parse_networks(body.networks)
            for pool in body.pools:
                parse_requirement({"pool": pool})  # validates the name
        except ValueError as error:
            raise RequestRejectedError(str(error)) from None
        role = Role(body.role)
        token = self.auth.create_token(role, body.lifetime, body.uses, body.name, body.networks, body.pools)
        return {**token, "install": self.installer.command(token["token"]) if role is Role.NODE else ""}


class TokenHandler(ApiHandler):
    """``/v1/tokens/ID``."""

    allowed_roles = ADMIN_ROLES

    @operation()
    def delete(self, identifier: str) -> dict[str, str]:
        """Revoke a token."""
        self.auth.revoke_token(identifier)
        return {"revoked": identifier}
