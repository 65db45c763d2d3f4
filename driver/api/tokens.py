"""Endpoints that manage enrollment tokens."""

from __future__ import annotations

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.deploy.installer import InstallerService
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role


class TokensHandler(ApiHandler):
    """``/v1/tokens``."""

    allowed_roles = ADMIN_ROLES
    installer: InstallerService

    def get(self) -> None:
        """List the tokens, without their hashes."""
        tokens = to_builtins(self.auth.list_tokens())
        self.write_json([{key: value for key, value in token.items() if key != "digest"} for token in tokens])

    def post(self) -> None:
        """Create a token. The response for a node token includes the install command."""
        body = self.json_body()
        try:
            role = Role(body.get("role", "node"))
            lifetime, uses = float(body["lifetime"]), int(body.get("uses", 1))
            name, pools = str(body.get("name", "")), [str(pool) for pool in body.get("pools", ())]
            networks = [str(network) for network in body.get("networks", ())]
        except (ValueError, TypeError, KeyError) as error:
            raise RequestRejectedError(f"Missing or invalid field in the token request: {error}") from None
        if role in (Role.DRIVER, Role.SCHEDULER) or lifetime <= 0 or uses < 1:
            raise RequestRejectedError(
                "A token needs the role node, user or admin, a positive lifetime and at least one use, "
                f"but got role={role}, lifetime={lifetime:g} and uses={uses}."
            )
        token = self.auth.create_token(role, lifetime, uses, name, networks, pools)
        self.write_json({**token, "install": self.installer.command(token["token"]) if role is Role.NODE else ""})


class TokenHandler(ApiHandler):
    """``/v1/tokens/ID``."""

    allowed_roles = ADMIN_ROLES

    def delete(self, identifier: str) -> None:
        """Revoke a token."""
        self.auth.revoke_token(identifier)
        self.write_json({"revoked": identifier})
