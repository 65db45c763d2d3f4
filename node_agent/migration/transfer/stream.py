"""Record framing for migration traffic, over mutual TLS between agents or over a local socket to the helper.

A record has a kind, a name, a number (such as an offset or a file mode, depending on the kind) and data.
Nothing is unpickled. The sockets block and are used from threads, which lets one core encrypt about 1 GB/s.

The helper is the root process that runs CRIU for an agent.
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

RECORD_HEADER = struct.Struct("!cHQQ")  # Kind, name length, number, data length.
MESSAGE = b"J"
"""The record kind for JSON messages. See `archive` for the others."""
MAX_MESSAGE_SIZE = 64 << 20
HANDSHAKE_TIMEOUT = 10.0
IDLE_TIMEOUT = 300.0
"""Seconds to wait for a busy peer. An unreachable peer is detected within `KEEPALIVE_TIMEOUT`."""
LINGER_TIMEOUT = 2.0  # Seconds that `reject` drains the input.
KEEPALIVE_TIMEOUT = 5
MAX_COALESCED_SIZE = 8192
"""Data of up to this many bytes is sent in the same write as its header."""
MIN_SPEED_SAMPLE = 16 << 20
"""Bytes to send before measuring the speed. Until then, socket buffers make any connection look fast."""


class RecordStream:
    """A blocking connection that carries records. I/O errors raise `MigrationError`."""

    def __init__(self, connection: socket.socket, peer: Peer) -> None:
        self._socket = connection
        self.peer = peer
        self.bytes_sent = 0
        self.get_rate_limit: Callable[[], float] = lambda: inf
        """Returns the send limit in bits per second."""
        self._send_seconds = 0.0

    @classmethod
    def connect(cls, address: str, context: MeshSSLContext) -> RecordStream:
        """Connect to the agent at ``host:port``."""
        from computemesh.net.address import parse_address  # Not available in the migration service.

        try:
            sock = socket.create_connection(parse_address(address), HANDSHAKE_TIMEOUT)
        except OSError as error:
            raise MigrationError(f"cannot connect to the agent at {address}: {error}") from None
        return cls.handshake(sock, context, server=False)

    @classmethod
    def handshake(cls, sock: socket.socket, context: MeshSSLContext, server: bool) -> RecordStream:
        """Start TLS on a connected socket. The peer must have a certificate from the mesh's CA."""
        try:
            _enable_keepalive(sock)
            sock.settimeout(HANDSHAKE_TIMEOUT)
            connection = context.wrap_socket(sock, server_side=server)
        except OSError as error:
            sock.close()
            raise MigrationError(f"the TLS handshake with the other agent failed: {error}") from None
        # The context requires a certificate, so the peer is never None.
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
        """The average send rate in bytes per second, or infinity while it is unknown."""
        return self.bytes_sent / self._send_seconds if self.bytes_sent > MIN_SPEED_SAMPLE else inf

    def read_header(self) -> tuple[bytes, bytes, int, int]:
        """Return the kind, name, number and data size of the next record. The caller must read the data."""
        kind, length, number, size = RECORD_HEADER.unpack(self.read(RECORD_HEADER.size))
        return kind, bytes(self.read(length)), number, size

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Return the kind, name, number and data of the next record. The data is a view of `buffer`."""
        kind, name, number, size = self.read_header()
        if size > len(buffer):
            raise MigrationError(f"{self.peer.name} sent a record of {size} bytes, but the limit is {len(buffer)}")
        self.read_into(buffer[:size])
        return kind, name, number, buffer[:size]

    def read(self, length: int) -> bytearray:
        """Read exactly `length` bytes."""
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
            raise self._connection_error(EOFError("closed by the peer"))

    def send_message(self, **message: object) -> None:
        """Send a JSON message. An empty message is an acknowledgment."""
        self.send(MESSAGE, data=json.dumps(message).encode())

    def reject(self, reason: str) -> None:
        """Send an error and drain the input. Closing with unread data would reset the connection and lose the error."""
        self.send_message(error=reason)
        deadline = time.monotonic() + LINGER_TIMEOUT
        with contextlib.suppress(OSError, ValueError):
            self._socket.settimeout(LINGER_TIMEOUT)
            while time.monotonic() < deadline and self._socket.recv(1 << 16):
                pass

    def receive_message(self) -> dict[str, Any]:
        """Receive a JSON message, or raise `TransferRejectedError` if it is an error."""
        message = self.receive_unchecked()
        if message.get("error"):
            raise TransferRejectedError(f"{self.peer.name}: {message['error']}")
        return message

    def receive_unchecked(self, max_size: int = MAX_MESSAGE_SIZE) -> dict[str, Any]:
        """Receive a JSON message of up to `max_size` bytes, even if it is an error."""
        kind, _, _, size = self.read_header()
        if kind != MESSAGE or size > max_size:
            raise MigrationError(f"expected a message from {self.peer.name}, but got {size} bytes of kind {kind!r}")
        return dict(json.loads(self.read(size)))

    def fileno(self) -> int:
        """Return the descriptor for polling. Records are read whole, so TLS buffers no data between them."""
        return self._socket.fileno()

    def shutdown(self) -> None:
        """Abort the connection from another thread. The thread that uses it must still close it."""
        with contextlib.suppress(OSError):
            # SSLSocket.shutdown would drop TLS and let the other thread continue in plain text.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        self.shutdown()
        with contextlib.suppress(OSError):
            self._socket.close()

    def _connection_error(self, error: Exception) -> MigrationError:
        return MigrationError(f"lost the connection to {self.peer.name}: {error}")


def _enable_keepalive(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 1), (socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, KEEPALIVE_TIMEOUT - 1),
        (socket.TCP_USER_TIMEOUT, KEEPALIVE_TIMEOUT * 1000), (socket.TCP_NODELAY, 1),
    ):  # fmt: skip
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


def listen() -> socket.socket:
    """Listen on an ephemeral port on all interfaces."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))


def get_port(server: socket.socket) -> int:
    """Return the port on which `server` listens."""
    return int(server.getsockname()[1])
