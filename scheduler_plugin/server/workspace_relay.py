"""Relays workspace requests from nodes to the client's file server, which cannot accept connections itself.

`computemesh.protocol.workspace` describes the protocol. The relay does not decode file requests.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path

import msgspec

from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Hello, Purpose, Response
from computemesh.scheduler_plugin.server.staging_area import StagingArea
from computemesh.security.certificates import Role, parse_peer
from computemesh.security.dask_tls import ClusterSecurity
from computemesh.workspace.connection import CONNECT_TIMEOUT, enable_keepalive, raise_malloc_thresholds
from computemesh.workspace.locks import LockTable

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_CLIENT_HELLO_SIZE = 2**14 + 5
REGISTRATION_TIMEOUT = 30.0
"""Seconds that a request waits for its node's worker to register again."""
POLL_INTERVAL = 0.1  # seconds


def is_workspace_connection(connection: socket.socket) -> bool:
    """Return whether the unread TLS ClientHello offers the workspace protocol. The router has waited for all of it."""
    try:
        return messages.ALPN_PROTOCOL.encode() in connection.recv(MAX_CLIENT_HELLO_SIZE, socket.MSG_PEEK)
    except OSError:
        return False


class _Peer:
    """One connection. Failures raise `OSError` or `EOFError`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.peer_address = str(writer.get_extra_info("peername"))
        self.certificate = writer.get_extra_info("peercert")
        self.server = ""

    async def receive(self) -> bytes:
        length = messages.parse_frame_length(await self._reader.readexactly(messages.FRAME_LENGTH.size))
        return await self._reader.readexactly(length)

    async def send(self, payload: bytes) -> None:
        self._writer.write(messages.FRAME_LENGTH.pack(len(payload)) + payload)
        await self._writer.drain()

    def closed(self) -> bool:
        return self._writer.is_closing() or self._reader.at_eof()

    def abort(self) -> None:
        self._writer.transport.abort()


class WorkspaceRelay:
    """Passes each request to an idle connection of a file server.

    Parameters
    ----------
    security
        The scheduler's credentials.
    has_worker
        Returns whether a node has a registered worker. Other nodes' attempts are obsolete, and must not change files.
    grace_period
        Seconds that a request waits for an unreachable client.
    store, store_limit
        The directory for staged files, and its size limit in bytes.
    """

    def __init__(
        self,
        security: ClusterSecurity,
        has_worker: Callable[[str], bool],
        grace_period: float,
        store: Path,
        store_limit: int,
    ) -> None:
        self._verifier, self._has_worker, self._grace_period = security.verifier, has_worker, grace_period
        self._context: ssl.SSLContext = security.get_listen_args("scheduler")["ssl_context"]
        self._context.set_alpn_protocols([messages.ALPN_PROTOCOL])
        raise_malloc_thresholds()
        self._idle: list[_Peer] = []
        self._connections: set[_Peer] = set()  # Of file servers, both idle and busy.
        self._servers: set[str] = set()
        self._all_left = False
        self._changed = asyncio.Condition()
        self._locks = LockTable()
        self._tasks: set[asyncio.Task[None]] = set()
        self.relayed_bytes = 0
        self.staging = StagingArea(store, store_limit, self)

    def accept(self, connection: socket.socket) -> None:
        """Serve a connection whose TLS handshake has not started."""
        self._start(self._serve(connection))

    def expect_clients(self, may_return: Callable[[], bool]) -> None:
        """After a restart, make requests wait for a file server only while `may_return` is true."""

        async def wait() -> None:
            while may_return():  # noqa: ASYNC110 - this also depends on the time
                await asyncio.sleep(10 * POLL_INTERVAL)
            async with self._changed:
                self._all_left = not self._servers
                self._changed.notify_all()

        self._start(wait())

    def _start(self, coroutine: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, connection: socket.socket) -> None:
        loop, reader, peer = asyncio.get_running_loop(), asyncio.StreamReader(messages.MAX_FRAME_SIZE), None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                enable_keepalive(connection)
                transport, protocol = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), connection, ssl=self._context
                )
                peer = _Peer(reader, asyncio.StreamWriter(transport, protocol, reader, loop))
                self._verifier.verify(peer, peer.certificate)
                hello = msgspec.msgpack.decode(await peer.receive(), type=Hello)
            await self._dispatch(peer, hello)
        except (OSError, EOFError, msgspec.DecodeError) as error:
            logger.debug("Closing a workspace connection: %r", error)
            if peer is None:
                connection.close()
            else:
                peer.abort()

    async def _dispatch(self, peer: _Peer, hello: Hello) -> None:
        holder = parse_peer(peer.certificate)
        # Tasks have a node's certificate, so they cannot pose as the client.
        role = Role.USER if hello.purpose in (Purpose.SERVE, Purpose.LEAVE) else Role.NODE
        if holder is not None and hello.purpose is Purpose.STAGING:
            await self._serve_staging(peer, holder.name if holder.role is not Role.USER else "")
        if holder is None or holder.role is not role:
            raise PermissionError(f"Only a {role} may open a connection for {hello.purpose!r}.")
        if hello.purpose is Purpose.SERVE:
            peer.server, self._all_left = hello.server, False
            self._servers.add(hello.server)
            self._idle = [other for other in self._idle if not other.closed()]
            self._connections = {peer, *(other for other in self._connections if not other.closed())}
            await peer.send(b"")
            await self._release(peer)
            self._start(self.staging.deliver())
        elif hello.purpose is Purpose.LEAVE:
            await self._remove_server(hello.server)
            await peer.send(msgspec.msgpack.encode(bool(self._servers)))
            await peer.receive()  # Wait until the server has closed the connection.
        elif hello.purpose is Purpose.LOCKS:
            await self._serve_locks(peer)
        else:
            while True:
                await peer.send(await self._relay(peer, holder.name, await peer.receive()))

    async def _remove_server(self, server: str) -> None:
        self._servers.discard(server)
        self._all_left = not self._servers
        for peer in self._idle:
            if peer.server == server:
                peer.abort()
        async with self._changed:
            self._changed.notify_all()

    async def _serve_staging(self, peer: _Peer, node: str) -> None:
        while True:
            request = msgspec.msgpack.decode(await peer.receive(), type=messages.StagingRequest)
            is_obsolete = bool(node) and not await self._wait_for_worker(node)
            response = Response.from_errno(errno.ESTALE) if is_obsolete else await self.staging.handle(request)
            await peer.send(msgspec.msgpack.encode(response))

    async def _wait_for_worker(self, node: str) -> bool:
        """Return whether the node has a registered worker, or gets one within `REGISTRATION_TIMEOUT`."""
        for _ in range(round(REGISTRATION_TIMEOUT / POLL_INTERVAL)):
            if self._has_worker(node):
                return True
            await asyncio.sleep(POLL_INTERVAL)
        return False

    async def try_exchange(self, request: bytes) -> bytes | None:
        """Send a request of the scheduler itself. Return the response, or None if no file server is connected."""
        while not all(server.closed() for server in self._connections):
            if not self._idle:
                await asyncio.sleep(POLL_INTERVAL)
            elif (response := await self._exchange(self._idle.pop(), request)) is not None:
                return response
        return None

    async def _serve_locks(self, peer: _Peer) -> None:
        try:
            while True:
                granted = self._locks.apply(peer, msgspec.msgpack.decode(await peer.receive(), type=messages.Lock))
                await peer.send(msgspec.msgpack.encode(Response() if granted else Response.from_errno(errno.EAGAIN)))
        finally:
            self._locks.release(peer)

    async def _relay(self, origin: _Peer, node: str, request: bytes) -> bytes:
        if not await self._wait_for_worker(node):
            return msgspec.msgpack.encode(Response.from_errno(errno.ESTALE))
        error = errno.ETIMEDOUT
        with suppress(TimeoutError):
            async with asyncio.timeout(self._grace_period):
                while (server := await self._acquire()) is not None:
                    # The attempt may have ended while the client was unreachable.
                    if origin.closed() or not self._has_worker(node):
                        await self._release(server)
                        return msgspec.msgpack.encode(Response.from_errno(errno.ESTALE))
                    if (response := await self._exchange(server, request)) is not None:
                        self.relayed_bytes += len(request) + len(response)
                        return response
            error = errno.ENOTCONN
        return msgspec.msgpack.encode(Response.from_errno(error))

    async def _exchange(self, server: _Peer, request: bytes) -> bytes | None:
        """Return the response, or None if the connection has failed."""
        try:
            await server.send(request)
            response = await server.receive()
        except (OSError, EOFError):
            server.abort()
            return None
        except asyncio.CancelledError:
            server.abort()
            raise
        await self._release(server)
        return response

    async def _acquire(self) -> _Peer | None:
        """Wait for an idle connection. Return None if all file servers have left."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._idle or self._all_left)
            # The newest connection is the most likely to work after the client has changed its network.
            return None if self._all_left else self._idle.pop()

    async def _release(self, server: _Peer) -> None:
        async with self._changed:
            self._idle.append(server)
            self._changed.notify()
