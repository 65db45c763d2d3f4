"""The Dask worker of a node, in a process of its own under its agent.

``python -m computemesh.node_agent.worker``: the first line on stdin holds `WorkerSettings`, each further one a
`AgentToWorker`; `WorkerToAgent` goes out on stdout, one a line. It ends with its agent, and with the
scheduler: the agent knows better when and where to start again. Both pipes move to private descriptors at startup, so
tasks cannot reach them through the standard streams.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from computemesh import config
from computemesh.node_agent.platforms.descriptors import close_network_on_fork, detach_control_pipes
from computemesh.node_agent.platforms.processes import die_with_parent, step_back
from computemesh.node_agent.worker.credentials import Credentials, InMemoryIdentity
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.channel import Channel, PipeTransport
from computemesh.protocol.worker import (
    AgentToWorker,
    CertificateRenewed,
    ListTaskProcesses,
    Pause,
    Paused,
    ProcessExited,
    ProcessStarted,
    Resume,
    Retire,
    SetMigratableDefault,
    TaskProcessList,
    WorkerBusy,
    WorkerFailed,
    WorkerReady,
)
from computemesh.sandbox.confinement import Confinement, confine
from computemesh.security.allowlist import AllowlistUpdate

if TYPE_CHECKING:
    from computemesh.node_agent.executors.process.migratable import Movables
    from computemesh.node_agent.executors.process.plugin import CapsulePlugin
    from computemesh.security.peer_verification import PeerVerifier

logger = logging.getLogger("computemesh.node_agent")

RETIRED = 0
CANNOT_START = 3
SCHEDULER_LOST = 4
DISK_FULL = 5
"""Exit codes; any other means that something went wrong inside."""

START_SECONDS = 60.0
KEPT_SECONDS = 600.0
"""How long a worker may take to reach its scheduler: the first of a process, and one that goes on with what runs."""
FINISH_SECONDS = 5.0
"""How long running tasks may take to end after `Retire`."""


class WorkerSettings(Message, frozen=True, tag="settings"):
    """What a worker is told at its start."""

    parent: int
    """Process id of its parent: the agent's, or that of the first process of a house of its own."""
    name: str
    scheduler: str
    identity: str
    """Folder of the node's identity."""
    nthreads: int
    memory_limit: int
    """Bytes."""
    local_directory: str
    host: str
    """Address to listen on; it is also what peers are told."""
    dedicated: bool = False
    lower_priority: bool = True
    confinement: Confinement | None = None
    """What it gives up before it runs a task; None: nothing."""
    credentials: Credentials | None = None
    """The node's identity, where its folder cannot be read from inside."""
    spill: int = 0
    """Bytes of results that may be written to disk; 0: any number."""
    movable: str = ""
    """Folder of capsules that travel, as the worker sees it; empty: its agent can start none."""


def main() -> None:
    """Serve until told to retire, or until the agent or the scheduler is gone."""
    channel = Channel(PipeTransport(*detach_control_pipes()), WorkerSettings | AgentToWorker, "agent")
    settings = cast(WorkerSettings, next(channel).message)
    if settings.lower_priority:
        step_back(settings.dedicated)
    if settings.confinement is not None:
        confine(settings.confinement)
        os.chdir(os.environ["HOME"])
    die_with_parent(settings.parent)
    logging.basicConfig(format="%(asctime)s %(name)s %(levelname)s %(message)s", level=logging.INFO)
    config.apply_log_level()
    asyncio.run(_serve_and_end(_Serving(settings, channel)))


async def _serve_and_end(serving: _Serving) -> None:
    """End the process from within the loop: closing the loop would wait for threads that may still be in a task."""
    code = await serving.run()
    logging.shutdown()
    os._exit(code)


