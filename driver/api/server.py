"""The driver's HTTPS server, which keeps one client from using up the driver's memory or CPU time.

A *client* is the name in a certificate. Connections without a certificate are grouped by source address. These include
browsers, and all connections until their TLS handshake is complete. Once a connection has sent a valid API key, it
belongs to a separate named client of the key's user.

Memory
    Each named client has a budget for its connections and their buffers. All other clients share one budget. If a
    budget is exceeded, the server closes connections of the client that uses the most.
CPU time
    Each client gets one read per iteration of the event loop. Its connections take turns. Other clients therefore do
    not wait for all requests of a flood. TLS handshakes take no turns. HTTP pipelining is not supported.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from collections.abc import Awaitable, Sequence
from typing import Any

from tornado import httputil, iostream
from tornado.httpserver import HTTPServer

from computemesh.driver.api.base import MAX_BODY_SIZE
from computemesh.net.address import Network, get_address_group, is_peer_allowed
from computemesh.security.certificates import parse_peer

logger = logging.getLogger(__name__)

IDLE_TIMEOUT, BODY_TIMEOUT = 60.0, 300.0
"""Seconds for a client to send the headers and the body of a request."""
MAX_HEADER_SIZE = 2**16
MAX_HEADER_FIELDS = 200
"""Headers and query arguments of one request. Each uses about 200 bytes after parsing, however short it is."""
CLIENT_BUDGET, ANONYMOUS_BUDGET = 128 * 2**20, 256 * 2**20
"""Bytes for one named client, and for all other clients together."""
CONNECTION_SIZE = 2**17
"""Bytes that a connection with empty buffers is charged."""
WARNING_INTERVAL = 60.0


class _Client:
    """The connections of one client."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.size = 0
        self.streams: dict[ClientStream, int] = {}
        """The bytes that each connection is charged, oldest connection first."""
        self._waiting: dict[ClientStream, None] = {}
        self._next_reader: ClientStream | None = None
        self._idle = True

    def acquire_turn(self, stream: ClientStream) -> bool:
        """Return whether `stream` may read now. Otherwise add it to the queue."""
        if self._idle:
            self._start_turn(stream)
        if self._next_reader is stream:
            self._next_reader = None
            return True
        self._waiting[stream] = None
        return False

    def remove(self, stream: ClientStream) -> int:
        """Remove a connection, and return the bytes that it was charged."""
        self._waiting.pop(stream, None)
        size = self.streams.pop(stream)
        self.size -= size
        return size

    def _start_turn(self, stream: ClientStream) -> None:
        self._idle, self._next_reader = False, stream
        self._waiting.pop(stream, None)
        asyncio.get_running_loop().call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._idle, self._next_reader = True, None
        if self._waiting:
            self._start_turn(next(iter(self._waiting)))


