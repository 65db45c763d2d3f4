"""Keeps one cluster's scheduler process running, and communicates with it over a Unix socket.

The scheduler runs user code, so it may send anything, or stop reading.

A scheduler that outlives its driver is *orphaned*. The next driver *adopts* it instead of starting a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from computemesh.driver.clusters.process import SchedulerProcess, SchedulerSockets, read_lines
from computemesh.environments.builder import PreparedEnvironment
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.base import Message
from computemesh.protocol.channel import AsyncChannel, ChannelClosedError, PeerError
from computemesh.protocol.scheduler import SchedulerLog, SchedulerRequest, SchedulerStarted, SchedulerToDriver
from computemesh.sandbox.scheduler import SchedulerSandbox

logger = logging.getLogger("computemesh.driver")

START_TIMEOUT = 120.0
"""Seconds for a new scheduler to accept connections before it is killed."""
ADOPTION_TIMEOUT = 10.0
"""Seconds for the previous driver's scheduler to respond before it is killed."""
STOP_GRACE_PERIOD = 5.0
"""Seconds between SIGTERM and SIGKILL."""
MIN_RESTART_DELAY, MAX_RESTART_DELAY = 0.5, 30.0
STABLE_UPTIME = 30.0
"""The restart delay doubles if the scheduler exits within this many seconds, and is reset otherwise."""
MAX_RESPONSE_VALUES = 500_000
MAX_MESSAGE_SIZE = 16 * 2**20
MAX_LOAD = 0.2
"""Fraction of the event loop's time that one scheduler's messages may use."""
CONGESTED_BACKLOG, MAX_BACKLOG = 2**20, 64 * 2**20
"""Bytes that the scheduler has not read yet. It is killed above the second limit."""


class SchedulerStartError(Exception):
    """The scheduler exited before it accepted connections. The message describes the exit."""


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
    """Restarts a scheduler when it fails. `state_file` records the process for the next driver."""

    def __init__(self, sockets: SchedulerSockets, state_file: Path, callbacks: SchedulerCallbacks) -> None:
        self.sockets, self._state_file, self._callbacks = sockets, state_file, callbacks
        self.process = SchedulerProcess.find(state_file)
        self.started = False
        """Whether the scheduler accepts connections."""
        self._channel: AsyncChannel | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._kill_reason = ""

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
        if self.process is not None:
            self._kill_reason = reason
            self.process.kill()

    async def run(self, sandbox: SchedulerSandbox, environment: PreparedEnvironment) -> None:
        """Adopt or start the scheduler, and keep it running. Return when a client has shut it down.

        Raises
        ------
        SchedulerStartError
            If a new scheduler exits before it accepts connections.
        """
        if self.process is not None:
            await self._adopt(self.process, sandbox)
        loop, delay = asyncio.get_running_loop(), MIN_RESTART_DELAY
        while True:
            start = loop.time()
            try:
                self.process = SchedulerProcess.start(self._state_file, sandbox, environment, self.sockets)
            except OSError as error:
                raise SchedulerStartError(str(error)) from None
            started, status = await self._supervise(self.process, START_TIMEOUT)
            cause = self._kill_reason or _describe_exit(status or 0)
            if not started:
                raise SchedulerStartError(cause)
            if status == 0:
                return
            self._callbacks.on_died(cause)
            delay = MIN_RESTART_DELAY if loop.time() - start > STABLE_UPTIME else min(MAX_RESTART_DELAY, delay * 2)
            await asyncio.sleep(delay)

    async def close(self) -> None:
        """Remove the process and its files. `run` must have ended."""
        if self.process is not None:
            await self.process.stop(grace=0)
        self.sockets.remove()

    async def _adopt(self, process: SchedulerProcess, sandbox: SchedulerSandbox) -> None:
        """Supervise the previous driver's scheduler until it exits."""
        if process.state.layer is not sandbox.layer:  # the layer is the kind of sandbox
            logger.warning("Stopping the previous driver's scheduler: its sandbox is %s", process.state.layer)
            process.kill()
        await self._supervise(process, ADOPTION_TIMEOUT)
        self._callbacks.on_died(self._kill_reason or "an unknown status")

    async def _supervise(self, process: SchedulerProcess, timeout: float) -> tuple[bool, int | None]:
        """Serve the connection and the log until the process exits. Stop the process when cancelled.

        Return whether it accepted connections, and its exit status.
        """
        self._kill_reason = ""

        def kill_if_unresponsive() -> None:
            if not self.started:
                self.kill(f"no response within {timeout:g} s")

        timer = asyncio.get_running_loop().call_later(timeout, kill_if_unresponsive)
        connection, log = asyncio.create_task(self._serve()), asyncio.create_task(self._forward_log(process))
        try:
            await process.wait()
        finally:
            timer.cancel()
            connection.cancel()
            started, self.started, self._channel, self._writer = self.started, False, None, None
            try:
                status = await process.stop(STOP_GRACE_PERIOD if started else 0)
                await asyncio.wait({log}, timeout=1)
            finally:
                log.cancel()
        return started, status

    async def _serve(self) -> None:
        with contextlib.suppress(OSError):  # expected while the scheduler exits
            reader, self._writer = await asyncio.open_unix_connection(self.sockets.link)
            self._channel = AsyncChannel(reader, self._writer, SchedulerToDriver, "scheduler", MAX_MESSAGE_SIZE)
            self._callbacks.on_connected()
            await self._channel.serve(self._handle_message, max_load=MAX_LOAD)
        self._channel = None
        await asyncio.sleep(STOP_GRACE_PERIOD)
        self.kill("a closed connection to the driver")

    async def _forward_log(self, process: SchedulerProcess) -> None:
        async for line in read_lines(process.stderr):
            self._callbacks.on_log(line)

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


def _describe_exit(status: int) -> str:
    return f"signal {-status}" if status < 0 else f"status {status}"
