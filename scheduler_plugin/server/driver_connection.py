"""The scheduler's side of its conversation with the driver: one JSON document a line over a Unix socket.

The driver tells the nodes and the certificates that no longer count, and asks; this side answers, and reports events
and workers. When the driver's end closes, the driver is gone: the scheduler waits a while for the next one.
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
from computemesh.protocol.scheduler import (
    DelegateRequest,
    DelegateResponse,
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
from computemesh.scheduler_plugin.plugin import MeshPlugin
from computemesh.scheduler_plugin.workers.registry import WorkerInfo
from computemesh.security.allowlist import AllowlistUpdate

logger = logging.getLogger("computemesh.scheduler_plugin")

EVENTS = 1_000
"""Reports that wait to be written; the oldest are dropped above, and their number is reported."""
DELEGATION_SECONDS = 10.0
LOG_FORMAT = "%(levelname)s %(name)s: %(message)s"
SPEED_SECONDS = 10.0
"""How often learned speeds are reported."""
SPEED_CHANGE = 0.05
"""Relative change of a learned speed that is worth a report."""


class _ToDriver(logging.Handler):
    """Has the driver write down what this process logs."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        super().__init__()
        self._tell = send

    def emit(self, record: logging.LogRecord) -> None:
        self._tell(SchedulerLog(text=self.format(record)))

    def replace_stderr(self) -> None:
        """Write what went there: Dask's own loggers have handlers of their own."""
        self.setFormatter(logging.Formatter(LOG_FORMAT))
        for each in (logging.root, *logging.root.manager.loggerDict.values()):
            if isinstance(each, logging.Logger):
                to_stderr = (logging.StreamHandler, _ToDriver)
                each.handlers[:] = [self if type(one) in to_stderr else one for one in each.handlers]


