"""Runs the Dask worker inside the worker process.

The process exits when it loses the agent. It also exits when it loses the scheduler, unless it has tasks to reattach:
the agent decides when and where to reconnect.

To *reattach* a task is to keep it running while the worker registers with the scheduler again (see `reconnect`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from pathlib import Path
from typing import NoReturn

import dask.config
from distributed import Worker
from distributed.core import Status

from computemesh.node_agent.executors.process.migratable import MigratableProcessClient
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
from computemesh.node_agent.platforms.descriptors import close_network_on_fork
from computemesh.node_agent.worker import dask_compat
from computemesh.node_agent.worker.config import RETIRE_TIMEOUT, WorkerConfig, WorkerExit
from computemesh.node_agent.worker.credentials import InMemoryIdentity
from computemesh.node_agent.worker.preemption import flush_messages, pause_and_requeue, resume_worker
from computemesh.node_agent.worker.quorum import ComparisonPlugin, DigestPlugin
from computemesh.node_agent.worker.reconnect import DetachedTasks, has_scheduler_exited
from computemesh.node_agent.worker.task_logs import TaskLogPlugin
from computemesh.protocol import worker as messages
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.channel import Channel
from computemesh.runtime import multiprocessing_pickle
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.credentials import HOME_VARIABLE, load_identity
from computemesh.security.dask_authorization import RpcAuthorizer
from computemesh.security.dask_tls import MeshSecurity
from computemesh.security.peer_verification import PeerVerifier
from computemesh.utils.time import install_steady_clock

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT = 60.0
RECONNECT_TIMEOUT = 600.0
"""Seconds to reach the scheduler while there are tasks to reattach."""


async def run_worker(config: WorkerConfig, channel: Channel) -> NoReturn:
    """Set up this process, run the worker, and exit with a `WorkerExit` code."""
    install_steady_clock()
    close_network_on_fork(dask_compat.get_comm_sockets)
    multiprocessing_pickle.install()
    # Tasks must not pick up the credentials of the machine's owner.
    os.environ[HOME_VARIABLE] = str(Path(config.local_directory, "empty-home"))
    # The memory monitor would otherwise undo a pause that the agent or the scheduler requested.
    dask.config.set({"distributed.worker.memory.pause": False})
    if config.max_spill:
        dask.config.set({"distributed.worker.memory.max-spill": config.max_spill})
    code = await _WorkerProcess(config, channel).run()
    logging.shutdown()
    os._exit(code)  # closing the event loop would wait for threads that are still in a task


class _WorkerProcess:
    """The state that outlives a single `Worker`, which is replaced on each reconnect."""

    _worker: Worker

    def __init__(self, config: WorkerConfig, channel: Channel) -> None:
        self._config, self._channel = config, channel
        self._retiring = asyncio.Event()
        self._exit_code = WorkerExit.RETIRED
        self._credentials: InMemoryIdentity | None = None
        if config.credentials is not None:
            self._credentials = InMemoryIdentity(Path(config.local_directory, "identity"), config.credentials)
        identity = self._credentials.identity if self._credentials else load_identity(Path(config.identity_directory))
        self._verifier = PeerVerifier(Allowlist(), self._report_rejection)
        self._security = MeshSecurity(identity, self._verifier)
        self._authorizer = RpcAuthorizer("worker", self._report_rejection)
        directory = config.migration_directory
        self._migratable = MigratableProcessClient(Path(directory), channel.notify) if directory else None
        self._executor = ProcessExecutorPlugin(confinement=config.confinement, migratable=self._migratable)
        self._task_logs = TaskLogPlugin()

    async def run(self) -> WorkerExit:
        dask_compat.on_shuffle_disk_full(self._handle_disk_full)
        detached = DetachedTasks(self._executor.cancel)
        # Messages are handled on the event loop, so the first worker exists by then.
        loop = asyncio.get_running_loop()
        threading.Thread(target=self._read_messages, args=(loop,), name="agent", daemon=True).start()
        while True:
            try:
                worker = self._worker = self._create_worker(RECONNECT_TIMEOUT if detached.pending else CONNECT_TIMEOUT)
                disconnected = dask_compat.intercept_close(worker)
                detached.attach(worker)
                await worker
            except Exception as error:
                if detached.pending:
                    logger.info("Cannot reattach the running tasks: %s", error)
                    return WorkerExit.SCHEDULER_LOST
                logger.exception("The worker failed to start")
                self._channel.notify(messages.WorkerFailed(text=f"{type(error).__name__}: {error}"))
                return WorkerExit.START_FAILED
            detached.start_timeout(worker)
            self._channel.notify(messages.WorkerReady(address=worker.address))
            await self._serve(disconnected)
            if not disconnected.is_set():
                await self._retire()
                return self._exit_code
            logger.warning("Lost the connection to the scheduler at %s", self._config.scheduler)
            if await has_scheduler_exited(self._config.scheduler) or not await detached.detach(worker):
                await asyncio.to_thread(self._executor.close)
                return WorkerExit.SCHEDULER_LOST
            logger.info("Reconnecting to reattach the running tasks")

    def _create_worker(self, connect_timeout: float) -> Worker:
        config = self._config
        worker = Worker(
            config.scheduler,
            name=config.name,
            nthreads=config.nthreads,
            memory_limit=config.memory_limit,
            local_directory=config.local_directory,
            host=config.host,
            protocol="tls://",
            security=self._security,
            dashboard=False,
            death_timeout=connect_timeout,
            plugins=(self._executor, self._task_logs, DigestPlugin(), ComparisonPlugin()),
        )
        dask_compat.disable_http_server(worker)
        self._authorizer.install(worker)
        dask_compat.isolate_deserialization_errors(worker)
        return worker

    async def _serve(self, disconnected: asyncio.Event) -> None:
        """Report the task count until the worker disconnects or is asked to retire."""
        reporter = asyncio.create_task(self._report_task_count())
        waiters = [asyncio.create_task(event.wait()) for event in (disconnected, self._retiring)]
        await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        for task in (reporter, *waiters):
            task.cancel()

    async def _retire(self) -> None:
        # The scheduler then sends no more tasks and lets other workers steal the queued ones.
        self._worker.status = Status.closing_gracefully
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETIRE_TIMEOUT):
                while self._worker.state.all_running_tasks:  # noqa: ASYNC110 - Dask has no event for this
                    await asyncio.sleep(0.05)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETIRE_TIMEOUT):  # a failed shuffle can block closing forever
                await self._worker.close(reason="retired by its agent", executor_wait=False)

    def _handle_disk_full(self) -> None:
        self._exit_code = WorkerExit.DISK_FULL
        self._retiring.set()

    def _read_messages(self, loop: asyncio.AbstractEventLoop) -> None:
        for incoming in self._channel:
            loop.call_soon_threadsafe(self._handle_message, incoming.message)
        os._exit(1)  # the agent has exited

    def _handle_message(self, message: Message) -> None:
        match message:
            case AllowlistUpdate():
                self._verifier.update(message)
            case messages.Pause():
                # Pause synchronously: if this process was suspended first, `Resume` is already the next message.
                pause_and_requeue(self._worker)
                self._confirmation = asyncio.create_task(self._confirm_pause())
            case messages.Resume():
                resume_worker(self._worker)
            case messages.CertificateRenewed() if self._credentials is not None:
                self._credentials.renew(message.certificate, message.key)
            case messages.ProcessStarted() | messages.ProcessExited() if self._migratable is not None:
                self._migratable.handle_message(message)
            case messages.ListTaskProcesses():
                self._channel.notify(messages.TaskProcessList(processes=self._executor.list_processes()))
            case messages.SetMigratableDefault():
                self._executor.migration_defaults.enabled = message.enabled
            case messages.Retire():
                self._retiring.set()

    async def _confirm_pause(self) -> None:
        await flush_messages(self._worker)
        self._channel.notify(messages.Paused())

    async def _report_task_count(self) -> None:
        reported = None
        while True:
            if (count := len(self._worker.state.all_running_tasks)) != reported:
                reported = count
                self._channel.notify(messages.WorkerBusy(tasks=count))
            await asyncio.sleep(1)

    def _report_rejection(self, kind: str, peer: str, text: str) -> None:
        logger.warning("%s: %s: %s", kind, peer, text)
        self._channel.notify(NodeEvent(kind=kind, text=f"{peer}: {text}", data={"peer": peer}))
