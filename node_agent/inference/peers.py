"""Connects the members of a plan over mutual TLS. llama.cpp's RPC protocol has no authentication of its own.

A connection starts with one line that names its purpose, and with one byte that accepts it.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from computemesh.exceptions import ComputeMeshError
from computemesh.net.address import format_address, get_address_group, parse_address
from computemesh.net.leader import get_drivers
from computemesh.net.streams import CHUNK_SIZE
from computemesh.protocol.inference import PROBE_TIMEOUT
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import Peer, Role, parse_peer
from computemesh.security.credentials import Identity

logger = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT = 10.0
MAX_HANDSHAKES, MAX_PEER_CONNECTIONS = 64, 64
"""The unauthenticated connections of all clients, and the connections of one node. Each takes 256 kB."""
PING, PINGS, ACCEPT = "ping", 5, b"+"


class RefusedError(ConnectionError):
    """An authenticated agent has refused the purpose of a connection."""


class Stream(NamedTuple):
    """Both directions of a connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def wait_for_end(self) -> None:
        """Wait until a connection that carries no data is closed or lost."""
        with suppress(OSError):
            await self.reader.read(1)


Handler = Callable[[Stream], Awaitable[None]]


class PeerNetwork:
    """Accepts and opens connections between agents.

    Attributes
    ----------
    handlers : dict
        By the name of a node and a purpose, the function that takes its connections. All others are refused.
    """

    def __init__(self, get_identity: Callable[[], Identity]) -> None:
        self._get_identity = get_identity
        self.handlers: dict[tuple[str, str], Handler] = {}
        self._allowlist = Allowlist()
        self._open: dict[Stream, Peer] = {}
        self._server: tuple[socket.socket, asyncio.Task[None]] | None = None
        self._handshakes: dict[asyncio.Task[None], str] = {}
        """The source address of each handshake in progress, oldest first."""

    @property
    def port(self) -> int:
        """The listening port, or 0."""
        return 0 if self._server is None else int(self._server[0].getsockname()[1])

    async def listen(self) -> None:
        """Listen on an ephemeral port on all interfaces, unless this was done before."""
        if self._server is None:
            dual = socket.has_dualstack_ipv6()
            family = socket.AF_INET6 if dual else socket.AF_INET
            context = self._get_identity().server_context((Role.NODE,))
            listener = socket.create_server(("", 0), family=family, dualstack_ipv6=dual)
            listener.setblocking(False)
            self._server = listener, asyncio.create_task(self._serve(listener, context))
            self._server[1].add_done_callback(lambda _: listener.close())

    def close(self) -> None:
        """Stop listening, and close all connections."""
        if self._server is not None:
            self._server[1].cancel()
        self._server = None
        for handshake in self._handshakes:
            handshake.cancel()
        for stream in self._open:
            stream.writer.transport.abort()

    def update_allowlist(self, update: AllowlistUpdate) -> None:
        """Apply `update`, and close the connections of revoked nodes."""
        self._allowlist.apply(update)
        for stream, peer in self._open.items():
            if not self._allowlist.may_stay_connected(peer):
                stream.writer.transport.abort()

    @asynccontextmanager
    async def connect(self, node: str, address: str, purpose: str) -> AsyncIterator[Stream]:
        """Connect to the agent of `node`, or raise `OSError`. `ProbePeers.peers` describes `address`."""
        identity = self._get_identity()
        if address.rpartition(":")[0] == "":
            address = format_address(parse_address(get_drivers(identity).leader)[0], int(address[1:]))
        async with asyncio.timeout(HANDSHAKE_TIMEOUT):
            context = identity.client_context((Role.NODE,))
            stream = Stream(*await asyncio.open_connection(*parse_address(address), ssl=context, limit=CHUNK_SIZE))
        try:
            if self._verify(stream).name != node:
                raise ConnectionError(f"the agent at {address} is not {node}")
            stream.writer.write(f"{purpose}\n".encode())
            if await asyncio.wait_for(stream.reader.read(1), HANDSHAKE_TIMEOUT) != ACCEPT:
                raise RefusedError(f"{node} refused the connection")
            yield stream
        finally:
            self._release(stream)

    async def measure(self, peers: Mapping[str, str]) -> dict[str, float]:
        """Return the median seconds for a round trip to each of `peers` that responds in time."""
        results: dict[str, float] = {}
        turn = asyncio.Lock()  # Concurrent handshakes would distort the times.

        async def measure_one(node: str, address: str) -> None:
            with suppress(OSError, EOFError, ComputeMeshError):
                async with asyncio.timeout(PROBE_TIMEOUT), self.connect(node, address, PING) as stream, turn:
                    results[node] = statistics.median([await _ping(stream) for _ in range(PINGS)])

        await asyncio.gather(*(measure_one(*peer) for peer in peers.items()))
        return {node: min(seconds, PROBE_TIMEOUT) for node, seconds in results.items()}

    async def _serve(self, listener: socket.socket, context: ssl.SSLContext) -> None:
        """Accept connections. `asyncio.start_server` would not limit those that never authenticate."""
        while True:
            try:
                connection, address = await asyncio.get_running_loop().sock_accept(listener)
            except OSError as error:
                logger.debug("Cannot accept a connection from another agent: %s", error)
                await asyncio.sleep(0.1)
                continue
            if len(self._handshakes) >= MAX_HANDSHAKES:
                [(busiest, _)] = Counter(self._handshakes.values()).most_common(1)
                oldest = next(task for task, source in self._handshakes.items() if source == busiest)
                del self._handshakes[oldest]
                oldest.cancel()
            handshake = asyncio.create_task(self._shake_hands(connection, context))
            self._handshakes[handshake] = get_address_group(address[0])
            handshake.add_done_callback(lambda task: self._handshakes.pop(task, None))
            await asyncio.sleep(0)  # `sock_accept` does not yield during a flood.

    async def _shake_hands(self, connection: socket.socket, context: ssl.SSLContext) -> None:
        protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader(CHUNK_SIZE), self._accept)
        with suppress(OSError, ComputeMeshError):
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: protocol, connection, ssl=context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT
            )

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        stream = Stream(reader, writer)
        try:
            peer = self._verify(stream)
            purpose = (await asyncio.wait_for(reader.readline(), HANDSHAKE_TIMEOUT)).decode().strip()
            if (handler := _echo if purpose == PING else self.handlers.get((peer.name, purpose))) is not None:
                writer.write(ACCEPT)
                await handler(stream)
        except (OSError, EOFError, ValueError) as error:
            logger.debug("A connection from another agent failed: %s", error)
        finally:
            self._release(stream)

    def _verify(self, stream: Stream) -> Peer:
        if (tls := stream.writer.get_extra_info("ssl_object")) is None:
            raise ConnectionResetError("the other agent closed the connection")
        peer = parse_peer(tls.getpeercert(), tls.getpeercert(binary_form=True))
        if peer is None or not self._allowlist.may_connect(peer):
            raise ConnectionError("the certificate was revoked or is not on the driver's allowlist")
        if sum(other.name == peer.name for other in self._open.values()) >= MAX_PEER_CONNECTIONS:
            stream.writer.transport.abort()
            raise ConnectionError(f"{peer.name} has too many connections")
        sock = stream.writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (("NODELAY", 1), ("KEEPIDLE", 2), ("KEEPINTVL", 2), ("KEEPCNT", 4)):
            if (option := getattr(socket, f"TCP_{name}", None)) is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
        self._open[stream] = peer
        return peer

    def _release(self, stream: Stream) -> None:
        self._open.pop(stream, None)
        stream.writer.close()


async def _ping(stream: Stream) -> float:
    start = time.perf_counter()
    stream.writer.write(ACCEPT)
    await stream.reader.readexactly(1)
    return time.perf_counter() - start


async def _echo(stream: Stream) -> None:
    async with asyncio.timeout(PROBE_TIMEOUT):
        for _ in range(PINGS):
            stream.writer.write(await stream.reader.readexactly(1))
