"""Verifies the peer of a Dask connection before the first read.

The TLS handshake shows that the cluster's CA issued the peer's certificate. This module also rejects revoked nodes.
Dask unpickles its handshake before any handler runs, on incoming and on outgoing connections, so the check is part of
the transport. It applies to connections that have a `PeerVerifier` in their connection arguments. Other Dask clusters
in the same process are not affected.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from distributed.comm import tcp, ws
from distributed.comm.core import Comm, CommClosedError, FatalCommClosedError
from distributed.comm.registry import backends

from computemesh.net.failover import FAILOVER_ARGUMENT
from computemesh.security.certificates import CLOCK_SKEW_MARGIN, Role, parse_peer

logger = logging.getLogger("computemesh")

_VERIFIER_ARGUMENT = "peer_verifier"
RECONNECTOR_ARGUMENT = "reconnector"
"""Connection argument that holds the `computemesh.net.reconnect.Reconnector` for connections to the scheduler."""


def _log_refusal(kind: str, peer: str, reason: str) -> None:
    logger.warning("%s: %s: %s", kind, peer, reason)


class PeerConnection(Protocol):
    """The part of Dask's `Comm` that verification needs."""

    @property
    def peer_address(self) -> str:
        """The address of the peer."""

    def closed(self) -> bool:
        """Return whether the connection is closed."""

    def abort(self) -> None:
        """Close the connection at once."""


@dataclass(frozen=True, slots=True)
class _NodeCertificate:
    node: str
    issued_at: float  # seconds since the epoch


class PeerVerifier:
    """Decides which peers the Dask connections of one process accept.

    Parameters
    ----------
    scheduler : str
        The scheduler's address. The server at this address must have the scheduler role.
    report : callable, optional
        Called with the event kind, the peer's name and the reason for each refusal. The default logs a warning.
    """

    def __init__(self, scheduler: str, report: Callable[[str, str, str], None] | None = None) -> None:
        self.scheduler_addresses, self._report = {scheduler}, report or _log_refusal
        """The present and past addresses of the scheduler."""
        self._revoked: dict[str, float] = {}
        # Weak, because Dask does not report the end of a connection.
        self._node_connections: WeakKeyDictionary[PeerConnection, _NodeCertificate] = WeakKeyDictionary()

    def connection_args(self) -> dict[str, PeerVerifier]:
        """Register the transport with Dask and return the connection arguments that enable this verifier."""
        backends.update(tls=_TLSBackend(), ws=_WSBackend(), wss=_WSSBackend())
        return {_VERIFIER_ARGUMENT: self}

    def revoke(self, nodes: Mapping[str, float]) -> None:
        """Reject the certificates of revoked nodes, and close their connections.

        `nodes` holds the time of each revocation in seconds since the epoch. A later certificate is accepted, because
        it belongs to a node that has joined again under the same name.
        """
        self._revoked.update(nodes)
        for comm, certificate in list(self._node_connections.items()):
            if self._is_revoked(certificate) and not comm.closed():
                self._refuse(comm, "certificate-rejected", certificate.node, "it was revoked; connection closed")

    def verify(self, comm: PeerConnection, certificate: Mapping[str, Any] | None) -> None:
        """Check the result of `ssl.SSLSocket.getpeercert` for a new connection.

        Raises
        ------
        CommClosedError
            The peer is refused. The connection is closed.
        """
        peer = parse_peer(certificate)
        if peer is None or certificate is None:
            raise self._refuse(comm, "connection-rejected", comm.peer_address, "no certificate of a known role")
        if comm.peer_address in self.scheduler_addresses and peer.role is not Role.SCHEDULER:
            raise self._refuse(comm, "connection-rejected", peer.name, f"a {peer.role} cannot act as the scheduler")
        if peer.role is Role.NODE:
            issued_at = ssl.cert_time_to_seconds(certificate["notBefore"]) + CLOCK_SKEW_MARGIN.total_seconds()
            self._node_connections[comm] = node = _NodeCertificate(peer.name, issued_at)
            if self._is_revoked(node):
                raise self._refuse(comm, "certificate-rejected", peer.name, "it was revoked")

    def _is_revoked(self, certificate: _NodeCertificate) -> bool:
        return certificate.issued_at <= self._revoked.get(certificate.node, float("-inf"))

    def _refuse(self, comm: PeerConnection, kind: str, name: str, reason: str) -> Exception:
        comm.abort()
        self._report(kind, name, reason)
        error: Exception = CommClosedError(f"Refused {name} at {comm.peer_address}: {reason}")
        return error


