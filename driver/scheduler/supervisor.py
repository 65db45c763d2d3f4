"""Keeps the Dask scheduler process running, and communicates with it over a Unix socket.

The scheduler has its own process because a large graph blocks its event loop for seconds. The driver must keep
receiving heartbeats during that time.

A scheduler that outlives its driver is *orphaned*. The next driver *adopts* it instead of starting a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from computemesh._version import __version__
from computemesh.driver.scheduler.process import SchedulerProcess
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import Node
from computemesh.protocol.base import Message
from computemesh.protocol.channel import AsyncChannel, ChannelClosedError, PeerError
from computemesh.protocol.scheduler import (
    DelegateRequest,
    DelegateResponse,
    MigrationRequest,
    MigrationStatusRelay,
    NodesSnapshot,
    PruneSnapshotsRequest,
    ResolveMigrationRequest,
    SchedulerEvent,
    SchedulerLog,
    SchedulerRequest,
    SchedulerStarted,
    SchedulerToDriver,
    SnapshotRequest,
    TransferRequest,
    WorkerDied,
    WorkerUpdate,
    defer_metric_updates,
    diff_nodes,
)
from computemesh.sandbox.scheduler import SchedulerSandbox
from computemesh.security.allowlist import AllowlistUpdate

logger = logging.getLogger("computemesh.driver")
ADOPTION_TIMEOUT = 10.0
"""Seconds for the previous driver's scheduler to respond before it is killed."""
STOP_GRACE_PERIOD = 5.0
"""Seconds between SIGTERM and SIGKILL."""
METRICS_BATCH_THRESHOLD = 50
"""Number of nodes above which metrics are sent only every `METRICS_BATCH_INTERVAL` seconds."""
METRICS_BATCH_INTERVAL = 2.0
MIN_RESTART_DELAY, MAX_RESTART_DELAY = 0.5, 30.0
STABLE_UPTIME = 30.0
"""The restart delay doubles if the scheduler exits within this many seconds, and is reset otherwise."""


@dataclass(frozen=True)
class SchedulerConfig:
    """Settings for starting the scheduler process."""

    identity: Path
    """Directory with the scheduler's certificate and key."""
    listen: str
    """Dask address, such as ``tls://0.0.0.0:8791``."""
    socket: Path
    log: logging.Logger
    """Receives the scheduler's standard error."""
    sandbox: SchedulerSandbox
    state: Path
    """File that records the process for the next driver."""

    @property
    def plots(self) -> Path:
        """The Unix socket of the Dask dashboard."""
        return self.socket.with_name("plots")


