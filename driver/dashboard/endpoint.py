"""The dashboard's URL, and its optional port with a publicly trusted certificate.

Browsers do not trust the mesh's CA. On the driver's main port, they show a warning and do not install the web app.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import ConfigurationError
from computemesh.security.certificates import MeshSSLContext, dns_names

DEFAULT_PORT = 8443


@dataclass(frozen=True, slots=True)
class DashboardEndpoint:
    """A port with a PEM certificate and key. A renewed certificate is loaded without a restart."""

    certificate: Path
    key: Path
    port: int = DEFAULT_PORT

    def context(self) -> MeshSSLContext:
        """Return the TLS context. Raise `ConfigurationError` if the files are invalid."""
        try:
            return MeshSSLContext.for_browsers(self.certificate, self.key)
        except OSError as error:
            raise ConfigurationError(
                f"The dashboard certificate {self.certificate} with the key {self.key} cannot be used ({error}). "
                "Pass other files with --ui-cert and --ui-key, or use `--ui-cert none`."
            ) from None

    def address(self, host: str) -> str:
        """Return ``name:port``, using the certificate's first name without a wildcard, or else `host`."""
        names = [name for name in dns_names(self.certificate.read_bytes()) if "*" not in name]
        return f"{(names or [host])[0]}:{self.port}"


def resolve_endpoint(
    certificate: str | None, key: Path | None, port: int | None, previous: DashboardEndpoint | None
) -> DashboardEndpoint | None:
    """Apply the ``--ui-*`` options of ``mesh up`` to the previous settings. The certificate ``none`` clears them."""
    if certificate == "none":
        return None
    if (certificate is None) != (key is None):
        raise ConfigurationError("A dashboard certificate needs its key. Pass both --ui-cert and --ui-key.")
    if certificate is not None and key is not None:
        endpoint = DashboardEndpoint(Path(certificate).absolute(), key.absolute(), port or DEFAULT_PORT)
    elif previous is not None:
        endpoint = replace(previous, port=port or previous.port)
    elif port is not None:
        raise ConfigurationError("--ui-port requires --ui-cert and --ui-key.")
    else:
        return None
    endpoint.context()  # validates the files
    return endpoint


class LoginLinkHandler(ApiHandler):
    """``/v1/browser``."""

    events: EventLog
    endpoint: DashboardEndpoint | None

    @operation()
    def get(self) -> dict[str, str]:
        """Return the dashboard's URL."""
        return {"address": self._build_url()}

    @operation()
    def post(self) -> dict[str, str]:
        """Return a single-use link that signs a browser in as the caller."""
        secret = self.auth.sessions.create_login_secret(self.peer)
        self.events.record("login-link-created", f"{self.peer.name} created a browser login link")
        return {"address": f"{self._build_url()}#{secret}"}

    def _build_url(self) -> str:
        address = self.auth.settings.address
        if self.endpoint is not None:
            address = self.endpoint.address(address.rpartition(":")[0])
        return f"https://{address}/ui/"