class _Budget:
    """A memory limit that one or more clients share."""

    def __init__(self, limit: int) -> None:
        self.clients: dict[str, _Client] = {}
        self._limit, self._size = limit, 0
        self._enforcing = False
        self._warn_after = 0.0

    def charge(self, name: str, stream: ClientStream, size: int) -> None:
        """Set the bytes that a connection of the client `name` uses."""
        if name not in self.clients:
            self.clients[name] = _Client(name)
        client = self.clients[name]
        change = size - client.streams.get(stream, 0)
        client.streams[stream] = size
        client.size += change
        self._size += change
        if self._size > self._limit and not self._enforcing:
            self._enforcing = True
            # Tornado does not expect a stream to close in the middle of a read or write.
            asyncio.get_running_loop().call_soon(self._enforce)

    def release(self, name: str, stream: ClientStream) -> None:
        """Stop charging for a connection."""
        client = self.clients[name]
        self._size -= client.remove(stream)
        if not client.streams:
            del self.clients[name]

    def _enforce(self) -> None:
        self._enforcing = False
        while self._size > self._limit:
            client = max(self.clients.values(), key=lambda client: client.size)
            if time.monotonic() >= self._warn_after:
                self._warn_after = time.monotonic() + WARNING_INTERVAL
                logger.warning(
                    "Closing connections of %s. Its %d connections use %d MB of the driver's memory.",
                    client.name,
                    len(client.streams),
                    client.size // 10**6,
                )
            # Sizes are rounded down. Among equal sizes, the oldest connection is closed.
            stream, _ = max(client.streams.items(), key=lambda item: item[1] // CONNECTION_SIZE)
            stream.close()


class _Budgets:
    """The budgets of all clients."""

    def __init__(self) -> None:
        self.anonymous = _Budget(ANONYMOUS_BUDGET)
        self._named: dict[str, _Budget] = {}

    def list_streams(self) -> list[ClientStream]:
        """Return all open connections."""
        budgets = (self.anonymous, *self._named.values())
        return [stream for budget in budgets for client in budget.clients.values() for stream in client.streams]

    def get(self, name: str) -> _Budget:
        """Return the budget of a named client."""
        if name not in self._named:
            self._named[name] = _Budget(CLIENT_BUDGET)
        return self._named[name]


class ClientStream(iostream.SSLIOStream):
    """A connection that is charged to its client."""

    def __init__(self, sock: ssl.SSLSocket, address: str, budgets: _Budgets) -> None:
        super().__init__(sock)
        self._tls, self._budgets = sock, budgets
        self._budget, self._client_name = budgets.anonymous, get_address_group(address)
        self._identified = False
        self._received = self._unsent = 0
        self._allowed_requests = 1
        """Requests that may start before the next read from the socket."""
        self._update_charge()

    def release_received(self) -> None:
        """Stop charging for the data received so far, which is no longer in memory."""
        self._received = 0
        self._update_charge()

    def assign(self, name: str) -> None:
        """Charge the connection to the named client `name` from now on."""
        if not self.closed():
            self._budget.release(self._client_name, self)
            self._budget, self._client_name = self._budgets.get(name), name
            self._update_charge()

    def read_until_regex(self, regex: bytes, max_bytes: int | None = None) -> Awaitable[bytes]:
        """Read the headers of the next request. Tornado uses this method for nothing else."""
        # One read can hold hundreds of pipelined requests, which would not wait for their turns.
        if self._allowed_requests == 0:
            self.close()
            raise iostream.StreamClosedError
        self._allowed_requests -= 1
        self.release_received()
        return self._check_headers(super().read_until_regex(regex, max_bytes))

    async def _check_headers(self, read: Awaitable[bytes]) -> bytes:
        headers = await read
        if headers.count(b"\n") + headers.count(b"&") > MAX_HEADER_FIELDS:
            self.close()
            raise iostream.StreamClosedError
        return headers

    def read_from_fd(self, buf: bytearray | memoryview) -> int | None:
        """Read from the socket if it is this connection's turn."""
        if not self._identified:
            self._identify()
        if not self._budget.clients[self._client_name].acquire_turn(self):
            return None  # The socket stays readable, so the event loop tries again.
        if size := super().read_from_fd(buf):
            self._allowed_requests = 2  # Tornado can read a request before it asks for its headers.
            # A WebSocket receives more in total, but holds no more than this at a time.
            self._received = min(self._received + size, MAX_BODY_SIZE)
            self._update_charge()
        return size

    def write(self, data: bytes | memoryview) -> asyncio.Future[None]:
        """Buffer `data`, and charge for it until it is sent."""
        self._unsent += len(data)
        future = super().write(data)
        self._update_charge()
        return future

    def write_to_fd(self, data: memoryview) -> int:
        """Send buffered data, and stop charging for it."""
        try:
            size = super().write_to_fd(data)
        finally:
            del data  # A traceback that refers to the view would keep Tornado from resizing its buffer.
        self._unsent -= size
        self._update_charge()
        return size

    def close_fd(self) -> None:
        """Close the socket, and stop charging for the connection."""
        self._budget.release(self._client_name, self)
        super().close_fd()

    def _identify(self) -> None:
        with contextlib.suppress(ValueError, OSError):  # The handshake is incomplete, or the connection was reset.
            peer = parse_peer(self._tls.getpeercert())
            self._identified = True
            if peer is not None:
                self.assign(peer.name)

    def _update_charge(self) -> None:
        if not self.closed():
            self._budget.charge(self._client_name, self, CONNECTION_SIZE + self._received + self._unsent)


class ApiServer(HTTPServer):
    """An HTTPS server with limits for each client.

    Parameters
    ----------
    application : tornado.web.Application
    context : ssl.SSLContext
        Verifies the client certificates, if it requests any.
    allowed_networks : sequence of networks, optional
        Connections from other machines outside these networks are closed before the TLS handshake.
    """

    def initialize(  # type: ignore[override]
        self,
        application: httputil.HTTPServerConnectionDelegate,
        context: ssl.SSLContext,
        allowed_networks: Sequence[Network] = (),
    ) -> None:
        """Set the limits of a single request."""
        super().initialize(
            application,
            max_body_size=MAX_BODY_SIZE,
            max_header_size=MAX_HEADER_SIZE,
            idle_connection_timeout=IDLE_TIMEOUT,
            body_timeout=BODY_TIMEOUT,
        )
        self._context, self._budgets = context, _Budgets()
        self._allowed_networks, self._warn_after = allowed_networks, 0.0

    def close_streams(self) -> None:
        """Close all connections, including WebSockets. New ones are still accepted."""
        for stream in self._budgets.list_streams():
            stream.close()

    def handle_stream(self, stream: iostream.IOStream, address: tuple[Any, ...]) -> None:
        """Start TLS on a new connection."""
        sock: socket.socket = stream.socket
        if not is_peer_allowed(sock, self._allowed_networks):
            if time.monotonic() >= self._warn_after:
                self._warn_after = time.monotonic() + WARNING_INTERVAL
                logger.warning("Closed a connection from %s, which is not in driver.allowed-networks.", address[0])
            sock.close()
            return
        try:
            tls = self._context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        except OSError:  # The client has already closed the connection.
            sock.close()
        else:
            super().handle_stream(ClientStream(tls, address[0], self._budgets), address)
