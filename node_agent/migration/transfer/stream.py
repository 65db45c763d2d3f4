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

from computemesh.node_agent.migration import MigrationError, Refused
from computemesh.security.certificates import MeshSSLContext, Peer, parse_peer

_HEAD = struct.Struct("!cHQQ")
WORD = b"J"
"""Kind of a record whose data is a JSON document; the others are `baggage`'s."""
LONGEST_WORD = 64 << 20
HANDSHAKE_SECONDS = 10.0
SILENT_SECONDS = 300.0
"""How long the other may be busy; its machine's or cable's end is noticed within `LOST_SECONDS`."""
REFUSED_SECONDS = 2.0
LOST_SECONDS = 5
SMALL = 8192
"""Bytes of data that go in one packet with what stands before them."""
BUFFERED = 16 << 20
"""Bytes that the two machines may hold on the way: until then every connection looks quick."""


class Wire:
    """One connection. All that fails raises `MigrationError`."""

    def __init__(self, channel: socket.socket, peer: Peer) -> None:
        self._channel = channel
        self.peer = peer
        self.sent = 0
        """Bytes of data so far."""
        self.rate: Callable[[], float] = lambda: inf
        """Bits per second that may be sent."""
        self._sending = 0.0

    @classmethod
    def to(cls, address: str, context: MeshSSLContext) -> Wire:
        """Connect to the agent at ``host:port``."""
        from computemesh.net.address import parse_address  # root's own program speaks with no other machine

        try:
            plain = socket.create_connection(parse_address(address), HANDSHAKE_SECONDS)
        except OSError as error:
            raise MigrationError(f"the agent at {address} does not answer: {error}") from None
        return cls.over(plain, context, server=False)

    @classmethod
    def over(cls, plain: socket.socket, context: MeshSSLContext, server: bool) -> Wire:
        """Agree on TLS over a connection that stands; its other end must have a certificate of the mesh."""
        try:
            _notice_ends(plain)
            plain.settimeout(HANDSHAKE_SECONDS)
            channel = context.wrap_socket(plain, server_side=server)
        except OSError as error:
            plain.close()
            raise MigrationError(f"no agent of this mesh answers there: {error}") from None
        # The context has let nobody pass who has no certificate of the mesh.
        peer = cast(Peer, parse_peer(channel.getpeercert(), channel.getpeercert(binary_form=True)))
        channel.settimeout(SILENT_SECONDS)
        return cls(channel, peer)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send one record."""
        began = time.monotonic()
        try:
            head = _HEAD.pack(kind, len(name), number, len(data)) + name
            if len(data) <= SMALL:
                self._channel.sendall(head + data)
            else:
                self._channel.sendall(head)
                self._channel.sendall(data)
        except (OSError, ValueError) as error:
            raise self._broken(error) from None
        self.sent += len(data)
        if data and (rate := self.rate()) < inf:
            time.sleep(8 * len(data) / rate)
        self._sending += time.monotonic() - began

    @property
    def speed(self) -> float:
        """Bytes per second that the other end has taken so far; infinity while that cannot be told."""
        return self.sent / self._sending if self.sent > BUFFERED else inf

    def next(self) -> tuple[bytes, bytes, int, int]:
        """Wait for a record and return its kind, name, number and how much data follows: `read` it."""
        kind, length, number, size = _HEAD.unpack(self.read(_HEAD.size))
        return kind, bytes(self.read(length)), number, size

    def take(self, piece: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Wait for a record, and return its kind, name, number and data; these lie in `piece`, and must fit."""
        kind, name, number, size = self.next()
        if size > len(piece):
            raise MigrationError(f"{self.peer.name} sends more in a piece than there can be")
        self.read_into(piece[:size])
        return kind, name, number, piece[:size]

    def read(self, length: int) -> bytearray:
        """Return so many bytes of data."""
        data = bytearray(length)
        self.read_into(memoryview(data))
        return data

    def read_into(self, view: memoryview) -> None:
        """Fill `view` with data."""
        try:
            while view:
                taken = self._channel.recv_into(view)
                if not taken:
                    break
                view = view[taken:]
        except (OSError, ValueError) as error:
            raise self._broken(error) from None
        if view:
            raise self._broken(EOFError("the other end has closed it"))

    def say(self, **said: Any) -> None:
        """Send a word."""
        self.send(WORD, data=json.dumps(said).encode())

    def refuse(self, why: str) -> None:
        """Say why not, and wait a moment for the other's end: closing on what it still sends cuts our word off."""
        self.say(error=why)
        until = time.monotonic() + REFUSED_SECONDS
        with contextlib.suppress(OSError, ValueError):
            self._channel.settimeout(REFUSED_SECONDS)
            while time.monotonic() < until and self._channel.recv(1 << 16):
                pass

    def hear(self) -> dict[str, Any]:
        """Wait for a word; an ``error`` in it is raised."""
        said = self.answer()
        if said.get("error"):
            raise Refused(f"{self.peer.name}: {said['error']}")
        return said

    def answer(self, longest: int = LONGEST_WORD) -> dict[str, Any]:
        """Wait for a word of at most so many bytes, whatever it says."""
        kind, _, _, size = self.next()
        if kind != WORD or size > longest:
            raise MigrationError(f"{self.peer.name} said something else than was expected")
        return dict(json.loads(self.read(size)))

    def fileno(self) -> int:
        """Return the descriptor to wait at. Records are read whole, so there is nothing more behind one."""
        return self._channel.fileno()

    def hang_up(self) -> None:
        """End a conversation that another thread is in, who closes it."""
        with contextlib.suppress(OSError):
            # Not the channel's own: it would let that thread go on in plain text.
            socket.socket.shutdown(self._channel, socket.SHUT_RDWR)

    def close(self) -> None:
        """End the conversation."""
        self.hang_up()
        with contextlib.suppress(OSError):
            self._channel.close()

    def _broken(self, error: Exception) -> MigrationError:
        return MigrationError(f"the connection with {self.peer.name} broke: {error}")


def _notice_ends(plain: socket.socket) -> None:
    """Have the kernel end the connection soon when the other's machine or cable is gone."""
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, number in (
        (socket.TCP_KEEPIDLE, 1), (socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, LOST_SECONDS - 1),
        (socket.TCP_USER_TIMEOUT, LOST_SECONDS * 1000), (socket.TCP_NODELAY, 1),
    ):  # fmt: skip
        plain.setsockopt(socket.IPPROTO_TCP, option, number)


def listen() -> socket.socket:
    """Return a socket that other agents can connect to, on a port of the system's choice."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))


def port_of(server: socket.socket) -> int:
    """Return the port on which `server` listens."""
    return int(server.getsockname()[1])


def address(host: str, port: int) -> str:
    """Return ``host:port``, an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
