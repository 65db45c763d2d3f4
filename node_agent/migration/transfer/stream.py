"""One agent speaks with another about a capsule, over mutually authenticated TLS.

Records are a head, a name and data; nothing that comes is unpickled. Sockets block, and each side has a thread for
them: that way a core encrypts a gigabyte a second.
"""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import time
from collections.abc import Callable
from math import inf
from typing import Any, cast

from computemesh.node_agent.migration import MigrationError, TransferRejectedError
from computemesh.security.certificates import MeshSSLContext, Peer, parse_peer

RECORD_HEADER = struct.Struct("!cHQQ")
MESSAGE = b"J"
"""Kind of a record whose data is a JSON document; the others are `baggage`'s."""
MAX_MESSAGE_SIZE = 64 << 20
HANDSHAKE_TIMEOUT = 10.0
IDLE_TIMEOUT = 300.0
"""How long the other may be busy; its machine's or cable's end is noticed within `LOST_SECONDS`."""
LINGER_TIMEOUT = 2.0
KEEPALIVE_TIMEOUT = 5
MAX_COALESCED_SIZE = 8192
"""Bytes of data that go in one packet with what stands before them."""
MIN_SPEED_SAMPLE = 16 << 20
"""Bytes that the two machines may hold on the way: until then every connection looks quick."""


class RecordStream:
    """One connection. All that fails raises `MigrationError`."""

    def __init__(self, connection: socket.socket, peer: Peer) -> None:
        self._socket = connection
        self.peer = peer
        self.bytes_sent = 0
        """Bytes of data so far."""
        self.get_rate_limit: Callable[[], float] = lambda: inf
        """Bits per second that may be sent."""
        self._send_seconds = 0.0

    @classmethod
    def connect(cls, address: str, context: MeshSSLContext) -> RecordStream:
        """Connect to the agent at ``host:port``."""
        from computemesh.net.address import parse_address  # root's own program speaks with no other machine

        try:
            sock = socket.create_connection(parse_address(address), HANDSHAKE_TIMEOUT)
        except OSError as error:
            raise MigrationError(f"the agent at {address} does not answer: {error}") from None
        return cls.handshake(sock, context, server=False)

    @classmethod
    def handshake(cls, sock: socket.socket, context: MeshSSLContext, server: bool) -> RecordStream:
        """Agree on TLS over a connection that stands; its other end must have a certificate of the mesh."""
        try:
            _enable_keepalive(sock)
            sock.settimeout(HANDSHAKE_TIMEOUT)
            connection = context.wrap_socket(sock, server_side=server)
        except OSError as error:
            sock.close()
            raise MigrationError(f"no agent of this mesh answers there: {error}") from None
        # The context has let nobody pass who has no certificate of the mesh.
        peer = cast(Peer, parse_peer(connection.getpeercert(), connection.getpeercert(binary_form=True)))
        connection.settimeout(IDLE_TIMEOUT)
        return cls(connection, peer)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send one record."""
        start_time = time.monotonic()
        try:
            header = RECORD_HEADER.pack(kind, len(name), number, len(data)) + name
            if len(data) <= MAX_COALESCED_SIZE:
                self._socket.sendall(header + data)
            else:
                self._socket.sendall(header)
                self._socket.sendall(data)
        except (OSError, ValueError) as error:
            raise self._connection_error(error) from None
        self.bytes_sent += len(data)
        if data and (rate := self.get_rate_limit()) < inf:
            time.sleep(8 * len(data) / rate)
        self._send_seconds += time.monotonic() - start_time

    @property
    def speed(self) -> float:
        """Bytes per second that the other end has taken so far; infinity while that cannot be told."""
        return self.bytes_sent / self._send_seconds if self.bytes_sent > MIN_SPEED_SAMPLE else inf

    def read_header(self) -> tuple[bytes, bytes, int, int]:
        """Wait for a record and return its kind, name, number and how much data follows: `read` it."""
        kind, length, number, size = RECORD_HEADER.unpack(self.read(RECORD_HEADER.size))
        return kind, bytes(self.read(length)), number, size

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Wait for a record, and return its kind, name, number and data; these lie in `piece`, and must fit."""
        kind, name, number, size = self.read_header()
        if size > len(buffer):
            raise MigrationError(f"{self.peer.name} sends more in a piece than there can be")
        self.read_into(buffer[:size])
        return kind, name, number, buffer[:size]

    def read(self, length: int) -> bytearray:
        """Return so many bytes of data."""
        data = bytearray(length)
        self.read_into(memoryview(data))
        return data

    def read_into(self, view: memoryview) -> None:
        """Fill `view` with data."""
        try:
            while view:
                received = self._socket.recv_into(view)
                if not received:
                    break
                view = view[received:]
        except (OSError, ValueError) as error:
            raise self._connection_error(error) from None
        if view:
            raise self._connection_error(EOFError("the other end has closed it"))

    def send_message(self, **message: Any) -> None:
        """Send a word."""
        self.send(MESSAGE, data=json.dumps(message).encode())

    def reject(self, reason: str) -> None:
        """Say why not, and wait a moment for the other's end: closing on what it still sends cuts our word off."""
        self.send_message(error=reason)
        deadline = time.monotonic() + LINGER_TIMEOUT
        with contextlib.suppress(OSError, ValueError):
            self._socket.settimeout(LINGER_TIMEOUT)
            while time.monotonic() < deadline and self._socket.recv(1 << 16):
                pass

    def receive_message(self) -> dict[str, Any]:
        """Wait for a word; an ``error`` in it is raised."""
        message = self.receive_unchecked()
        if message.get("error"):
            raise TransferRejectedError(f"{self.peer.name}: {message['error']}")
        return message

    def receive_unchecked(self, max_size: int = MAX_MESSAGE_SIZE) -> dict[str, Any]:
        """Wait for a word of at most so many bytes, whatever it says."""
        kind, _, _, size = self.read_header()
        if kind != MESSAGE or size > max_size:
            raise MigrationError(f"{self.peer.name} said something else than was expected")
        return dict(json.loads(self.read(size)))

    def fileno(self) -> int:
        """Return the descriptor to wait at. Records are read whole, so there is nothing more behind one."""
        return self._socket.fileno()

    def shutdown(self) -> None:
        """End a conversation that another thread is in, who closes it."""
        with contextlib.suppress(OSError):
            # Not the channel's own: it would let that thread go on in plain text.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """End the conversation."""
        self.shutdown()
        with contextlib.suppress(OSError):
            self._socket.close()

    def _connection_error(self, error: Exception) -> MigrationError:
        return MigrationError(f"the connection with {self.peer.name} broke: {error}")


def _enable_keepalive(sock: socket.socket) -> None:
    """Have the kernel end the connection soon when the other's machine or cable is gone."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 1), (socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, KEEPALIVE_TIMEOUT - 1),
        (socket.TCP_USER_TIMEOUT, KEEPALIVE_TIMEOUT * 1000), (socket.TCP_NODELAY, 1),
    ):  # fmt: skip
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


def listen() -> socket.socket:
    """Return a socket that other agents can connect to, on a port of the system's choice."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))


def get_port(server: socket.socket) -> int:
    """Return the port on which `server` listens."""
    return int(server.getsockname()[1])


def join_host_port(host: str, port: int) -> str:
    """Return ``host:port``, an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
