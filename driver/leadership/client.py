"""Calls other drivers. See `computemesh.driver.leadership.protocol`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from computemesh.driver.clusters.host import HostUnreachableError, LineHandler, SchedulerExit, SchedulerStartError
from computemesh.driver.clusters.process import SchedulerSockets
from computemesh.driver.leadership.credentials import PeerCredentials
from computemesh.driver.leadership.protocol import (
    MAX_LINE_SIZE,
    SERVER_NAME,
    SILENCE_TIMEOUT,
    Done,
    Failed,
    HeartbeatResponse,
    KillScheduler,
    OpenTunnel,
    Output,
    PrepareScheduler,
    RemoveScheduler,
    Reply,
    Request,
    Response,
    Running,
    RunScheduler,
)
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.exceptions import ComputeMeshError
from computemesh.models.environment import EnvironmentSpec
from computemesh.net.address import parse_address
from computemesh.net.streams import Stream, splice
from computemesh.protocol.codec import decode_known, encode
from computemesh.utils.errors import log_and_suppress

CONNECT_TIMEOUT = 3.0  # seconds
EXIT_REPORT_TIME = 1.0
"""Seconds to wait for the exit of a scheduler after its link has failed. The exit may be the cause."""
CALL_ERRORS = OSError, EOFError, asyncio.LimitOverrunError, ComputeMeshError


@dataclass(frozen=True)
class PeerClient:
    """Makes calls to other drivers."""

    credentials: PeerCredentials
    observe_term: Callable[[int], bool]
    """Receives the terms that other drivers report. Returns whether a term is the latest known one."""

    async def call(
        self,
        router: str,
        request: Request,
        on_output: LineHandler = lambda text: None,
        on_running: Callable[[], None] = lambda: None,
    ) -> Response:
        """Send `request` to the driver whose scheduler port is `router` (``host:port``), and return the response.

        Raises
        ------
        HostUnreachableError
            If the driver does not respond, or refuses the call.
        EnvironmentBuildError, SchedulerStartError
            If the driver has raised this error.
        """
        async with self.connect(router, request) as (reader, _):
            return await self.read_response(router, reader, on_output, on_running)

    @contextlib.asynccontextmanager
    async def connect(self, router: str, request: Request) -> AsyncIterator[Stream]:
        """Open a connection and send `request`."""
        with contextlib.ExitStack() as stack:
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT):
                    context = self.credentials.create_context(server=False)
                    reader, writer = await asyncio.open_connection(
                        *parse_address(router), ssl=context, server_hostname=SERVER_NAME, limit=MAX_LINE_SIZE
                    )
                    stack.callback(writer.transport.abort)
                    await self.credentials.authenticate(reader, writer)
            except CALL_ERRORS as error:
                raise _unreachable_error(router, error) from None
            writer.write(encode(request) + b"\n")
            yield reader, writer

    async def read_response(
        self,
        router: str,
        reader: asyncio.StreamReader,
        on_output: LineHandler = lambda text: None,
        on_running: Callable[[], None] = lambda: None,
    ) -> Response:
        """Read the messages of a call until its response."""
        while True:
            try:
                async with asyncio.timeout(SILENCE_TIMEOUT):
                    reply = decode_known(await reader.readuntil(), Reply)
            except CALL_ERRORS as error:
                raise _unreachable_error(router, error) from None
            match reply:
                case Output():
                    on_output(reply.text)
                case Running():
                    on_running()
                case Failed():
                    self.observe_term(reply.term)
                    errors = {"build": EnvironmentBuildError, "start": SchedulerStartError}
                    raise errors.get(reply.kind, HostUnreachableError)(reply.text)
                case Done() | HeartbeatResponse():
                    return reply


class RemoteHost:
    """The `SchedulerHost` of a follower, whose scheduler port is `router`.

    Unix sockets in `directory` stand in for those of each running scheduler.
    """

    def __init__(self, peers: PeerClient, router: str, term: int, directory: Path) -> None:
        self.router = router
        self._peers, self._term, self._directory = peers, term, directory
        self._kills: set[asyncio.Task[None]] = set()

    def get_sockets(self, cluster: str) -> SchedulerSockets:
        """See `SchedulerHost.get_sockets`."""
        return SchedulerSockets(self._directory, cluster)

    async def prepare(self, cluster: str, user: str, environment: EnvironmentSpec, on_progress: LineHandler) -> None:
        """See `SchedulerHost.prepare`."""
        request = PrepareScheduler(term=self._term, cluster=cluster, user=user, environment=environment)
        await self._peers.call(self.router, request, on_progress)

    async def run(self, cluster: str, on_running: Callable[[], None], on_log: LineHandler) -> SchedulerExit:
        """See `SchedulerHost.run`."""
        sockets, link_failed = self.get_sockets(cluster), asyncio.Event()

        async def serve_link(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if not await self._tunnel(cluster, "link", reader, writer):
                await asyncio.sleep(EXIT_REPORT_TIME)
                link_failed.set()

        async def serve_plots(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await self._tunnel(cluster, "plots", reader, writer)

        self._directory.mkdir(mode=0o700, exist_ok=True)
        with contextlib.ExitStack() as stack:
            stack.callback(sockets.remove)
            link = await asyncio.start_unix_server(serve_link, sockets.link)
            stack.callback(link.close)
            plots = await asyncio.start_unix_server(serve_plots, sockets.plots)
            stack.callback(plots.close)
            request = RunScheduler(term=self._term, cluster=cluster)
            call = asyncio.create_task(self._peers.call(self.router, request, on_log, on_running))
            stack.callback(call.cancel)
            failure = asyncio.create_task(link_failed.wait())
            stack.callback(failure.cancel)
            await asyncio.wait({call, failure}, return_when=asyncio.FIRST_COMPLETED)
            if not call.done():  # Otherwise the supervisor would blame the scheduler, and kill it.
                raise _unreachable_error(self.router, "the link to the scheduler has failed")
            response = call.result()
        if not isinstance(response, Done) or response.exit is None:
            raise _unreachable_error(self.router, "its response is invalid")
        return response.exit

    def kill(self, cluster: str, reason: str) -> None:
        """See `SchedulerHost.kill`."""

        async def send() -> None:
            with log_and_suppress(HostUnreachableError):
                await self._peers.call(self.router, KillScheduler(term=self._term, cluster=cluster, reason=reason))

        self._kills.add(task := asyncio.create_task(send()))
        task.add_done_callback(self._kills.discard)

    async def remove(self, cluster: str, graceful: bool) -> None:
        """See `SchedulerHost.remove`."""
        await self._peers.call(self.router, RemoveScheduler(term=self._term, cluster=cluster, graceful=graceful))

    async def _tunnel(
        self,
        cluster: str,
        socket: Literal["link", "plots"],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> bool:
        """Forward one connection until it ends. Return False if the network has failed."""
        request = OpenTunnel(term=self._term, cluster=cluster, socket=socket)
        with contextlib.closing(writer), log_and_suppress(HostUnreachableError):
            async with self._peers.connect(self.router, request) as remote:
                with log_and_suppress(HostUnreachableError):  # The scheduler may have closed its socket.
                    await self._peers.read_response(self.router, remote[0])
                    await splice((reader, writer), remote)
                return remote[0].exception() is None
        return False


def _unreachable_error(router: str, cause: object) -> HostUnreachableError:
    return HostUnreachableError(f"Cannot reach the driver at {router}: {str(cause) or 'it does not respond'}")
