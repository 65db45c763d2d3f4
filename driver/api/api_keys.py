"""Endpoints that manage API keys. They need a client certificate, so one key cannot create another."""

from __future__ import annotations

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.dashboard.endpoint import DashboardEndpoint
from computemesh.models.api_keys import ApiKeyInfo, ApiKeyRequest, NewApiKey
from computemesh.security.certificates import Role


class ApiKeysHandler(ApiHandler):
    """``/v1/api-keys``."""

    endpoint: DashboardEndpoint | None

    @operation()
    def get(self) -> list[ApiKeyInfo]:
        """List the caller's valid keys. An administrator gets those of all users."""
        return self.auth.api_keys.list_keys(None if self.peer.role is Role.ADMIN else self.peer.name)

    @operation(status=201)
    def post(self, *, body: ApiKeyRequest) -> NewApiKey:
        """Create a key for the caller."""
        base_url = f"https://{self._select_address()}/v1"
        key, secret = self.auth.api_keys.create(self.peer.name, body, self.remote_ip)
        return NewApiKey(key, secret, base_url, uses_mesh_ca=self.endpoint is None)

    def _select_address(self) -> str:
        """Return an address for which the server has a certificate. Prefer the one that has worked for the caller."""
        settings = self.auth.settings
        if self.endpoint is not None:
            return self.endpoint.address(settings.address.rpartition(":")[0])
        certified = any(self.requested_host in identity.hosts for identity in settings.local_identities)
        return self.request.host if certified else settings.address


class ApiKeyHandler(ApiHandler):
    """``/v1/api-keys/ID``."""

    @operation()
    def delete(self, identifier: str) -> dict[str, str]:
        """Revoke one of the caller's keys, and end its requests. An administrator can revoke any key."""
        self.auth.api_keys.revoke(identifier, None if self.peer.role is Role.ADMIN else self.peer.name)
        return {"revoked": identifier}
