"""Build Dask's TLS configuration from a cluster's credentials."""

from __future__ import annotations

import json
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

from distributed.security import Security

from computemesh.net import failover
from computemesh.net.reconnect import Reconnector, ReconnectState
from computemesh.security.certificates import MeshSSLContext
from computemesh.security.cluster_credentials import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    METADATA_FILE,
    read_scheduler_address,
)
from computemesh.security.cluster_credentials import save_cluster_credentials as save_cluster_credentials
from computemesh.security.peer_verification import RECONNECTOR_ARGUMENT, PeerVerifier


class ClusterSecurity(Security):
    """A `distributed.Security` for the clients, the workers and the scheduler of one cluster.

    It trusts only the cluster's CA. It sends the cluster's ID as the TLS server name, by which the driver routes a
    connection to the right scheduler. Its clients continue with a new scheduler (`computemesh.net.failover`).

    Parameters
    ----------
    directory : Path
        A directory that `save_cluster_credentials` has written.
    report : callable, optional
        See `PeerVerifier`.
    reconnect : ReconnectState, optional
        If given, the connections of clients to the scheduler survive network outages.

    Attributes
    ----------
    cluster : str
        The cluster's ID.
    verifier : PeerVerifier

    Examples
    --------
    >>> security = ClusterSecurity(directory)  # doctest: +SKIP
    >>> client = Client(security.scheduler_address, security=security)  # doctest: +SKIP
    """

    def __init__(
        self,
        directory: Path,
        report: Callable[[str, str, str], None] | None = None,
        reconnect: ReconnectState | None = None,
    ) -> None:
        own = str(directory / CERTIFICATE_FILE)
        super().__init__(  # type: ignore[no-untyped-call]
            require_encryption=True,
            tls_ca_file=str(directory / AUTHORITY_FILE),
            **{f"tls_{role}_{part}": own for role in ("client", "worker", "scheduler") for part in ("cert", "key")},
        )
        metadata = json.loads((directory / METADATA_FILE).read_bytes())
        self.directory = directory
        self.reconnect = reconnect
        self.cluster: str = metadata["cluster"]
        self._scheduler_address: str = metadata["scheduler"]
        self.verifier = PeerVerifier(self._scheduler_address, report)
        self._client_context = self._create_context(ssl.PROTOCOL_TLS_CLIENT)
        self._client_context.server_name = self.cluster

    @property
    def scheduler_address(self) -> str:
        """The address in the latest credentials. A connection to an earlier address of the scheduler also goes here."""
        self._scheduler_address = read_scheduler_address(self.directory, self._scheduler_address)
        self.verifier.scheduler_addresses.add(self._scheduler_address)
        return self._scheduler_address

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.directory,)

    def _create_context(self, protocol: ssl._SSLMethod) -> MeshSSLContext:
        own = self.directory / CERTIFICATE_FILE
        return MeshSSLContext.from_files(protocol, self.directory / AUTHORITY_FILE, own, own)

    def get_connection_args(self, role: str) -> dict[str, Any]:
        """Return Dask's connection arguments. Those for the role ``client`` must be used on one event loop."""
        reconnect = self.reconnect if role == "client" else None
        arguments = {
            "ssl_context": self._client_context,
            "require_encryption": True,
            "extra_conn_args": {},
            **self.verifier.connection_args(),
        }
        failover.install()
        return {
            **arguments,
            failover.FAILOVER_ARGUMENT: failover.FailoverSettings(lambda: self.scheduler_address, arguments, reconnect),
            RECONNECTOR_ARGUMENT: Reconnector(reconnect) if reconnect else None,
        }

    def get_listen_args(self, role: str) -> dict[str, Any]:
        """Return Dask's listener arguments, which are the same for each `role`."""
        context = self._create_context(ssl.PROTOCOL_TLS_SERVER)
        return {"ssl_context": context, "require_encryption": True, **self.verifier.connection_args()}