class Link:
    """Connects one plugin with the driver. `update_allowlist` receives changes of the valid certificates."""

    def __init__(self, plugin: MeshPlugin, update_allowlist: Callable[[AllowlistUpdate], None]) -> None:
        self._plugin, self._update_allowlist = plugin, update_allowlist
        self._channel: AsyncChannel
        self._connected = asyncio.Event()
        self._outgoing: deque[Message] = deque()
        self._wake = asyncio.Event()
        self._dropped = 0
        self._told: dict[str, float] = {}
        self._listener: socket.socket
        self._address, self._since = "", 0.0
        self.plots: Callable[[], Awaitable[dict[str, Any]]] = _no_plots
        """Has Dask's own plots served, and returns their names."""

    async def open(self, listener: socket.socket) -> None:
        """Accept the driver's connection and begin to report."""
        self._listener = listener
        listener.setblocking(False)
        await self._accept()
        self._plugin.event_reported.connect(self.report)
        self._plugin.membership_changed.connect(self._on_worker)

    async def _accept(self) -> None:
        timeout = config.get_seconds("driver.scheduler-orphan-timeout")
        try:
            async with asyncio.timeout(timeout):
                connection, _ = await asyncio.get_running_loop().sock_accept(self._listener)
        except TimeoutError:
            raise TimeoutError(f"no driver connected within {timeout:g} s") from None
        self._channel = AsyncChannel(*await asyncio.open_unix_connection(sock=connection), DriverToScheduler, "driver")

    def started(self, address: str) -> None:
        """Say where the scheduler listens; from now on tasks can move."""
        self._plugin.recovery.attribution.has_driver = True
        self._plugin.lifecycle.migration.send_to_driver = self._send
        self._address, self._since = address, time.time()
        self._send(SchedulerStarted(address=address, started_at=self._since))

    def report(self, kind: str, text: str, node: str, data: dict[str, Any]) -> None:
        """Report an event for the journal."""
        self._send(SchedulerEvent(kind=kind, text=text, node=node, data=data))

    async def delegate(self, user: str, node: str, key: str, request: str) -> dict[str, Any]:
        """Ask the driver for a certificate of `user` for a task.

        Raises:
            ComputeMeshError: it refuses, or does not answer.
        """
        message = DelegateRequest(user=user, node=node, key=key, request=request)
        try:
            async with asyncio.timeout(DELEGATION_SECONDS):
                await self._connected.wait()
                answer = await self._channel.request(message, DelegateResponse)
        except TimeoutError:
            raise ComputeMeshError(f"The driver did not answer within {DELEGATION_SECONDS:g} s: try again") from None
        if answer.error:
            raise ComputeMeshError(answer.error)
        return {"certificate": answer.certificate, "serial": answer.serial}

    async def run(self) -> None:
        """Converse with the driver, and with the next one should it die, until none comes in time."""
        while True:
            await self._converse()
            self._plugin.lifecycle.migration.driver_offline = True
            if not await self._found_again():
                return
            self._outgoing.appendleft(SchedulerStarted(address=self._address, started_at=self._since, orphaned=True))
            for place in list(self._plugin.registry.workers.values()):
                self._on_worker(place, gone=False)
            self._plugin.lifecycle.migration.on_driver_reconnected()

    async def _found_again(self) -> bool:
        """Wait for the next driver; return whether one has come."""
        _ToDriver(self._send).replace_stderr()
        patience = config.get_seconds("driver.scheduler-orphan-timeout")
        logger.warning("The driver has gone; what runs goes on, and waits %g s for the next one", patience)
        with contextlib.suppress(TimeoutError):
            await self._accept()
            return True
        return False

    async def _converse(self) -> None:
        writing = asyncio.create_task(self._write())
        speeds = asyncio.create_task(self._tell_speeds())
        self._connected.set()
        try:
            await self._channel.serve(self._hear)
        finally:
            self._connected.clear()
            writing.cancel()
            speeds.cancel()

    # ------------------------------------------------------------ hearing

    def _hear(self, message: Message) -> object:
        match message:
            case NodesSnapshot():
                self._plugin.set_nodes(message.nodes)
            case NodesDelta():
                self._plugin.update_nodes(apply_nodes_delta(self._plugin.registry.nodes, message), message.removed)
            case WorkerDied():
                self._plugin.recovery.attribution.record_exit_reason(message.node, message.address, message.reason)
            case AllowlistUpdate():
                self._update_allowlist(message)
            case MigrationStatusRelay():
                self._plugin.lifecycle.migration.handle_status(message)
            case SchedulerRequest():
                return self._answer(message)
        return None

    async def _answer(self, ask: SchedulerRequest) -> dict[str, Any]:
        try:
            return await self._found(ask)
        finally:
            # The driver must see the events that a request caused before it sees the response.
            while self._outgoing:
                self._channel.notify(self._outgoing.popleft())

    async def _found(self, ask: SchedulerRequest) -> dict[str, Any]:
        match ask.method:
            case "why":
                return self._plugin.diagnostics.queries.explain(
                    await self._plugin.diagnostics.records.resolve_key(ask.argument)
                )
            case "task":
                return self._plugin.diagnostics.records.describe(
                    await self._plugin.diagnostics.records.resolve_key(ask.argument), ask.user
                )
            case "migrate":
                return await self._plugin.lifecycle.migration.migrate(
                    await self._plugin.diagnostics.records.resolve_key(ask.argument), ask.node, ask.user
                )
            case "stop" | "kill" as how:
                key = await self._plugin.diagnostics.records.resolve_key(ask.argument)
                return self._plugin.diagnostics.running.stop(key, ask.user, "interrupt" if how == "stop" else how)
            case "throttle" | "unthrottle" as what:
                key = await self._plugin.diagnostics.records.resolve_key(ask.argument)
                return self._plugin.diagnostics.running.set_throttled(key, ask.user, what == "throttle")
            case "task-details":
                return await self._plugin.diagnostics.details.describe_task(
                    await self._plugin.diagnostics.records.resolve_key(ask.argument), ask.user
                )
            case "stage":
                return self._plugin.diagnostics.details.describe_stage(ask.argument)
            case "placements":
                return {"placements": self._plugin.diagnostics.queries.placements(int(ask.argument))}
            case "failures":
                return {"failures": self._plugin.recovery.failures.newest(int(ask.argument))}
            case "tasks":
                return self._plugin.diagnostics.queries.tasks()
            case "running":
                return self._plugin.diagnostics.queries.running()
            case "stages":
                return await self._plugin.diagnostics.progress.report()
            case "titles":
                return self._plugin.jobs.get_titles(ask.user)
            case "running-tasks":
                return self._plugin.diagnostics.running.describe_all(ask.node)
            case "running-for":
                return self._plugin.diagnostics.running.count_for_user(ask.user)
            case "plots":
                return await self.plots()
            case "demand":
                return {"kinds": self._plugin.diagnostics.queries.demand()}
            case "nodes":
                return {"nodes": self._plugin.diagnostics.queries.nodes()}
            case "metrics":
                return {"text": self._plugin.diagnostics.queries.metrics()}
            case "drain":
                return await self._plugin.lifecycle.drainer.drain(ask.argument, ask.seconds or None)
            case "draining":
                return self._plugin.lifecycle.drainer.get_remaining(ask.argument)
        raise ComputeMeshError(f"The scheduler knows no question {ask.method!r}: is the driver of another version?")

    # ------------------------------------------------------------ saying

    def _send(self, message: Message) -> None:
        if len(self._outgoing) >= EVENTS and isinstance(message, SchedulerEvent | SchedulerLog):
            self._dropped += 1
        else:
            self._outgoing.append(message)
        self._wake.set()

    async def _write(self) -> None:
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._outgoing:
                    self._channel.notify(self._outgoing.popleft())
                    await self._channel.drain()
                if self._dropped:
                    text = f"{self._dropped} events were dropped since the driver did not read them"
                    self._dropped = 0
                    self._send(SchedulerEvent(kind="events-dropped", text=text))
        except ConnectionError:
            pass  # the reading side sees the same end and says so

    def _on_worker(self, place: WorkerInfo, gone: bool) -> None:
        speed = self._observed(place.name)
        self._told[place.name] = speed
        self._send(WorkerUpdate(node=place.name, address=place.address, removed=gone, speed=speed))

    def _observed(self, node: str) -> float:
        speeds = self._plugin.registry.speeds
        return round(speeds.correction(node), 4) if node in speeds.corrections else 0.0

    async def _tell_speeds(self) -> None:
        while True:
            await asyncio.sleep(SPEED_SECONDS)
            for place in list(self._plugin.registry.workers.values()):
                speed = self._observed(place.name)
                before = self._told.get(place.name, 0.0)
                if abs(speed - before) > SPEED_CHANGE * max(speed, before):
                    self._on_worker(place, gone=False)


async def _no_plots() -> dict[str, Any]:
    raise ComputeMeshError("This scheduler draws no plots")