class _VerifiedComm(tcp.TLS):
    def __init__(self, verifier: PeerVerifier, *args: Any) -> None:
        super().__init__(*args)
        self._verifier: PeerVerifier | None = verifier

    async def read(self, deserializers: Iterable[str] | None = None) -> object:
        if self._verifier is not None:
            if self.closed():
                raise CommClosedError(f"{self.peer_address} closed the connection before the handshake")
            self._verifier.verify(self, self.extra_info["peercert"])
            self._verifier = None
        return await super().read(deserializers)  # type: ignore[no-untyped-call]


def _comm_factory(connection_args: dict[str, Any]) -> Callable[..., Comm]:
    verifier = connection_args.get(_VERIFIER_ARGUMENT)
    return lambda *args: tcp.TLS(*args) if verifier is None else _VerifiedComm(verifier, *args)


class _TLSConnector(tcp.TLSConnector):
    async def connect(self, address: str, deserialize: bool = True, **connection_args: Any) -> Comm:
        # Dask creates one connector per connection.
        self.comm_class = _comm_factory(connection_args)  # type: ignore[assignment]
        connect = partial(self._connect, deserialize=deserialize, connection_args=connection_args)
        failover = connection_args.get(FAILOVER_ARGUMENT)
        if failover is None or self.prefix + address not in connection_args[_VERIFIER_ARGUMENT].scheduler_addresses:
            return await connect(address)

        def connect_to_scheduler() -> Awaitable[Comm]:
            # Dask's objects keep the address that they were created with, also after the scheduler has moved.
            return connect(failover.get_address().removeprefix(self.prefix))

        if (reconnector := connection_args.get(RECONNECTOR_ARGUMENT)) is None:
            return await connect_to_scheduler()
        comm: Comm = await reconnector.open(self.prefix + address, deserialize, connect_to_scheduler)
        return comm

    async def _connect(self, address: str, deserialize: bool, connection_args: dict[str, Any]) -> Comm:
        try:
            return await super().connect(address, deserialize, **connection_args)  # type: ignore[no-untyped-call, no-any-return]
        except ValueError as error:
            # Tornado raises this if the peer has closed the socket at once. Callers retry only after an `OSError`.
            if "cannot convert to SSL" in str(error):
                raise CommClosedError(f"{self.prefix}{address} closed the connection before the handshake") from error
            raise


class _TLSListener(tcp.TLSListener):
    def __init__(self, *args: Any, **connection_args: Any) -> None:
        super().__init__(*args, **connection_args)  # type: ignore[no-untyped-call]
        self.comm_class = _comm_factory(connection_args)  # type: ignore[assignment]


class _TLSBackend(tcp.TLSBackend):
    _connector_class = _TLSConnector
    _listener_class = _TLSListener


class _WSConnector(ws.WSConnector):
    """Refuses WebSocket addresses, which a worker could advertise to bypass the verifier."""

    async def connect(self, address: str, deserialize: bool = True, **connection_args: Any) -> Comm:
        if _VERIFIER_ARGUMENT in connection_args:
            raise FatalCommClosedError(f"Refused {self.prefix}{address}: a mesh uses tls:// addresses only")
        return await super().connect(address, deserialize, **connection_args)  # type: ignore[no-any-return, no-untyped-call]


class _WSSConnector(_WSConnector, ws.WSSConnector):
    pass


class _WSBackend(ws.WSBackend):
    _connector_class = _WSConnector


class _WSSBackend(ws.WSSBackend):
    _connector_class = _WSSConnector
