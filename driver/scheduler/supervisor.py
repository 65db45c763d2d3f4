"""Keeps the Dask scheduler running as a child process, and speaks with it over a Unix socket.

The scheduler is a process of its own because one large graph blocks its event loop for seconds, in which the driver
must go on hearing its agents (docs/decisions/0001-driver-and-scheduler-are-two-processes.md).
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

from computemesh import __version__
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
ANSWER_SECONDS = 10.0
"""For how long a scheduler that has outlived its driver may be too busy to answer the next one."""
STOP_SECONDS = 5.0
"""Between SIGTERM and SIGKILL."""
LARGE, MEASURES_SECONDS = 50, 2.0
"""On a mesh of more nodes than that, their samples are told together, every so many seconds."""


@dataclass(frozen=True)
class SchedulerConfig:
    """How the child is started."""

    identity: Path
    """Folder of the scheduler's identity."""
    listen: str
    """Such as ``tls://0.0.0.0:8791``."""
    socket: Path
    log: logging.Logger
    """Gets what the child writes to its standard error."""
    sandbox: SchedulerSandbox
    state: Path
    """File that records the process for the next driver."""

    @property
    def plots(self) -> Path:
        """Where the child serves Dask's own plots, once somebody looks."""
        return self.socket.with_name("plots")