class SchedulerSupervisor:
    """Restarts the scheduler when it exits. A scheduler left by the previous driver is adopted with its tasks.

    `on_died` receives a description of the exit status. The other callbacks handle messages from the scheduler.
    """

    def __init__(
        self,
        settings: SchedulerConfig,
        on_event: Callable[[SchedulerEvent], None],
        on_worker: Callable[[WorkerUpdate], None],
        on_started: Callable[[SchedulerStarted], None],
        on_died: Callable[[str], None],
        on_delegate: Callable[[DelegateRequest], DelegateResponse],  # issues a user certificate to a task
    ) -> None:
        self._settings = settings
        self._on_event, self._on_worker = on_event, on_worker
        self._on_started, self._on_died = on_started, on_died
        self._on_delegate = on_delegate
        self.on_migration: Callable[[TransferRequest], None] = lambda message: None
        """Handles migration and snapshot requests."""
        self._channel: AsyncChannel | None = None
        self._sent_nodes: dict[str, Node] | None = None
        """The nodes as last sent on this connection. None until a full snapshot is sent."""
        self._metrics_due = 0.0
        self._process: SchedulerProcess | None = None
        self._task: asyncio.Task[None] | None = None
        self.started = asyncio.Event()
        self.address = ""

    async def start(self) -> None:
        """Adopt or start the scheduler, and keep it running."""
        self._process = SchedulerProcess.find(self._settings.state)
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop the scheduler and remove its sockets."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        if self._process is not None:
            await self._process.stop(grace=0)
        self._settings.socket.unlink(missing_ok=True)
        self._settings.plots.unlink(missing_ok=True)

    def update_identity(self) -> None:
        """Pass a renewed certificate to the running scheduler."""
        if self._process is not None and self._process.running:
            try:
                self._process.update_identity(self._settings.identity)
            except OSError:
                logger.exception("Cannot pass the renewed certificate to the scheduler. Restart `mesh up`.")

    def send_nodes(self, nodes: Iterable[Node]) -> None:
        """Send the nodes to the scheduler: a full snapshot first, and only changes afterward."""
        current, now = list(nodes), time.monotonic()
        if self._sent_nodes is not None and len(current) > METRICS_BATCH_THRESHOLD and now < self._metrics_due:
            current = defer_metric_updates(self._sent_nodes, current)
        else:
            self._metrics_due = now + METRICS_BATCH_INTERVAL
        by_name = {node.name: node for node in current}
        if self._sent_nodes is None:
            self._send(NodesSnapshot(nodes=tuple(by_name.values())))
        elif change := diff_nodes(self._sent_nodes, by_name.values()):
            self._send(change)
        if self._channel is not None:
            self._sent_nodes = by_name

    def send_allowlist(self, update: AllowlistUpdate) -> None:
        """Send a change of the valid certificates to the scheduler."""
        self._send(update)

    def send_worker_exit(self, node: str, fields: Mapping[str, object]) -> None:
        """Forward an agent's report of why its worker exited."""
        if fields.get("worker") and fields.get("reason"):
            self._send(WorkerDied(node=node, address=str(fields["worker"]), reason=str(fields["reason"])))

    def send_migration_status(self, status: MigrationStatusRelay) -> None:
        """Forward the status of a migration or snapshot."""
        self._send(status)

    async def request(
        self, method: str, argument: str = "", timeout: float = 10.0, seconds: float = 0, **fields: str
    ) -> dict[str, Any]:
        """Send a `SchedulerRequest`, and wait up to `timeout` seconds for the response.

        `seconds` is the scheduler's own time limit for a long operation such as a drain.

        Raises
        ------
        RequestRejectedError
            If the scheduler is restarting, times out or returns an error.
        """
        if self._channel is None:
            raise RequestRejectedError("The scheduler is starting. Try again in a few seconds.", 503)
        request = SchedulerRequest(method=method, argument=argument, seconds=seconds, **fields)
        try:
            return await self._channel.request(request, dict[str, Any], timeout)
        except TimeoutError:
            raise RequestRejectedError(
                f"The scheduler is busy and did not respond within {timeout:g} s. Try again.", 504
            ) from None
        except ChannelClosedError:
            raise RequestRejectedError("The scheduler restarted during the request. Try again.", 503) from None
        except PeerError as error:
            raise RequestRejectedError(str(error), 404) from None

    def _send(self, message: Message) -> None:
        if self._channel is not None:
            self._channel.notify(message)

    async def _run(self) -> None:
        await self._adopt()
        delay = MIN_RESTART_DELAY
        while True:
            started_at = asyncio.get_running_loop().time()
            await self._run_once()
            uptime = asyncio.get_running_loop().time() - started_at
            delay = MIN_RESTART_DELAY if uptime > STABLE_UPTIME else min(MAX_RESTART_DELAY, delay * 2)
            await asyncio.sleep(delay)

    async def _adopt(self) -> None:
        """Supervise the previous driver's scheduler, if there is one, until it exits."""
        process = self._process
        if process is None:
            return
        if not process.running:
            await process.stop(grace=0)
            return
        if process.state.layer is not self._settings.sandbox.layer:  # the layer is the kind of sandbox
            logger.warning("Stopping the previous driver's scheduler: its sandbox is %s", process.state.layer)
            process.kill()
        self.update_identity()

        def kill_if_unresponsive() -> None:
            if not self.started.is_set():
                logger.warning("Stopping the previous driver's scheduler: it is not responding")
                process.kill()

        timer = asyncio.get_running_loop().call_later(ADOPTION_TIMEOUT, kill_if_unresponsive)
        try:
            await self._supervise(process)
        finally:
            timer.cancel()
        self._on_died("an unknown status")

    async def _run_once(self) -> None:
        settings = self._settings
        try:
            self._process = SchedulerProcess.start(
                settings.state, settings.sandbox, settings.identity, settings.listen, settings.socket, settings.plots
            )
        except OSError as error:
            self._on_died(f"a startup error ({error})")
            return
        status = await self._supervise(self._process) or 0
        self._on_died(f"signal {-status}" if status < 0 else f"status {status}")

    async def _supervise(self, process: SchedulerProcess) -> int | None:
        """Serve the connection and the log until the process exits. Stop the process when cancelled."""
        connection, log = asyncio.create_task(self._stay_connected()), asyncio.create_task(self._forward_log(process))
        try:
            await process.wait()
        finally:
            grace = STOP_GRACE_PERIOD if self.started.is_set() else 0
            self._mark_disconnected()
            try:
                status = await process.stop(grace)
                await asyncio.wait({log}, timeout=1)
            finally:
                connection.cancel()
                log.cancel()
                self._mark_disconnected()  # a message that was still buffered may have announced the scheduler again
        return status

    async def _stay_connected(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # expected while the scheduler exits, which `_supervise` handles
                await self._serve_connection(*await asyncio.open_unix_connection(self._settings.socket))
            await asyncio.sleep(0.1)

    async def _forward_log(self, process: SchedulerProcess) -> None:
        if process.stderr is None:
            return
        stream = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stream), process.stderr)
        with contextlib.closing(transport):
            while line := await _read_line(stream):
                self._settings.log.info("%s", line.decode(errors="replace").rstrip())

    def _mark_disconnected(self) -> None:
        self.started.clear()
        self._channel = None

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        channel = AsyncChannel(reader, writer, SchedulerToDriver, "scheduler")

        def handle(message: Message) -> object:
            # The connection succeeds before the scheduler accepts it. Its first message shows that it has.
            if self._channel is not channel:
                self._channel, self._sent_nodes = channel, None
            return self._handle_message(message)

        try:
            await channel.serve(handle)
        finally:
            if self._channel is channel:
                self._channel = None

    def _is_compatible(self, started: SchedulerStarted) -> bool:
        """Return whether the scheduler has the expected port and version."""
        port = self._settings.listen.rpartition(":")[2]
        # A new scheduler runs the installed version, which can be newer than this process.
        return started.address.endswith(f":{port}") and (started.version == __version__ or not started.orphaned)

    def _handle_message(self, message: Message) -> object:
        match message:
            case SchedulerStarted() if not self._is_compatible(message):
                logger.warning("Stopping the scheduler: it reports another version or port")
                if self._process is not None:
                    self._process.kill()
            case SchedulerStarted():
                if message.orphaned:
                    # An adopted scheduler already has nodes. A full snapshot would remove those that have not
                    # reconnected yet.
                    self._sent_nodes = {}
                self.address = message.address
                self.started.set()
                self._on_started(message)
            case SchedulerLog():
                self._settings.log.info("%s", message.text)
            case SchedulerEvent():
                self._on_event(message)
            case WorkerUpdate():
                self._on_worker(message)
            case MigrationRequest() | ResolveMigrationRequest() | SnapshotRequest() | PruneSnapshotsRequest():
                self.on_migration(message)
            case DelegateRequest():
                return self._on_delegate(message)
        return None


async def _read_line(stream: asyncio.StreamReader) -> bytes:
    """Return the next line. The start of a line that exceeds the stream's 64 KiB limit is lost."""
    try:
        return await stream.readline()
    except ValueError:
        return await stream.read(65536)
