"""Verifies the peer of a Dask connection before the first read.

Dask unpickles its handshake before any handler runs, on incoming and on outgoing connections. The check is therefore
part of the transport. It applies to connections that have a `PeerVerifier` in their connection arguments. Other Dask
clusters in the same process are not affected.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any
from weakref import WeakKeyDictionary

from distributed.comm import tcp, ws
from distributed.comm.core import Comm, CommClosedError, FatalCommClosedError
from distributed.comm.registry import backends

from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import Peer, Role, parse_peer
from computemesh.security.unpickling import PickleRefusedError, install_unpickler, refuse_pickles

logger = logging.getLogger("computemesh")

UPDATE_TIMEOUT = 5.0
"""Seconds to wait for an unknown certificate to enter the allowlist. A peer can connect before the update arrives."""
POLL_INTERVAL = 0.02  # seconds
_VERIFIER_ARGUMENT = "peer_verifier"


def _log_refusal(kind: str, peer: str, reason: str) -> None:
    logger.warning("%s: %s: %s", kind, peer, reason)


class PeerVerifier:
    """Decides which peers the Dask connections of one process accept.

    Parameters
    ----------
    allowlist : Allowlist or None
        The valid certificates. None accepts every mesh certificate that passes the TLS handshake.
    report : callable, optional
        Called with the event kind, the peer's name and the reason for each refusal. The default logs a warning.
    unpickle_from : iterable of Role, optional
        The roles whose messages may be unpickled. The default is all roles. A handshake is never unpickled.
    fetch : async callable, optional
        Called for each connection, in a process that receives no updates. Returns an update, or None to keep the list.

    Examples
    --------
    >>> verifier = PeerVerifier(Allowlist(), unpickle_from=[Role.USER])
    >>> security = MeshSecurity(identity, verifier)  # doctest: +SKIP
    """

    def __init__(
        self,
        allowlist: Allowlist | None,
        report: Callable[[str, str, str], None] = _log_refusal,
        unpickle_from: Iterable[Role] = Role,
        fetch: Callable[[], Awaitable[AllowlistUpdate | None]] | None = None,
    ) -> None:
        self._allowlist = allowlist
        self._report = report
        self._fetch = fetch
        self.unpickle_from = frozenset(unpickle_from)
        # Weak, because Dask does not report the end of a connection.
        self._connections: WeakKeyDictionary[Comm, Peer] = WeakKeyDictionary()

    def connection_args(self) -> dict[str, PeerVerifier]:
        """Register the transport with Dask and return the connection arguments that enable this verifier."""
        install_unpickler()
        backends.update(tls=_TLSBackend(), ws=_WSBackend(), wss=_WSSBackend())
        return {_VERIFIER_ARGUMENT: self}

    def update(self, update: AllowlistUpdate) -> None:
        """Apply `update` and close the connections of revoked peers."""
        if self._allowlist is None:
            self._allowlist = Allowlist()
        self._allowlist.apply(update)
        for comm, peer in list(self._connections.items()):
            if not self._allowlist.may_stay_connected(peer) and not comm.closed():
                self.refuse(comm, "certificate-rejected", peer.name, "its certificate was revoked; connection closed")

    async def verify(self, comm: Comm, peer: Peer | None) -> Peer:
        """Return `peer` if it may use the new connection `comm`.

        Raises
        ------
        CommClosedError
            The peer is refused. The connection is closed.
        """
        if peer is None:
            raise self.refuse(comm, "connection-rejected", comm.peer_address, "no certificate of a known role")
        if self._fetch is not None and (update := await self._fetch()) is not None:
            self.update(update)
        deadline = time.monotonic() + UPDATE_TIMEOUT
        while self._allowlist is not None and not self._allowlist.may_connect(peer):
            if peer.serial in self._allowlist.revoked:
                raise self.refuse(comm, "certificate-rejected", peer.name, "its certificate was revoked")
            if self._fetch is not None or time.monotonic() > deadline:
                raise self.refuse(
                    comm, "certificate-rejected", peer.name, "its certificate is not on the driver's allowlist"
                )
            await asyncio.sleep(POLL_INTERVAL)
        self._connections[comm] = peer
        return peer

    def refuse(self, comm: Comm, kind: str, name: str, reason: str) -> Exception:
        """Close `comm`, report the refusal, and return the error for the reader of `comm`."""
        comm.abort()
        self._report(kind, name, reason)
        error: Exception = CommClosedError(f"Refused {name} at {comm.peer_address}: {reason}")
        return error


class _VerifiedComm(tcp.TLS):
    deserialize: bool

    def __init__(self, verifier: PeerVerifier, *args: Any) -> None:
        super().__init__(*args)
        self._verifier = verifier
        self._peer: Peer | None = None

    async def read(self, deserializers: Iterable[str] | None = None) -> object:
        if self._peer is None:
            return await self._read_handshake()
        if self._peer.role in self._verifier.unpickle_from:
            return await super().read(deserializers)  # type: ignore[no-untyped-call]
        return await self._read_without_pickles(self._peer)

    async def _read_handshake(self) -> object:
        if self.closed():
            raise CommClosedError(f"{self.peer_address} closed the connection before the handshake")
        presented = parse_peer(self.extra_info["peercert"], self.extra_info["peercert_der"])
        peer = await self._verifier.verify(self, presented)
        deserialize = self.deserialize
        handshake = await self._read_without_pickles(peer)
        self.deserialize = deserialize
        self._peer = peer
        return handshake

    async def _read_without_pickles(self, peer: Peer) -> object:
        # Serialized values stay opaque. The flag also stops Dask's `send_recv` from unpickling an error reply.
        self.deserialize = False
        try:
            with refuse_pickles():
                return await super().read()  # type: ignore[no-untyped-call]
        except PickleRefusedError:
            error = self._verifier.refuse(self, "pickle-rejected", peer.name, "sent a pickle; connection closed")
            # Dask expects CommClosedError in a handshake, but does not forward that type from a handler to its caller.
            raise (error if self._peer is None else ConnectionAbortedError(str(error))) from None

    def _read_extra(self) -> None:
        super()._read_extra()  # type: ignore[no-untyped-call]
        if self.stream.socket is not None:  # type: ignore[union-attr]
            self._extra["peercert_der"] = self.stream.socket.getpeercert(binary_form=True)  # type: ignore[union-attr]


def _comm_factory(connection_args: dict[str, Any]) -> Callable[..., Comm]:
    verifier = connection_args.get(_VERIFIER_ARGUMENT)
    return lambda *args: tcp.TLS(*args) if verifier is None else _VerifiedComm(verifier, *args)


class _TLSConnector(tcp.TLSConnector):
    async def connect(self, address: str, deserialize: bool = True, **connection_args: Any) -> Comm:
        # Dask creates one connector per connection.
        self.comm_class = _comm_factory(connection_args)  # type: ignore[assignment]
        return await super().connect(address, deserialize, **connection_args)  # type: ignore[no-any-return, no-untyped-call]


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
