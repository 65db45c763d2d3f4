"""Runs the Dask worker inside the worker process.

The process exits when it loses the agent. When it loses the scheduler, it waits until one responds. A new scheduler
adopts the worker (see `failover`). If the same scheduler responds, the process exits unless it has tasks to reattach.

To *reattach* a task is to keep it running while the worker registers with the scheduler again (see `reconnect`).
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import os
import sys
import threading
from pathlib import Path
from typing import Any, NoReturn

import dask.config
from distributed import Worker, metrics
from distributed.core import Status

from computemesh.net.failover import FAILOVER_ARGUMENT
from computemesh.node_agent.executors.process.migratable import MigratableProcessClient
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
from computemesh.node_agent.platforms.descriptors import close_network_on_fork
from computemesh.node_agent.worker import dask_compat
from computemesh.node_agent.worker.config import (
    COPY_TIMEOUT,
    CREDENTIALS_DIRECTORY,
    RETIRE_TIMEOUT,
    WorkerConfig,
    WorkerExit,
)
from computemesh.node_agent.worker.env_vars import EnvVarsPlugin
from computemesh.node_agent.worker.failover import WorkerFailover
from computemesh.node_agent.worker.preemption import flush_messages, pause_and_requeue, resume_worker
from computemesh.node_agent.worker.quorum import ComparisonPlugin, DigestPlugin
from computemesh.node_agent.worker.recall import RecallPlugin
from computemesh.node_agent.worker.reconnect import DetachedTasks
from computemesh.node_agent.worker.results import ResultPiecesPlugin
from computemesh.node_agent.worker.task_logs import TaskLogPlugin
from computemesh.node_agent.worker.workspace import WorkspacePlugin
from computemesh.protocol import worker as messages
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.channel import Channel
from computemesh.runtime import multiprocessing_pickle
from computemesh.runtime.cluster import CREDENTIALS_VARIABLE, add_package_directory
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.utils.time import install_steady_clock

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT = 60.0
RECONNECT_TIMEOUT = 600.0
"""Seconds to reach the scheduler while there are tasks to reattach."""
LOAD_REPORT_INTERVAL = 1.0
HANDOVER_POLL_INTERVAL = 0.01
"""Seconds between checks of the load while another cluster may be waiting for a slot."""


async def run_worker(config: WorkerConfig, channel: Channel) -> NoReturn:
    """Set up this process, run the worker, and exit with a `WorkerExit` code."""
    install_steady_clock()
    close_network_on_fork(dask_compat.get_comm_sockets)
    multiprocessing_pickle.install()
    # Tasks must not pick up the credentials of the machine's owner.
    os.environ[HOME_VARIABLE] = str(Path(config.local_directory, "empty-home"))
    if config.confinement is not None:
        add_package_directory(Path.home() / ".local")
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
    _closing: asyncio.Future[str]

    def __init__(self, config: WorkerConfig, channel: Channel) -> None:
        self._config, self._channel = config, channel
        self._retiring = asyncio.Event()
        self._exit_code = WorkerExit.RETIRED
        self._copy_results = False
        self._slots = config.slots
        self._slots_changed = asyncio.Event()
        self._registered = False
        self._credentials_directory = Path(config.local_directory, CREDENTIALS_DIRECTORY)
        save_cluster_credentials(self._credentials_directory, config.credentials)
        os.environ[CREDENTIALS_VARIABLE] = str(self._credentials_directory)
        self._security = ClusterSecurity(self._credentials_directory, self._report_rejection)
        self._security.verifier.revoke(config.revoked_nodes)
        directory = config.migration_directory
        self._migratable = MigratableProcessClient(Path(directory), channel.notify) if directory else None
        self._executor = ProcessExecutorPlugin(confinement=config.confinement, migratable=self._migratable)
        self._task_logs = TaskLogPlugin()
        self._workspace = WorkspacePlugin(sandboxed=config.confinement is not None)

    async def run(self) -> WorkerExit:
        dask_compat.on_shuffle_disk_full(self._handle_disk_full)
        self._workspace.enter()
        detached = DetachedTasks(self._executor.cancel)
        # Messages are handled on the event loop, so the first worker exists by then.
        loop = asyncio.get_running_loop()
        threading.Thread(target=self._read_messages, args=(loop,), name="agent", daemon=True).start()
        failover: WorkerFailover | None = None
        while True:
            try:
                worker = self._worker = self._create_worker(RECONNECT_TIMEOUT if detached.pending else CONNECT_TIMEOUT)
                self._closing = dask_compat.intercept_close(worker)
                previous, failover = failover, WorkerFailover(worker, worker.connection_args[FAILOVER_ARGUMENT])
                if previous is not None:
                    previous.resend_events(worker)
                detached.attach(worker)
                await worker
            except Exception as error:
                if detached.pending:
                    logger.info("Cannot reattach the running tasks: %s", error)
                    return WorkerExit.SCHEDULER_LOST
                if _is_connection_error(error):
                    logger.warning("Cannot register with the scheduler: %s", error.__cause__ or error)
                    return WorkerExit.SCHEDULER_LOST
                logger.exception("The worker failed to start")
                self._channel.notify(messages.WorkerFailed(text=f"{type(error).__name__}: {error}"))
                return WorkerExit.START_FAILED
            detached.start_timeout(worker)
            self._channel.notify(messages.WorkerReady(address=worker.address))
            lost_at = await self._serve(failover)
            if not (closing := self._closing).done():
                await self._retire()
                return self._exit_code
            if closing.result() not in dask_compat.CONNECTION_LOST_REASONS:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(worker.finished(), RETIRE_TIMEOUT)
                await asyncio.to_thread(self._executor.close)
                return WorkerExit.CLOSED
            if self._retiring.is_set() or not await detached.detach(worker, lost_at):
                await asyncio.to_thread(self._executor.close)
                return self._exit_code if self._retiring.is_set() else WorkerExit.SCHEDULER_LOST
            logger.info("Reconnecting to reattach the running tasks")

    def _create_worker(self, connect_timeout: float) -> Worker:
        config, self._registered = self._config, False
        worker = Worker(
            self._security.scheduler_address,
            name=config.name,
            nthreads=config.nthreads,
            memory_limit=config.memory_limit,
            local_directory=config.local_directory,
            host=config.host,
            protocol="tls://",
            security=self._security,
            dashboard=False,
            death_timeout=connect_timeout,
            plugins=(
                self._executor,
                self._task_logs,
                self._workspace,
                DigestPlugin(),
                ComparisonPlugin(),
                ResultPiecesPlugin(),
                EnvVarsPlugin(),
                RecallPlugin(),
            ),
        )
        dask_compat.disable_http_server(worker)
        # The scheduler must see all of the node's slots as threads, so the limit applies only after registering.
        dask_compat.on_registered(worker, self._handle_registration)
        dask_compat.isolate_deserialization_errors(worker)
        return worker

    def _handle_registration(self) -> None:
        self._registered = True
        self._set_slots(self._slots)

    def _set_slots(self, slots: int) -> None:
        self._slots = slots
        if self._registered:
            dask_compat.limit_running_tasks(self._worker, slots)
            self._slots_changed.set()

    async def _serve(self, failover: WorkerFailover) -> float:
        """Work until the worker is closed, removed or asked to retire. Return when its last connection ended."""
        schedulers = asyncio.create_task(self._serve_schedulers(failover))
        jobs = (self._retiring.wait(), self._report_load(), failover.follow_moves())
        tasks: list[asyncio.Task[Any]] = [schedulers, *map(asyncio.create_task, jobs)]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        return schedulers.result() if schedulers.done() else metrics.time()

    async def _serve_schedulers(self, failover: WorkerFailover) -> float:
        while await asyncio.shield(self._closing) in dask_compat.CONNECTION_LOST_REASONS:
            logger.warning("Lost the connection to the scheduler at %s", self._security.scheduler_address)
            lost_at = metrics.time()
            while True:
                if not await failover.wait_for_scheduler():
                    return lost_at
                if await failover.register():
                    break
            self._closing = dask_compat.intercept_close(self._worker)
            logger.info("Registered with the new scheduler at %s", self._security.scheduler_address)
        return metrics.time()

    async def _retire(self) -> None:
        if self._copy_results:
            self._set_slots(0)
            try:
                async with asyncio.timeout(COPY_TIMEOUT):
                    await self._worker.scheduler.retire_workers(workers=[self._worker.address], close_workers=False)
            except Exception as error:  # The scheduler recomputes the results.
                logger.warning("Cannot copy the results to other workers: %r", error)
        else:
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
            case messages.SetSlots():
                self._set_slots(message.slots)
            case messages.Pause():
                # Pause synchronously: if this process was suspended first, `Resume` is already the next message.
                pause_and_requeue(self._worker)
                self._confirmation = asyncio.create_task(self._confirm_pause())
            case messages.Resume():
                resume_worker(self._worker)
            case messages.UpdateCredentials():
                self._security.verifier.revoke(message.revoked_nodes)
                save_cluster_credentials(self._credentials_directory, message.credentials)
            case messages.AddLibrary():
                sys.path.append(message.directory)
            case messages.PackagesAdded():
                importlib.invalidate_caches()
            case messages.ProcessStarted() | messages.ProcessExited() if self._migratable is not None:
                self._migratable.handle_message(message)
            case messages.ListTaskProcesses():
                self._channel.notify(messages.TaskProcessList(processes=self._executor.list_processes()))
            case messages.SetTaskDefaults():
                self._executor.migration_defaults.enabled = message.migratable
                self._executor.processes_allowed = message.processes
            case messages.Retire():
                self._copy_results = message.copy_results
                self._retiring.set()

    async def _confirm_pause(self) -> None:
        await flush_messages(self._worker)
        self._channel.notify(messages.Paused())

    async def _report_load(self) -> None:
        state, reported = self._worker.state, None
        while True:
            occupied = max(self._slots, state.executing_count)
            load = messages.WorkerBusy(tasks=len(state.all_running_tasks), occupied_slots=occupied)
            if load != reported or self._slots_changed.is_set():
                self._channel.notify(reported := load)
            self._slots_changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HANDOVER_POLL_INTERVAL if occupied > self._slots else LOAD_REPORT_INTERVAL):
                    await self._slots_changed.wait()

    def _report_rejection(self, kind: str, peer: str, text: str) -> None:
        logger.warning("%s: %s: %s", kind, peer, text)
        self._channel.notify(NodeEvent(kind=kind, text=f"{peer}: {text}", data={"peer": peer}))


def _is_connection_error(error: BaseException) -> bool:
    """Return whether a failed start is due to the scheduler or the network, and not to the environment."""
    cause = error.__cause__ or error
    # The scheduler may not have noticed yet that the previous worker exited.
    return isinstance(error, OSError) or isinstance(cause, OSError) or "name taken" in str(cause)
