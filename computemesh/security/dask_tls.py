"""Build Dask's TLS configuration from a mesh identity."""

from __future__ import annotations

import asyncio
import logging
import ssl
from typing import Any

from distributed.security import Security

from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.net.api_client import DriverClient, DriverStatus
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import MeshSSLContext, Role
from computemesh.security.credentials import Identity
from computemesh.security.peer_verification import PeerVerifier

logger = logging.getLogger(__name__)
STATUS_TIMEOUT = 2.0
"""Seconds that a client's new connection waits for the driver before it uses the last list of valid certificates."""


class MeshSecurity(Security):
    """A `distributed.Security` whose TLS contexts check roles and reload renewed certificates.

    A client connects only to a peer with the scheduler role. The scheduler and the workers accept several roles,
    and `RpcAuthorizer` restricts the operations of each.

    Parameters
    ----------
    identity : Identity
        The certificate and key of this process.
    verifier : PeerVerifier, optional
        Checks each peer before the first read. Required for a worker or scheduler. Without it, a client accepts
        any scheduler certificate of the mesh, even a revoked one. See `client_security`.
    """

    def __init__(self, identity: Identity, verifier: PeerVerifier | None = None) -> None:
        super().__init__(  # type: ignore[no-untyped-call]
            require_encryption=True,
            tls_ca_file=str(identity.authority),
            tls_client_cert=str(identity.certificate),
            tls_client_key=str(identity.key),
            tls_worker_cert=str(identity.certificate),
            tls_worker_key=str(identity.key),
            tls_scheduler_cert=str(identity.certificate),
            tls_scheduler_key=str(identity.key),
        )
        self.identity = identity
        self._client_only = verifier is None
        self.verifier = verifier or PeerVerifier(allowlist=None)
        self._contexts: dict[tuple[str, bool], MeshSSLContext] = {}

    def _context(self, role: str, server: bool) -> ssl.SSLContext:
        if self._client_only and (server or role != "client"):
            raise ConfigurationError(
                f"These TLS settings are only for clients. A {role} that uses them would accept revoked nodes: "
                "start it with `mesh join` or `mesh up`"
            )
        context = self._contexts.get((role, server))
        if context is None:
            expected = (Role.SCHEDULER,) if role == "client" else (Role.SCHEDULER, Role.NODE)
            context = self.identity.server_context() if server else self.identity.client_context(expected)
            self._contexts[role, server] = context
        return context

    def get_connection_args(self, role: str) -> dict[str, Any]:
        """Return Dask's connection arguments for `role`: ``client``, ``worker`` or ``scheduler``."""
        return {
            "ssl_context": self._context(role, server=False),
            "require_encryption": True,
            "extra_conn_args": {},
            **self.verifier.connection_args(),
        }

    def get_listen_args(self, role: str) -> dict[str, Any]:
        """Return Dask's listener arguments for `role`."""
        return {
            "ssl_context": self._context(role, server=True),
            "require_encryption": True,
            **self.verifier.connection_args(),
        }


def client_security(identity: Identity, status: DriverStatus) -> MeshSecurity:
    """Return the security of a client that checks the scheduler's certificate with the driver.

    While the driver is unreachable, the check uses its last known status, initially `status`.
    """
    driver = DriverClient(identity, timeout=STATUS_TIMEOUT, rediscover=False)

    async def fetch() -> AllowlistUpdate | None:
        try:
            return _scheduler_allowlist(await asyncio.to_thread(driver.status))
        except (ComputeMeshError, OSError, RuntimeError):  # RuntimeError: no thread starts during interpreter shutdown
            logger.debug("Cannot refresh the scheduler's certificates", exc_info=True)
            return None

    verifier = PeerVerifier(Allowlist(), fetch=fetch)
    verifier.update(_scheduler_allowlist(status))
    return MeshSecurity(identity, verifier)


def _scheduler_allowlist(status: DriverStatus) -> AllowlistUpdate:
    return AllowlistUpdate(valid=dict.fromkeys(status.scheduler_certificates, "scheduler"))