class SchedulerSupervisor:
    """The child, restarted when it dies. One that has outlived another driver is taken over with all that runs.

    `on_event`, `on_worker` and `on_started` are called with what it says; `on_died` with how it ended; `on_delegate`
    answers a task that asks for a certificate.
    """

    def __init__(
        self,
        settings: SchedulerConfig,
        on_event: Callable[[SchedulerEvent], None],
        on_worker: Callable[[WorkerUpdate], None],
        on_started: Callable[[SchedulerStarted], None],
        on_died: Callable[[str], None],
        on_delegate: Callable[[DelegateRequest], DelegateResponse],
    ) -> None:
        self._settings = settings
        self._on_event, self._on_worker = on_event, on_worker
        self._on_started, self._on_died = on_started, on_died
        self._on_delegate = on_delegate
        self.on_migration: Callable[[TransferRequest], None] = lambda message: None
        """Called with what it says of tasks that move."""
        self._channel: AsyncChannel | None = None
        self._told: dict[str, Node] | None = None
        """What this child knows of the nodes; None before the first word."""
        self._measures_due = 0.0
        self._process: SchedulerProcess | None = None
        self._keeper: asyncio.Task[None] | None = None
        self.started = asyncio.Event()
        self.address = ""

    async def start(self) -> None:
        """Adopt or start the child, and keep it running."""
        self._process = SchedulerProcess.find(self._settings.state)
        self._keeper = asyncio.create_task(self._keep())

    async def stop(self) -> None:
        """End the child and close the socket."""
        if self._keeper is not None:
            self._keeper.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._keeper
        if self._process is not None:
            await self._process.stop(0)
        self._settings.socket.unlink(missing_ok=True)
        self._settings.plots.unlink(missing_ok=True)

    def update_identity(self) -> None:
        """Pass a renewed certificate to the running scheduler."""
        if self._process is not None and self._process.running:
            try:
                self._process.update_identity(self._settings.identity)
            except OSError:
                logger.exception("The scheduler cannot get its new certificate: restart `mesh up`")

    # ------------------------------------------------------------ what the driver says

    def send_nodes(self, nodes: Iterable[Node]) -> None:
        """Tell the child how the nodes are now: all of it once, then what is different."""
        found, moment = list(nodes), time.monotonic()
        if self._told is not None and len(found) > LARGE and moment < self._measures_due:
            found = defer_metric_updates(self._told, found)
        else:
            self._measures_due = moment + MEASURES_SECONDS
        now = {node.name: node for node in found}
        if self._told is None:
            self._send(NodesSnapshot(nodes=tuple(now.values())))
        elif change := diff_nodes(self._told, now.values()):
            self._send(change)
        if self._channel is not None:
            self._told = now

    def send_allowlist(self, update: AllowlistUpdate) -> None:
        """Send a change of the valid certificates to the scheduler."""
        self._send(update)

    def send_worker_exit(self, node: str, about: Mapping[str, Any]) -> None:
        """Tell the child how the worker of `node` ended, as its agent reports it."""
        if about.get("worker") and about.get("reason"):
            self._send(WorkerDied(node=node, address=str(about["worker"]), reason=str(about["reason"])))

    def send_migration_status(self, said: MigrationStatusRelay) -> None:
        """Tell the child what is heard of a task that moves."""
        self._send(said)

    async def request(
        self, method: str, argument: str = "", timeout: float = 10.0, seconds: float = 0, **about: str
    ) -> dict[str, Any]:
        """Return the child's answer to a question, which may take it `seconds` where it has to do something.

        `about` are further fields of `SchedulerRequest`.

        Raises:
            RequestRejectedError: the scheduler is being restarted, is too busy to answer, or has no answer.
        """
        if self._channel is None:
            raise RequestRejectedError("The scheduler is being started: try again in a few seconds", 503)
        request = SchedulerRequest(method=method, argument=argument, seconds=seconds, **about)
        try:
            return await self._channel.request(request, dict[str, Any], timeout)
        except TimeoutError:
            raise RequestRejectedError(
                f"The scheduler did not answer within {timeout:g} s: it is busy; try again", 504
            ) from None
        except ChannelClosedError:
            raise RequestRejectedError("The scheduler was restarted while it was asked: try again", 503) from None
        except PeerError as error:
            raise RequestRejectedError(str(error), 404) from None

    def _send(self, message: Message) -> None:
        if self._channel is not None:
            self._channel.notify(message)

    # ------------------------------------------------------------ keeping it alive

    async def _keep(self) -> None:
        await self._take_over()
        pause = 0.5
        while True:
            begun = asyncio.get_running_loop().time()
            await self._run_once()
            lived = asyncio.get_running_loop().time() - begun
            pause = 0.5 if lived > 30 else min(30.0, pause * 2)
            await asyncio.sleep(pause)

    async def _take_over(self) -> None:
        """Go on with a scheduler that has outlived its driver, if there is one, until it ends."""
        process = self._process
        if process is None:
            return
        if not process.running:
            await process.stop(0)
            return
        if process.state.layer is not self._settings.sandbox.layer:
            logger.warning("Stopping the previous driver's scheduler: its sandbox is %s", process.state.layer)
            process.kill()
        self.update_identity()

        def check_answered() -> None:
            if not self.started.is_set():
                logger.warning("The scheduler of the driver before does not answer, and is ended")
                process.kill()

        timer = asyncio.get_running_loop().call_later(ANSWER_SECONDS, check_answered)
        try:
            await self._supervise(process)
        finally:
            timer.cancel()
        self._on_died("the driver that had started it")

    async def _run_once(self) -> None:
        settings = self._settings
        try:
            self._process = SchedulerProcess.start(
                settings.state, settings.sandbox, settings.identity, settings.listen, settings.socket, settings.plots
            )
        except OSError as error:
            self._on_died(f"an error at its start ({error})")
            return
        status = await self._supervise(self._process) or 0
        self._on_died(f"signal {-status}" if status < 0 else f"status {status}")

    async def _supervise(self, process: SchedulerProcess) -> int | None:
        """Serve the link and the log until the process exits; stop the process when cancelled."""
        link, log = asyncio.create_task(self._stay_connected()), asyncio.create_task(self._log(process))
        try:
            await process.wait()
        finally:
            grace = STOP_SECONDS if self.started.is_set() else 0
            self._lost()
            try:
                status = await process.stop(grace)
                await asyncio.wait({log}, timeout=1)
            finally:
                link.cancel()
                log.cancel()
                self._lost()  # a message that was still buffered may have announced the scheduler again
        return status

    async def _stay_connected(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                await self._converse(*await asyncio.open_unix_connection(self._settings.socket))
            await asyncio.sleep(0.1)

    async def _log(self, process: SchedulerProcess) -> None:
        if process.stderr is None:
            return
        stream = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stream), process.stderr)
        with contextlib.closing(transport):
            while line := await _line(stream):
                self._settings.log.info("%s", line.decode(errors="replace").rstrip())

    def _lost(self) -> None:
        self.started.clear()
        self._channel = None

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        channel = AsyncChannel(reader, writer, SchedulerToDriver, "scheduler")

        def handle(message: Message) -> object:
            # The connection succeeds before the scheduler accepts it. Its first message shows that it has.
            if self._channel is not channel:
                self._channel, self._told = channel, None
            return self._hear(message)

        try:
            await channel.serve(handle)
        finally:
            if self._channel is channel:
                self._channel = None

    def _fits(self, started: SchedulerStarted) -> bool:
        """Return whether a scheduler is as this driver would start it."""
        port = self._settings.listen.rpartition(":")[2]
        # A new scheduler runs the installed version, which can be newer than this process.
        return started.address.endswith(f":{port}") and (started.version == __version__ or not started.orphaned)

    def _hear(self, message: Message) -> object:
        match message:
            case SchedulerStarted() if not self._fits(message):
                logger.warning("Stopping the scheduler: it reports another version or port")
                if self._process is not None:
                    self._process.kill()
            case SchedulerStarted():
                if message.orphaned:
                    # It knows the nodes: what it is told from now on is what has changed.
                    self._told = {}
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


async def _line(stream: asyncio.StreamReader) -> bytes:
    """Return the next line, or the next piece of one that is too long."""
    try:
        return await stream.readline()
    except ValueError:
        return await stream.read(65536)
