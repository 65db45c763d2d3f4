"""The scheduler's connection to the driver, over a Unix socket.

The driver sends credentials, node updates and requests. The scheduler sends responses, events, worker updates and its
demand. If the connection closes, the scheduler waits ``driver.scheduler-orphan-timeout`` for a new driver.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.protocol.base import Message
from computemesh.protocol.channel import AsyncChannel
from computemesh.protocol.cluster_storage import StorageResponse
from computemesh.protocol.scheduler import (
    AllocationNotice,
    ConfigureScheduler,
    DriverToScheduler,
    MigrationStatusRelay,
    NodesDelta,
    NodesSnapshot,
    SchedulerEvent,
    SchedulerLog,
    SchedulerRequest,
    SchedulerStarted,
    WorkerDied,
    WorkerUpdate,
    apply_nodes_delta,
)
from computemesh.scheduler_plugin.diagnostics.failure_groups import group_failures
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.scheduler_plugin.plugin import MeshPlugin
from computemesh.scheduler_plugin.server.storage_client import StorageClient
from computemesh.scheduler_plugin.workers.registry import WorkerInfo

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_QUEUED_MESSAGES = 1_000
"""Size of the send queue at which further events and log records are dropped and counted."""
LOG_FORMAT = "%(levelname)s %(name)s: %(message)s"
SPEED_REPORT_INTERVAL = 10.0
"""Seconds between reports of learned node speeds."""
MIN_SPEED_CHANGE = 0.05
"""Minimum relative change of a speed that is reported."""


class _DriverLogHandler(logging.Handler):
    """Forwards log records to the driver."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        super().__init__()
        self._send = send

    def emit(self, record: logging.LogRecord) -> None:
        self._send(SchedulerLog(text=self.format(record)))

    def replace_stderr(self) -> None:
        """Replace the stream handlers of all loggers, because Dask's loggers do not use the root handler."""
        self.setFormatter(logging.Formatter(LOG_FORMAT))
        for target in (logging.root, *logging.root.manager.loggerDict.values()):
            if isinstance(target, logging.Logger):
                replaced_types = (logging.StreamHandler, _DriverLogHandler)
                target.handlers[:] = [
                    self if type(handler) in replaced_types else handler for handler in target.handlers
                ]


