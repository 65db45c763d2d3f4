"""Starts the worker process, exchanges messages with it, and restarts it when it exits."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import socket
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from types import UnionType
from typing import Any, cast

from computemesh.net.address import parse_address
from computemesh.node_agent.connection.backoff import ExponentialBackoff
from computemesh.node_agent.connection.reconnect import get_routable_addresses
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.resources.manager import ResourceManager, is_disk_full
from computemesh.node_agent.worker.config import RETIRE_TIMEOUT, WorkerConfig, WorkerExit
from computemesh.node_agent.worker.credentials import Credentials, read_credentials
from computemesh.protocol import worker as messages
from computemesh.protocol.agent import WORKER_DIED
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.channel import AsyncChannel
from computemesh.sandbox.layers import Layer
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.credentials import Identity, load_identity

logger = logging.getLogger(__name__)

MAX_MESSAGE_SIZE = 2**20
"""Limit in bytes for a message from the worker, which runs user code."""
REQUEUE_TIMEOUT = 0.1
"""Seconds for the worker to requeue its pending tasks before it is suspended."""
MIN_RESTART_DELAY = 0.5
MAX_RESTART_DELAY = 20.0
STABLE_UPTIME = 30.0
"""Seconds of uptime after which the restart delay is reset."""
_EXIT_REASONS: dict[int, str] = {
    WorkerExit.RETIRED: "retired",
    WorkerExit.START_FAILED: "failed to start",
    WorkerExit.SCHEDULER_LOST: "lost the connection to its scheduler",
    WorkerExit.DISK_FULL: "ran out of disk space",
}


class WorkerSupervisor:
    """Keeps one worker running under `resources` while it is enabled and the scheduler's address is known."""

    def __init__(
        self,
        identity: Identity,
        resources: ResourceManager,
        output: OutputLog,
        report: Callable[[NodeEvent], None],  # Sends an event to the driver.
        random: Random,
    ) -> None:
        self._identity, self._resources, self._output, self._report = identity, resources, output, report
        self.host = ""
        """The IP address that the worker listens on."""
        self.address = ""
        """The worker's Dask address, or empty if it is not registered."""
        self.running_tasks = 0
        self.main_pids: frozenset[int] = frozenset()
        """The registered worker's process and the sandbox processes above it."""
        self._backoff = ExponentialBackoff(MIN_RESTART_DELAY, MAX_RESTART_DELAY, random)
        self._channel: AsyncChannel | None = None
        self._subscribers: list[tuple[type[Message] | UnionType, Callable[[Any], None]]] = [(NodeEvent, report)]
        self._scheduler = ""
        self._scheduler_known = asyncio.Event()
        self._enabled = asyncio.Event()
        self._requeued = asyncio.Event()
        self._stopping = False
        self._allowlist = Allowlist()
        self._migratable_default = False

    def send(self, message: Message) -> None:
        """Send a message to the worker, if one is running."""
        if self._channel is not None:
            self._channel.notify(message)

    def subscribe(self, message_type: type[Message] | UnionType, handler: Callable[[Any], None]) -> None:
        """Pass the worker's messages of this type to `handler`."""
        self._subscribers.append((message_type, handler))

    def set_scheduler(self, address: str) -> None:
        """Set the scheduler's address, and restart the worker if it changed. Empty means temporarily unknown."""
        if not address:
            # The worker continues, because a restarted driver may reconnect to the same scheduler.
            self._scheduler_known.clear()
            return
        changed, self._scheduler = address != self._scheduler, address
        self._scheduler_known.set()
        self._backoff.reset()
        if changed and self._resources.pid is not None:
            logger.info("The scheduler moved to %s. Restarting the worker.", address)
            self._resources.kill()

    def set_migratable_default(self, enabled: bool) -> None:
        """Set whether new tasks are migratable without requesting it."""
        if enabled != self._migratable_default:
            self._migratable_default = enabled
            self.send(messages.SetMigratableDefault(enabled=enabled))

    def update_allowlist(self, update: AllowlistUpdate) -> None:
        """Forward a change of the valid certificates to the current worker and to later ones."""
        self._allowlist.apply(update)
        self.send(update)

    def update_certificate(self) -> None:
        """Send the renewed certificate to a sandboxed worker."""
        if credentials := self._read_credentials():
            self.send(messages.CertificateRenewed(certificate=credentials.certificate, key=credentials.key))

    async def check_address(self) -> bool:
        """Restart the worker if the machine has lost its IP address. Return False if the check must be repeated."""
        if self._resources.pid is None or not self._scheduler:
            return True
        try:
            host = await asyncio.to_thread(_get_local_address, self._scheduler)
        except OSError as error:
            logger.info("No route to the scheduler yet: %s", error)
            return False
        if self._resources.pid is None or host == self.host:
            return True
        if self.host in get_routable_addresses():  # for example, a docked laptop that is still on Wi-Fi
            logger.info("This machine has the additional address %s; the worker stays at %s", host, self.host)
        else:
            logger.info("This machine's address changed from %s to %s. Restarting the worker.", self.host, host)
            self._resources.kill()
        return True

    def enable(self) -> None:
        """Allow a worker to start."""
        self._enabled.set()

    def suspend(self) -> None:
        """Suspend all task processes at once, and ask the worker to requeue its pending tasks."""
        self._enabled.clear()
        if (pid := self._resources.pid) is not None and not self._resources.suspended:
            self._requeued.clear()
            self._resources.suspend(exempt=self.main_pids or frozenset({pid}))
            self.send(messages.Pause())

    async def finish_suspend(self) -> None:
        """Suspend the worker itself when it has requeued its tasks, or after `REQUEUE_TIMEOUT`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REQUEUE_TIMEOUT):
                await self._requeued.wait()
        self._requeued.set()
        self._resources.finish_suspend()

    def resume(self) -> None:
        """Resume the worker and its tasks."""
        self._enabled.set()
        self._resources.resume()
        self.send(messages.Resume())

    async def evict(self) -> None:
        """Kill the worker and its tasks. No worker starts until `enable` is called."""
        self._enabled.clear()
        self.address = ""
        self._resources.kill()
        await self._resources.wait()

    async def stop(self) -> None:
        """Retire the worker and make `run` return. The worker is killed if it is suspended or takes too long."""
        self._stopping = True
        self._scheduler_known.set()
        self._enabled.set()
        if not self._resources.suspended:
            self.send(messages.Retire())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * RETIRE_TIMEOUT):
                    await self._resources.wait()
        self._resources.kill()
        await self._resources.wait()

    async def run(self, prepare_migration: Callable[[], Awaitable[str]]) -> None:
        """Supervise until `stop` is called. Cancellation kills the worker.

        `prepare_migration` is called before each start and returns `WorkerConfig.migration_directory`.
        """
        loop = asyncio.get_running_loop()
        while not self._stopping:
            await self._scheduler_known.wait()
            await self._enabled.wait()
            if self._stopping:
                break
            start = loop.time()
            code = await self._run_worker(self._scheduler, prepare_migration)
            address, self.address = self.address, ""
            self.running_tasks, self.main_pids, self._channel = 0, frozenset(), None
            if self._stopping or not self._enabled.is_set():
                self._backoff.reset()
                continue
            if loop.time() - start > STABLE_UPTIME:
                self._backoff.reset()
            delay, reason = self._backoff.next(), _describe_exit(code)
            logger.warning("The worker %s. Restarting it in %.1f s.", reason, delay)
            if code not in (WorkerExit.SCHEDULER_LOST, WorkerExit.START_FAILED, WorkerExit.DISK_FULL):
                data = {"worker": address, "reason": reason}
                self._report(NodeEvent(kind=WORKER_DIED, text=f"the worker {reason}", data=data))
            await asyncio.sleep(delay)

    async def _run_worker(self, scheduler: str, prepare_migration: Callable[[], Awaitable[str]]) -> int:
        try:
            self._resources.prepare()
        except OSError as error:
            logger.warning("Cannot create the worker's directories: %s", error)
            return WorkerExit.START_FAILED
        if is_disk_full(self._resources.sandbox.work):
            return WorkerExit.DISK_FULL
        try:
            self.host = _get_local_address(scheduler)
        except OSError as error:
            logger.warning("Cannot find a route to the scheduler at %s: %s", scheduler, error)
            return WorkerExit.START_FAILED
        connect = partial(self._connect, scheduler, await prepare_migration())
        return await self._resources.run(["-m", "computemesh.node_agent.worker"], connect)

    def _connect(self, scheduler: str, migration_directory: str, process: Process) -> Awaitable[object]:
        """Configure a new worker. This is synchronous, so that no update is lost or precedes the configuration."""
        stdout, stdin = cast(asyncio.StreamReader, process.stdout), cast(asyncio.StreamWriter, process.stdin)
        self._channel = AsyncChannel(stdout, stdin, messages.WorkerToAgent, "worker", MAX_MESSAGE_SIZE)
        sandbox, allocation = self._resources.sandbox, self._resources.allocation
        sandboxed = sandbox.layer is not Layer.OFF
        config = WorkerConfig(
            name=self._identity.name,
            scheduler=scheduler,
            host=self.host,
            nthreads=allocation.cpu.threads,
            memory_limit=allocation.memory,
            max_spill=sandbox.limits.disk // 2 if sandboxed else 0,  # leaves half for the tasks' files
            local_directory=sandbox.local_directory,
            identity_directory=str(self._identity.directory),
            credentials=self._read_credentials(),
            confinement=sandbox.confinement if sandboxed else None,
            migration_directory=migration_directory,
        )
        self.send(config)
        self.send(self._allowlist.snapshot())
        if self._migratable_default:
            self.send(messages.SetMigratableDefault(enabled=True))
        if not self._enabled.is_set():
            self._resources.kill()  # the owner returned before there was a process to suspend
        stderr = cast(asyncio.StreamReader, process.stderr)
        return asyncio.gather(self._channel.serve(self._handle_message), self._log_output(stderr))

    def _read_credentials(self) -> Credentials | None:
        if self._resources.sandbox.layer is Layer.OFF:
            return None  # the worker reads the files itself
        return read_credentials(load_identity(self._identity.directory))

    def _handle_message(self, message: messages.WorkerToAgent) -> None:
        match message:
            case messages.WorkerReady():
                self.address, self.main_pids = message.address, self._resources.get_main_pids()
                logger.info("The worker is ready at %s", message.address)
            case messages.WorkerBusy():
                self.running_tasks = message.tasks
            case messages.Paused():
                self._requeued.set()
                self._resources.end_exemption()
            case messages.WorkerFailed():
                logger.warning("The worker failed to start: %s", message.text)
        for message_type, handler in self._subscribers:
            if isinstance(message, message_type):
                handler(message)

    async def _log_output(self, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(65536):
            self._output.write(data)


def _get_local_address(scheduler: str) -> str:
    """Return the local IP address of the route to the scheduler. No packet is sent."""
    host, port = parse_address(scheduler.removeprefix("tls://"))
    family, socket_type, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket_type, protocol) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])


def _describe_exit(code: int) -> str:
    if code >= 0:
        return _EXIT_REASONS.get(code, f"ended with exit code {code}")
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