class _Serving:
    def __init__(self, settings: WorkerSettings, channel: Channel) -> None:
        self._settings = settings
        self._channel = channel
        self._retire = asyncio.Event()
        self._ends_with = RETIRED
        self._held: InMemoryIdentity | None = None
        self._worker: Any = None
        self._movables: Movables | None = None
        self._capsules: CapsulePlugin | None = None

    async def run(self) -> int:
        # Dask is imported here, after the process has stepped back.
        import dask.config

        from computemesh.node_agent.executors.process.migratable import Movables
        from computemesh.node_agent.executors.process.plugin import CapsulePlugin
        from computemesh.node_agent.worker.dask_compat import get_comm_sockets, on_shuffle_disk_full
        from computemesh.node_agent.worker.reconnect import DetachedTasks, has_scheduler_exited
        from computemesh.node_agent.worker.task_logs import TaskLogPlugin
        from computemesh.runtime import multiprocessing_pickle
        from computemesh.security.allowlist import Allowlist
        from computemesh.security.credentials import HOME_VARIABLE, load_identity
        from computemesh.security.dask_authorization import RpcAuthorizer
        from computemesh.security.dask_tls import MeshSecurity
        from computemesh.security.peer_verification import PeerVerifier
        from computemesh.utils.time import install_steady_clock

        install_steady_clock()
        close_network_on_fork(get_comm_sockets)
        multiprocessing_pickle.install()
        on_shuffle_disk_full(self._leave_full_disk)
        settings = self._settings
        # Whatever runs here runs for others: it must not find the identity of this machine's owner.
        os.environ[HOME_VARIABLE] = str(Path(settings.local_directory, "nobodys-home"))
        # The memory monitor would otherwise undo a pause that the agent or scheduler ordered.
        dask.config.set({"distributed.worker.memory.pause": False})
        if settings.spill:
            dask.config.set({"distributed.worker.memory.max-spill": settings.spill})
        if settings.credentials is not None:
            self._held = InMemoryIdentity(Path(settings.local_directory, "identity"), settings.credentials)
        verifier = PeerVerifier(Allowlist(), self._refused)
        security = MeshSecurity(self._held.identity if self._held else load_identity(Path(settings.identity)), verifier)
        guard = RpcAuthorizer("worker", self._refused)
        if settings.movable:
            self._movables = Movables(Path(settings.movable), self._channel.notify)
        self._capsules = capsules = CapsulePlugin(confinement=settings.confinement, movables=self._movables)
        lasting = (capsules, TaskLogPlugin())
        kept = DetachedTasks(capsules.end)
        while True:
            try:
                worker, lost = self._new_worker(
                    security, guard, lasting, KEPT_SECONDS if kept.pending else START_SECONDS
                )
                kept.attach(worker)
                if self._worker is None:
                    self._listen_to_agent(verifier)
                self._worker = worker
                await worker
            except Exception as error:
                if kept.pending:
                    logger.info("what ran here is of no use any more: %s", error)
                    return SCHEDULER_LOST
                logger.exception("the worker cannot start")
                self._channel.notify(WorkerFailed(text=f"{type(error).__name__}: {error}"))
                return CANNOT_START
            kept.start_timeout(worker)
            self._channel.notify(WorkerReady(address=worker.address))
            if not await self._serves(worker, lost):
                return await self._leave(worker)
            logger.warning("the connection to the scheduler at %s has ended", settings.scheduler)
            if await has_scheduler_exited(settings.scheduler) or not await kept.detach(worker):
                await asyncio.to_thread(capsules.close)
                return SCHEDULER_LOST
            logger.info("what runs goes on, and another worker answers for it")

    def _new_worker(
        self, security: Any, guard: Any, lasting: Iterable[Any], patience: float
    ) -> tuple[Any, asyncio.Event]:
        """Return a worker that is not registered yet, and what tells that it has lost its scheduler.

        `lasting` are the plugins that each worker of this process takes over from the one before.
        """
        from distributed import Worker

        from computemesh.node_agent.worker.dask_compat import intercept_close, isolate_deserialization_errors
        from computemesh.node_agent.worker.quorum import ComparisonPlugin, DigestPlugin

        settings = self._settings
        worker = Worker(
            settings.scheduler,
            name=settings.name,
            nthreads=settings.nthreads,
            memory_limit=settings.memory_limit,
            local_directory=settings.local_directory,
            host=settings.host,
            protocol="tls://",
            security=security,
            dashboard=False,
            death_timeout=patience,
            plugins=[*lasting, DigestPlugin(), ComparisonPlugin()],  # type: ignore[arg-type]
        )
        # Dask opens a plain HTTP port even when its dashboard is off.
        worker.start_http_server = lambda *_, **__: None  # type: ignore[method-assign]
        guard.install(worker)
        isolate_deserialization_errors(worker)
        return worker, intercept_close(worker)

    async def _serves(self, worker: Any, lost: asyncio.Event) -> bool:
        """Return once it is told to retire, or has lost its scheduler; True for the latter."""
        closing = asyncio.ensure_future(lost.wait())
        watching = asyncio.ensure_future(self._say_when_busy(worker))
        retire = asyncio.ensure_future(self._retire.wait())
        await asyncio.wait({closing, retire}, return_when=asyncio.FIRST_COMPLETED)
        watching.cancel()
        retire.cancel()
        return closing.done()

    async def _leave(self, worker: Any) -> int:
        from distributed.core import Status

        worker.status = Status.closing_gracefully  # the scheduler sends nothing new and lets others take the queue
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FINISH_SECONDS):
                while worker.state.executing or worker.state.long_running:  # noqa: ASYNC110 - Dask has no event
                    await asyncio.sleep(0.05)
        with contextlib.suppress(TimeoutError):
            # A shuffle that came to nothing may never end.
            async with asyncio.timeout(FINISH_SECONDS):
                await worker.close(reason="retired by its agent", executor_wait=False)
        return self._ends_with

    def _leave_full_disk(self) -> None:
        self._ends_with = DISK_FULL
        self._retire.set()

    def _refused(self, kind: str, peer: str, text: str) -> None:
        logger.warning("%s: %s: %s", kind, peer, text)
        self._channel.notify(NodeEvent(kind=kind, text=f"{peer}: {text}", data={"peer": peer}))

    def _listen_to_agent(self, verifier: PeerVerifier) -> None:
        from computemesh.node_agent.worker.preemption import pause_and_requeue, resume_worker

        loop = asyncio.get_running_loop()

        def obey(message: Message) -> None:
            match message:
                case AllowlistUpdate() as update:
                    verifier.update(update)
                case Pause():
                    # At once: a worker that could not answer in time finds the next order right behind this one.
                    count = pause_and_requeue(self._worker)
                    self._handing = loop.create_task(self._say_held(self._worker, count))
                case Resume():
                    resume_worker(self._worker)
                case CertificateRenewed(certificate=certificate, key=key):
                    if self._held is not None:
                        self._held.renew(certificate, key)
                case ProcessStarted() | ProcessExited() as said if self._movables is not None:
                    self._movables.hear(said)
                case ListTaskProcesses() if self._capsules is not None:
                    self._channel.notify(TaskProcessList(processes=self._capsules.places()))
                case SetMigratableDefault(enabled=every) if self._capsules is not None:
                    self._capsules.every_task.movable = every
                case Retire():
                    self._retire.set()

        thread = threading.Thread(target=_read_orders, args=(self._channel, loop, obey), name="agent", daemon=True)
        thread.start()

    async def _say_held(self, worker: Any, count: int) -> None:
        from computemesh.node_agent.worker.preemption import flush_messages

        await flush_messages(worker)
        self._channel.notify(Paused(requeued=count))

    async def _say_when_busy(self, worker: Any) -> None:
        said = -1
        while True:
            tasks = len(worker.state.executing) + len(worker.state.long_running)
            if tasks != said:
                said = tasks
                self._channel.notify(WorkerBusy(tasks=tasks))
            await asyncio.sleep(1)


def _read_orders(channel: Channel, loop: asyncio.AbstractEventLoop, obey: Callable[[Message], None]) -> None:
    """Read what the agent says; the end of it is the agent's end, and ours."""
    for incoming in channel:
        loop.call_soon_threadsafe(obey, incoming.message)
    os._exit(1)


if __name__ == "__main__":
    main()
