"""Answers the calls of other drivers. See `computemesh.driver.leadership.protocol`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from tornado.netutil import bind_unix_socket

from computemesh.driver.clusters.host import LocalHost, SchedulerStartError
from computemesh.driver.clusters.router import get_connections_socket
from computemesh.driver.leadership.client import CALL_ERRORS
from computemesh.driver.leadership.credentials import PeerCredentials
from computemesh.driver.leadership.protocol import (
    KEEPALIVE_INTERVAL,
    MAX_LINE_SIZE,
    SERVER_NAME,
    SILENCE_TIMEOUT,
    Done,
    DriverHeartbeat,
    Failed,
    HeartbeatResponse,
    HostCommand,
    KeepAlive,
    KillScheduler,
    OpenTunnel,
    Output,
    PrepareScheduler,
    RemoveScheduler,
    Request,
    Running,
    RunScheduler,
    ShutDown,
)
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.exceptions import ComputeMeshError
from computemesh.net.address import get_address_group
from computemesh.net.routed_connections import accept_routed_connections
from computemesh.net.streams import Stream, splice
from computemesh.protocol.base import Message
from computemesh.protocol.codec import decode, encode

logger = logging.getLogger(__name__)

MAX_UNSENT_OUTPUT = 2**20
"""Bytes. Further output is dropped while the leader does not read."""
MAX_HANDSHAKES = 256
"""Connections whose caller is not authenticated yet. Anyone can open them, and each has a TLS buffer of 256 KiB."""


@dataclass(frozen=True)
class PeerCallbacks:
    """The functions through which a `PeerServer` reaches its driver."""

    handle_heartbeat: Callable[[DriverHeartbeat], HeartbeatResponse]
    """Raises `ComputeMeshError` unless this driver is the leader."""
    on_new_term: Callable[[], None]
    on_shutdown: Callable[[], None]


class PeerServer:
    """Gives the leader access to `host`, and fences former leaders.

    Attributes
    ----------
    term : int
        The latest term that this driver knows.
    """

    def __init__(self, host: LocalHost, credentials: PeerCredentials, callbacks: PeerCallbacks) -> None:
        self.term = 0
        self._host, self._credentials, self._callbacks = host, credentials, callbacks
        self._calls: dict[asyncio.Task[None], HostCommand | None] = {}
        self._handshakes: dict[asyncio.Task[None], str] = {}
        """The source of each unauthenticated call, oldest first."""

    def observe_term(self, term: int) -> bool:
        """End the calls of former leaders, if `term` is new. Return whether it is the latest known term."""
        if term > self.term:
            self.term = term
            self._cancel(lambda command: command.term < term)
            self._callbacks.on_new_term()
        return term == self.term

    @contextlib.asynccontextmanager
    async def listen(self) -> AsyncIterator[None]:
        """Receive connections from the router while the context is active."""
        path = get_connections_socket(self._host.sockets, SERVER_NAME)
        with bind_unix_socket(str(path)) as listener:
            stop_accepting = accept_routed_connections(listener, self._accept)
            try:
                yield
            finally:
                stop_accepting()
                for task in self._calls:
                    task.cancel()
                await asyncio.gather(*self._calls, return_exceptions=True)

    def _accept(self, connection: socket.socket, peer: tuple[object, ...]) -> None:
        if len(self._handshakes) >= MAX_HANDSHAKES:
            # Refusing the new connection would let idle ones from a scheduler lock out the driver on its machine.
            [(busiest, _)] = Counter(self._handshakes.values()).most_common(1)
            oldest = next(task for task, source in self._handshakes.items() if source == busiest)
            del self._handshakes[oldest]
            oldest.cancel()

        def forget(task: asyncio.Task[None]) -> None:
            del self._calls[task]
            self._handshakes.pop(task, None)

        task: asyncio.Task[None] = asyncio.create_task(
            self._serve(connection, lambda: self._handshakes.pop(task, None))
        )
        self._calls[task], self._handshakes[task] = None, get_address_group(str(peer[0]))
        task.add_done_callback(forget)

    def _cancel(self, matches: Callable[[HostCommand], bool]) -> None:
        for task, command in self._calls.items():
            if command is not None and matches(command):
                task.cancel()

    async def _serve(self, connection: socket.socket, on_authenticated: Callable[[], object]) -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(MAX_LINE_SIZE)
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(connection.close)
                async with asyncio.timeout(SILENCE_TIMEOUT):
                    context = self._credentials.create_context(server=True)
                    transport, protocol = await loop.connect_accepted_socket(
                        lambda: asyncio.StreamReaderProtocol(reader), connection, ssl=context
                    )
                    stack.pop_all()  # The transport owns the socket now.
                    writer = asyncio.StreamWriter(transport, protocol, reader, loop)
                    stack.callback(writer.close)
                    await self._credentials.authenticate(reader, writer)
                    on_authenticated()
                    request = decode(await reader.readuntil(), Request)
                await self._respond(request, (reader, writer))
        except CALL_ERRORS as error:
            logger.debug("A call from another driver failed: %s", error)

    async def _respond(self, request: Request, stream: Stream) -> None:
        writer = stream[1]
        try:
            if isinstance(request, DriverHeartbeat):
                _send(writer, self._callbacks.handle_heartbeat(request))
            elif request.term < self.term:
                _send(writer, Failed(kind="refused", text=f"Term {request.term} has ended.", term=self.term))
            else:
                await self._execute(request, stream)
        except EnvironmentBuildError as error:
            _send(writer, Failed(kind="build", text=str(error)))
        except SchedulerStartError as error:
            _send(writer, Failed(kind="start", text=str(error)))
        except (OSError, ComputeMeshError) as error:
            _send(writer, Failed(kind="refused", text=str(error)))

    async def _execute(self, command: HostCommand, stream: Stream) -> None:
        self.observe_term(command.term)
        if isinstance(command, RunScheduler) or (isinstance(command, OpenTunnel) and command.socket == "link"):
            # The leader has given up on the previous call. A scheduler accepts only one link at a time.
            self._cancel(lambda other: other == command)
        if (task := asyncio.current_task()) is not None:
            self._calls[task] = command
        if isinstance(command, OpenTunnel):
            local = await asyncio.open_unix_connection(getattr(self._host.get_sockets(command.cluster), command.socket))
            with contextlib.closing(local[1]):
                _send(stream[1], Done())
                await splice(stream, local)
            return
        call = asyncio.create_task(self._call_host(command, stream[1]))
        closed = asyncio.create_task(_wait_for_end(stream[0]))
        try:
            while not (call.done() or closed.done()):
                await asyncio.wait({call, closed}, timeout=KEEPALIVE_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
                _send(stream[1], call.result() if call.done() else KeepAlive())
        finally:
            call.cancel()
            closed.cancel()

    async def _call_host(self, command: HostCommand, writer: asyncio.StreamWriter) -> Done:
        def send_output(text: str) -> None:
            if writer.transport.get_write_buffer_size() < MAX_UNSENT_OUTPUT:
                _send(writer, Output(text=text))

        match command:
            case PrepareScheduler():
                await self._host.prepare(command.cluster, command.user, command.environment, send_output)
            case RunScheduler():
                return Done(exit=await self._host.run(command.cluster, lambda: _send(writer, Running()), send_output))
            case KillScheduler():
                self._host.kill(command.cluster, command.reason)
            case RemoveScheduler():
                await self._host.remove(command.cluster, command.graceful)
            case ShutDown():
                self._callbacks.on_shutdown()
        return Done()


def _send(writer: asyncio.StreamWriter, message: Message) -> None:
    if not writer.is_closing():
        writer.write(encode(message) + b"\n")


async def _wait_for_end(reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(OSError):
        await reader.read(1)
