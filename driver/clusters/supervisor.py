"""Keeps one cluster's scheduler process running, and communicates with it over a Unix socket.

The scheduler runs user code, so it may send anything, or stop reading.

A scheduler that outlives a leader's term is *orphaned*. The next leader *adopts* it instead of starting a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from computemesh.driver.clusters.host import STOP_GRACE_PERIOD, SchedulerExit, SchedulerHost, SchedulerStartError
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.base import Message
from computemesh.protocol.channel import AsyncChannel, ChannelClosedError, PeerError
from computemesh.protocol.scheduler import SchedulerLog, SchedulerRequest, SchedulerStarted, SchedulerToDriver

START_TIMEOUT = 120.0
"""Seconds for a new or adopted scheduler to respond before it is killed."""
MIN_RESTART_DELAY, MAX_RESTART_DELAY = 0.1, 30.0
STABLE_UPTIME = 10.0
"""The restart delay doubles if the scheduler exits within this many seconds, and is reset otherwise."""
MAX_INTERRUPTED_STARTS = 3
"""How many schedulers in a row may be killed by a signal while they start."""
MAX_RESPONSE_VALUES = 500_000
MAX_MESSAGE_SIZE = 16 * 2**20
MAX_LOAD = 0.2
"""Fraction of the event loop's time that one scheduler's messages may use."""
CONGESTED_BACKLOG, MAX_BACKLOG = 2**20, 64 * 2**20
"""Bytes that the scheduler has not read yet. It is killed above the second limit."""


@dataclass(frozen=True)
class SchedulerCallbacks:
    """The functions through which a `SchedulerSupervisor` reports to its cluster."""

    on_connected: Callable[[], None]
    """Must send the scheduler's configuration."""
    on_message: Callable[[Message], None]
    on_died: Callable[[str], None]
    """Receives the cause, such as ``signal 9``."""
    on_log: Callable[[str], None]


class SchedulerSupervisor:
    """Restarts the scheduler of `cluster` when it fails."""

    def __init__(self, cluster: str, callbacks: SchedulerCallbacks) -> None:
        self._cluster, self._callbacks = cluster, callbacks
        self._host: SchedulerHost | None = None
        self.started = False
        """Whether the scheduler accepts connections."""
        self._channel: AsyncChannel | None = None
        self._writer: asyncio.StreamWriter | None = None

    @property
    def congested(self) -> bool:
        """Whether the scheduler is behind in reading. Callers should then defer updates that they can merge."""
        return self._get_backlog() > CONGESTED_BACKLOG

    def send(self, message: Message) -> None:
        """Send a message if the scheduler is connected."""
        if self._channel is not None:
            self._channel.notify(message)
            self._check_backlog()

    async def request(self, request: SchedulerRequest, timeout: float) -> dict[str, Any]:
        """Send a request, and wait up to `timeout` seconds for the response.

        Raises
        ------
        RequestRejectedError
            If the scheduler is restarting, times out or returns an error.
        """
        if self._channel is None or not self.started:
            raise RequestRejectedError("The scheduler is starting. Try again in a few seconds.", 503)
        self._check_backlog()
        try:
            return await self._channel.request(request, dict[str, Any], timeout, MAX_RESPONSE_VALUES)
        except TimeoutError:
            raise RequestRejectedError(
                f"The scheduler is busy and did not respond within {timeout:g} s. Try again.", 504
            ) from None
        except ChannelClosedError:
            raise RequestRejectedError("The scheduler restarted during the request. Try again.", 503) from None
        except PeerError as error:
            raise RequestRejectedError(str(error), 404) from None

    def kill(self, reason: str) -> None:
        """Kill the scheduler, which is then restarted. `reason` replaces its exit status in messages."""
        if self._host is not None:
            self._host.kill(self._cluster, reason)

    async def run(self, host: SchedulerHost) -> None:
        """Adopt or start the scheduler on `host`, and keep it running. Return when a client has shut it down.

        Cancelling leaves the scheduler running.

        Raises
        ------
        SchedulerStartError
            If a new scheduler exits before it accepts connections.
        HostUnreachableError
            If `host` stops responding.
        """
        self._host = host
        loop, delay, failed_starts = asyncio.get_running_loop(), 0.0, 0
        while True:
            start = loop.time()
            started, end = await self._supervise(host)
            if end.requested:
                return
            failed_starts = 0 if started or end.adopted else failed_starts + 1
            if failed_starts > (MAX_INTERRUPTED_STARTS if end.cause.startswith("signal") else 0):
                raise SchedulerStartError(end.cause)
            self._callbacks.on_died(end.cause)
            delay = (
                0.0 if loop.time() - start > STABLE_UPTIME else min(MAX_RESTART_DELAY, 2 * delay + MIN_RESTART_DELAY)
            )
            await asyncio.sleep(delay)

    async def _supervise(self, host: SchedulerHost) -> tuple[bool, SchedulerExit]:
        """Serve the connection until the process exits. Return whether it accepted connections, and its exit."""
        running = asyncio.Event()
        connection = asyncio.create_task(self._serve(host, running))
        try:
            end = await host.run(self._cluster, running.set, self._callbacks.on_log)
        finally:
            connection.cancel()
            if self._writer is not None:
                self._writer.transport.abort()
            started, self.started, self._channel, self._writer = self.started, False, None, None
        return started, end

    async def _serve(self, host: SchedulerHost, running: asyncio.Event) -> None:
        def kill_if_unresponsive() -> None:
            if not self.started:
                self.kill(f"no response within {START_TIMEOUT:g} s")

        await running.wait()
        timer = asyncio.get_running_loop().call_later(START_TIMEOUT, kill_if_unresponsive)
        try:
            with contextlib.suppress(OSError):  # expected while the scheduler exits
                reader, self._writer = await asyncio.open_unix_connection(host.get_sockets(self._cluster).link)
                self._channel = AsyncChannel(reader, self._writer, SchedulerToDriver, "scheduler", MAX_MESSAGE_SIZE)
                self._callbacks.on_connected()
                await self._channel.serve(self._handle_message, max_load=MAX_LOAD)
        finally:
            timer.cancel()
        self._channel = None
        await asyncio.sleep(STOP_GRACE_PERIOD)
        self.kill("a closed connection to the driver")

    def _handle_message(self, message: Message) -> None:
        if isinstance(message, SchedulerLog):
            self._callbacks.on_log(message.text)
        elif not isinstance(message, SchedulerStarted):
            self._callbacks.on_message(message)
        elif not self.started:
            self.started = True
            self._callbacks.on_message(message)

    def _get_backlog(self) -> int:
        return 0 if self._writer is None else self._writer.transport.get_write_buffer_size()

    def _check_backlog(self) -> None:
        if self._get_backlog() > MAX_BACKLOG:
            self.kill("too many unread messages")