class DriverLink:
    """Connects the plugin to the driver, which connects to `listener`. Call `open`, `attach` and `run` in order."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._plugin: MeshPlugin
        self._channel: AsyncChannel
        self.configured: Hook[ConfigureScheduler] = Hook()
        """Called with each configuration after the first."""
        self._outgoing: deque[Message] = deque()
        self._has_outgoing = asyncio.Event()
        self._dropped = 0
        self._reported_speeds: dict[str, float] = {}
        self._started_at = 0.0
        self._serving: asyncio.Task[None]
        self._first_configuration: asyncio.Future[ConfigureScheduler] = asyncio.get_running_loop().create_future()
        self._attached = asyncio.Event()
        self._backlog: list[Message] = []
        """Messages that arrived while the scheduler was starting."""
        self.list_plots: Callable[[], Awaitable[dict[str, list[str]]]] = _reject_plots_request
        """Starts the Dask dashboard server and returns the plot names."""
        self.storage = StorageClient()
        self.handlers: dict[str, Callable[[str], Awaitable[dict[str, Any]]]] = {}
        """Further methods of `SchedulerRequest`. They receive its argument."""

    async def open(self) -> ConfigureScheduler:
        """Accept the driver's connection and return its first message.

        Raises
        ------
        ComputeMeshError
            If the driver disconnects before it sends the configuration.
        """
        self._listener.setblocking(False)
        # An orphan timeout of 0 does not apply to the driver that has started this process.
        await self._accept(config.get_seconds("driver.scheduler-orphan-timeout") or None)
        self._serving = asyncio.create_task(self._serve())
        awaited: set[asyncio.Future[Any]] = {self._serving, self._first_configuration}
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        if not self._first_configuration.done():
            raise ComputeMeshError("the driver disconnected before it sent the cluster's configuration")
        return self._first_configuration.result()

    async def _accept(self, timeout: float | None) -> None:
        try:
            async with asyncio.timeout(timeout):
                connection, _ = await asyncio.get_running_loop().sock_accept(self._listener)
        except TimeoutError:
            raise TimeoutError(f"no driver connected within {timeout:g} s") from None
        self._channel = AsyncChannel(*await asyncio.open_unix_connection(sock=connection), DriverToScheduler, "driver")

    def attach(self, plugin: MeshPlugin) -> None:
        """Report that the scheduler has started, and enable the features that need a driver."""
        self._plugin, self._started_at = plugin, time.time()
        self._send(SchedulerStarted(started_at=self._started_at))
        plugin.event_reported.connect(self.report)
        plugin.audit.event_reported.connect(self.report)
        plugin.membership_changed.connect(self._send_worker_update)
        plugin.recovery.attribution.has_driver = True
        plugin.lifecycle.migration.send_to_driver = self._send
        plugin.allocation.reporter.connect(self._send)
        self.storage.connect(self._send)
        self._attached.set()
        for message in self._backlog:
            self._handle_message(message)
        self._backlog.clear()

    def report(self, kind: str, text: str, node: str, data: dict[str, Any]) -> None:
        """Report an event for the journal."""
        self._send(SchedulerEvent(kind=kind, text=text, node=node, data=data))

    async def run(self) -> None:
        """Serve the driver and its successors. Return if no new driver connects in time."""
        while True:
            await self._serving
            self._plugin.lifecycle.migration.driver_offline = True
            self._plugin.allocation.reporter.connect(None)
            self.storage.connect(None)
            if not await self._wait_for_driver():
                return
            self._outgoing.appendleft(
                # "Orphaned" means that the scheduler has outlived the driver that started it.
                SchedulerStarted(started_at=self._started_at, orphaned=True)
            )
            for info in list(self._plugin.registry.workers.values()):
                self._send_worker_update(info, removed=False)
            self._plugin.lifecycle.migration.on_driver_reconnected()
            self._plugin.allocation.reporter.connect(self._send)
            self.storage.connect(self._send)
            self._serving = asyncio.create_task(self._serve())

    async def _wait_for_driver(self) -> bool:
        """Return whether a new driver connects before the timeout."""
        _DriverLogHandler(self._send).replace_stderr()  # stderr was a pipe to the previous driver
        timeout = config.get_seconds("driver.scheduler-orphan-timeout")
        logger.warning("Lost the connection to the driver. Tasks continue. Waiting %g s for a new driver.", timeout)
        with contextlib.suppress(TimeoutError):
            await self._accept(timeout)
            return True
        return False

    async def _serve(self) -> None:
        write_task = asyncio.create_task(self._write_loop())
        speed_task = asyncio.create_task(self._report_speeds())
        try:
            await self._channel.serve(self._handle_message)
        finally:
            write_task.cancel()
            speed_task.cancel()

    # Incoming messages

    def _handle_message(self, message: Message) -> object:
        match message:
            case SchedulerRequest():
                return self._handle_request(message)
            case ConfigureScheduler() if not self._first_configuration.done():
                self._first_configuration.set_result(message)
            case _ if not self._attached.is_set():
                self._backlog.append(message)
            case StorageResponse():
                self.storage.handle_response(message)
            case NodesSnapshot():
                self._plugin.set_nodes(message.nodes)
            case NodesDelta():
                self._plugin.update_nodes(apply_nodes_delta(self._plugin.registry.nodes, message), message.removed)
            case AllocationNotice():
                self._plugin.allocation.reporter.set_notice(message)
            case WorkerDied():
                self._plugin.recovery.attribution.record_exit_reason(message.node, message.address, message.reason)
            case ConfigureScheduler():
                self.configured(message)
            case MigrationStatusRelay():
                self._plugin.lifecycle.migration.handle_status(message)
        return None

    async def _handle_request(self, request: SchedulerRequest) -> dict[str, Any]:
        await self._attached.wait()
        try:
            return await self._dispatch(request)
        finally:
            # The driver must see the events that a request caused before it sees the response.
            while self._outgoing:
                self._channel.notify(self._outgoing.popleft())

    async def _dispatch(self, request: SchedulerRequest) -> dict[str, Any]:
        diagnostics, lifecycle = self._plugin.diagnostics, self._plugin.lifecycle
        resolve_key = diagnostics.records.resolve_key
        match request.method:
            case "why":
                return diagnostics.queries.explain(await resolve_key(request.argument))
            case "task":
                return diagnostics.records.describe(await resolve_key(request.argument))
            case "migrate":
                return await lifecycle.migration.migrate(await resolve_key(request.argument), request.node)
            case "stop" | "kill" as method:
                key = await resolve_key(request.argument)
                return diagnostics.running.stop(key, "interrupt" if method == "stop" else method)
            case "throttle" | "unthrottle" as method:
                key = await resolve_key(request.argument)
                return diagnostics.running.set_throttled(key, method == "throttle")
            case "task-details":
                return await diagnostics.details.describe_task(await resolve_key(request.argument))
            case "stage":
                return diagnostics.details.describe_stage(request.argument)
            case "placements":
                return {"placements": diagnostics.queries.placements(int(request.argument))}
            case "failures":
                return {"failures": self._plugin.recovery.failures.newest(int(request.argument))}
            case "failure-groups":
                return group_failures(reversed(self._plugin.recovery.failures))
            case "tasks":
                return diagnostics.queries.tasks()
            case "running":
                return diagnostics.queries.running()
            case "stages":
                return await diagnostics.progress.report()
            case "titles":
                return self._plugin.jobs.get_titles()
            case "running-tasks":
                return diagnostics.running.describe_all(request.node)
            case "plots":
                return await self.list_plots()
            case "demand":
                return {"kinds": diagnostics.queries.demand()}
            case "nodes":
                return {"nodes": diagnostics.queries.nodes()}
            case "metrics":
                return {"text": diagnostics.queries.metrics()}
            case "drain":
                return await lifecycle.drainer.drain(request.argument, request.seconds or None)
            case "draining":
                return lifecycle.drainer.get_remaining(request.argument)
            case method if method in self.handlers:
                return await self.handlers[method](request.argument)
        raise ComputeMeshError(
            f"Unknown scheduler request {request.method!r}. Check that the driver has the same version."
        )

    # Outgoing messages

    def _send(self, message: Message) -> None:
        if len(self._outgoing) >= MAX_QUEUED_MESSAGES and isinstance(message, SchedulerEvent | SchedulerLog):
            self._dropped += 1
        else:
            self._outgoing.append(message)
        self._has_outgoing.set()

    async def _write_loop(self) -> None:
        try:
            while True:
                await self._has_outgoing.wait()
                self._has_outgoing.clear()
                while self._outgoing:
                    self._channel.notify(self._outgoing.popleft())
                    await self._channel.drain()
                if self._dropped:
                    text = f"Dropped {self._dropped} events because the driver did not read them in time"
                    self._dropped = 0
                    self._send(SchedulerEvent(kind="events-dropped", text=text))
        except ConnectionError:
            logger.debug("Cannot write to the driver", exc_info=True)  # The read loop handles the disconnect.

    def _send_worker_update(self, info: WorkerInfo, removed: bool) -> None:
        speed = self._get_speed_correction(info.name)
        self._reported_speeds[info.name] = speed
        self._send(WorkerUpdate(node=info.name, address=info.address, removed=removed, speed=speed))

    def _get_speed_correction(self, node: str) -> float:
        speeds = self._plugin.registry.speeds
        return round(speeds.correction(node), 4) if node in speeds.corrections else 0.0

    async def _report_speeds(self) -> None:
        await self._attached.wait()
        while True:
            await asyncio.sleep(SPEED_REPORT_INTERVAL)
            for info in list(self._plugin.registry.workers.values()):
                speed = self._get_speed_correction(info.name)
                previous = self._reported_speeds.get(info.name, 0.0)
                if abs(speed - previous) > MIN_SPEED_CHANGE * max(speed, previous):
                    self._send_worker_update(info, removed=False)


async def _reject_plots_request() -> dict[str, list[str]]:
    raise ComputeMeshError("This scheduler was started without the Dask dashboard")
