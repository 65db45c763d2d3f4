"""Lifecycle of one cluster's migratable task processes.

See `computemesh.node_agent.migration` for the terms *helper*, *post-copy* and *adopt*.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import TypeVar, TypeVarTuple

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import WORKER_MOUNT, ContainerConfig
from computemesh.node_agent.migration.helper.client import HELPER_EXITED, HelperClient
from computemesh.node_agent.migration.helper.protocol import HelperReady, TaskExited
from computemesh.node_agent.migration.helper.settings import grant_access
from computemesh.node_agent.platforms.processes import KILL, get_process_state
from computemesh.protocol.agent import MigrationStatus
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.worker import ProcessExited, ProcessStarted
from computemesh.utils.directories import remove_tree
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

T = TypeVar("T")
Args = TypeVarTuple("Args")
MIGRATED = "migrated"
"""Exit reason for a process that continues on another node."""
NO_WORKER = "the cluster has no worker for migratable tasks on this node"
MAX_THREADS = 64


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """Callbacks to the agent that are the same for all clusters."""

    send_to_driver: Callable[[Message], bool]
    """Returns False if the driver is disconnected."""
    get_rate_limit: Callable[[], float]
    """Returns the owner's bandwidth limit in bits per second, or infinity."""


@dataclass(frozen=True, slots=True)
class AllocationHooks:
    """The container configuration for one run of a worker, and callbacks to its allocation."""

    container: ContainerConfig
    send_to_worker: Callable[[Message], None]
    track: Callable[[int], None]
    """Counts a process tree toward the allocation's resource usage."""
    untrack: Callable[[int], None]
    apply_limits: Callable[[int], None]
    """Applies the allocation's resource limits to a process."""
    get_free_memory: Callable[[], int]
    """Returns the unused bytes of the allocation's memory. Blocks."""
    list_packages: Callable[[], Mapping[str, str]]
    """Returns the version of each package in the allocation's environment. Blocks."""


@dataclass
class ManagedProcess:
    """State of a migratable task process. `transfer_id` is set during a migration."""

    name: str
    pid: int
    transfer_id: str = ""
    held: bool = False
    """Suspended by a migration or snapshot. Nothing else may resume it."""
    arrived: bool = False
    """Restored on this node, but not yet adopted by the worker."""
    post_copy_attempted: bool = False
    """If set, a retry from this node transfers all memory before the handoff (see `transfer.protocol`)."""
    awaiting_pages: bool = False
    """An incoming post-copy migration is incomplete."""
    paused: bool = False
    """Paused by a user. The pause does not carry over to another node."""
    migrated: bool = False
    """Replaced by a copy on another node."""
    needs_gpu_restore: bool = False
    """A dump may have moved the GPU state to host memory."""
    last_status: MigrationStatus | None = None
    """Sent again when the driver reconnects."""
    image_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Guards the CRIU image directory. A migration can start before the previous one has cleaned up."""


def has_exited(pid: int) -> bool:
    """Return whether a process is gone or a zombie."""
    return get_process_state(pid) in "ZXx"


def check_alive(process: ManagedProcess) -> None:
    """Raise `MigrationError` if a restored process exited before it was registered."""
    if has_exited(process.pid):
        raise MigrationError("the process exited right after it was restored")


def _share_uploads(container: ContainerConfig, uid: int) -> None:
    """Let tasks read the worker's directory, which contains the modules from `Client.upload_file`."""
    try:
        for bind in container.binds:
            if bind.target == WORKER_MOUNT:
                grant_access(Path(bind.source), uid, os.R_OK | os.X_OK)
    except OSError as error:
        logger.warning("Migratable tasks cannot access uploaded modules: %s", error)


class ProcessRegistry:
    """Starts, suspends and kills processes through the helper. Call its methods on the agent's event loop."""

    def __init__(self, node: NodeHooks, random: Random) -> None:
        self._node, self._random = node, random
        self.allocation: AllocationHooks | None = None
        """Set while the cluster has a worker that supports migration."""
        self.privileged = hasattr(os, "geteuid") and os.geteuid() == 0
        """Whether the agent runs as root."""
        self.processes: dict[str, ManagedProcess] = {}
        self.removing: Counter[str] = Counter()
        """Pending removals by process name."""
        self.suspended = False
        self._throttled = False
        self._warm: ManagedProcess | None = None  # An idle process, started in advance for the next task.
        self._refilling = False
        self._helper: HelperClient | None = None
        self._threads = ThreadPoolExecutor(MAX_THREADS, thread_name_prefix="migration")
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def idle(self) -> bool:
        """Whether there is neither a worker nor any background work."""
        return self.allocation is None and not self._tasks

    def get_allocation(self) -> AllocationHooks:
        """Return the allocation, or raise `MigrationError` if it has no worker."""
        if self.allocation is None:
            raise MigrationError(NO_WORKER)
        return self.allocation

    def send_to_worker(self, message: Message) -> None:
        """Send a message to the worker, if there is one."""
        if self.allocation is not None:
            self.allocation.send_to_worker(message)

    def list_processes(self) -> list[ManagedProcess]:
        """Return all processes, including the warm one."""
        return [*self.processes.values(), *([self._warm] if self._warm is not None else [])]

    async def start(self, name: str) -> None:
        """Give the worker a process called `name`, and start a warm process for the next task."""
        try:
            helper = self.get_helper()
            warm, self._warm = self._warm, None
            if warm is not None:
                try:
                    await self.run_in_thread(helper.rename, warm.name, name)
                except MigrationError:
                    # A process outside the registry would not be suspended for the owner.
                    await self.remove(warm.name)
                    raise
                if self.suspended:
                    helper.suspend(name)
                warm.name = name
            self.processes[name] = warm or await self._launch(helper, name)
        except MigrationError as error:
            self.send_to_worker(ProcessExited(name=name, code=1, text=str(error)))
            return
        self.send_to_worker(ProcessStarted(name=name))
        if has_exited(self.processes[name].pid):
            # The exit notification may have arrived before the process was registered.
            self._on_exit(TaskExited(name, 1, 0.0), "the process exited during startup")
        await self._refill()

    async def _launch(self, helper: HelperClient, name: str) -> ManagedProcess:
        process = ManagedProcess(name, await self.run_in_thread(helper.launch, name))
        if self._helper is not helper:
            raise MigrationError(HELPER_EXITED)
        self.get_allocation().apply_limits(process.pid)
        if self.suspended:
            helper.suspend(name)
        return process

    async def _refill(self) -> None:
        if self._warm is not None or self._refilling or self.suspended:
            return
        self._refilling = True
        try:
            self._warm = await self._launch(self.get_helper(), f"m-{self._random.getrandbits(32):08x}")
        except MigrationError as error:
            logger.warning("Cannot start a warm migratable process: %s", error)
        finally:
            self._refilling = False

    def signal(self, name: str, signum: int) -> None:
        """Interrupt a task on SIGINT, or remove its process on SIGKILL. Other signals are ignored."""
        process = self.processes.get(name)
        if signum == KILL:
            self.create_task(self.remove(name))
        elif process is not None and signum == signal.SIGINT and self._helper is not None:
            self._helper.interrupt(name)

    def remove(self, name: str) -> Coroutine[object, None, None]:
        """Kill a process and delete its files. The name is reserved from this call until the coroutine finishes."""
        self.removing[name] += 1
        return self._remove(name)

    async def _remove(self, name: str) -> None:
        try:
            if self._helper is not None:
                with log_and_suppress(MigrationError):
                    await self.run_in_thread(self._helper.remove, name)
                    return
            # The processes exited with the helper, so only files remain.
            if self.allocation is not None:
                directory = Path(self.allocation.container.tasks_directory, name)
                await self.run_in_thread(lambda: remove_tree(directory))
        finally:
            self.removing -= Counter([name])

    def finish_migration(self, process: ManagedProcess) -> None:
        """Reset the migration state of a process that continues on this node, and release its hold."""
        # Only the target may have to resend its status.
        process.last_status = process.last_status if process.arrived else None
        process.transfer_id = process.transfer_id if process.awaiting_pages else ""
        process.arrived = False
        self.release_hold(process)

    def release_hold(self, process: ManagedProcess) -> None:
        """Resume a dumped or restored process, unless it is paused or the node is suspended."""
        process.held = False
        if self.suspended or self._throttled or process.paused:
            self._suspend([process])
        else:
            self._resume(process)

    def set_paused(self, name: str, paused: bool) -> None:
        """Pause or unpause a process for a user. A hold or a node suspension takes precedence."""
        process = self.processes.get(name)
        if process is None:
            return
        process.paused = paused
        if not self.suspended and not self._throttled and not process.held:
            if paused:
                self._suspend([process])
            else:
                self._resume(process)

    def _suspend(self, processes: Iterable[ManagedProcess]) -> None:
        if self._helper is not None:
            for process in processes:
                self._helper.suspend(process.name)

    def _resume(self, process: ManagedProcess) -> None:
        if self._helper is not None:
            self._helper.resume(process.name)
            if process.needs_gpu_restore:
                process.needs_gpu_restore = False
                self.create_task(self._restore_gpu(self._helper, process))

    def kill(self, process: ManagedProcess) -> None:
        """Kill all processes in a container."""
        if self._helper is not None:
            self._helper.kill(process.name)

    async def _restore_gpu(self, helper: HelperClient, process: ManagedProcess) -> None:
        try:
            await self.run_in_thread(helper.restore_gpu, process.name)
        except MigrationError as error:
            # The task would wait for its GPU forever, so it must restart.
            helper.kill(process.name)
            self._on_exit(TaskExited(process.name, -KILL, 0.0), f"cannot restore the GPU state: {error}")

    def suspend(self) -> None:
        """Suspend all processes. Held processes are suspended already."""
        self.suspended = True
        self._suspend(process for process in self.list_processes() if not process.held)

    def resume(self) -> None:
        """Resume the processes that are neither held nor paused."""
        self.suspended = False
        self.set_throttled(False)
        if self.processes:
            self.create_task(self._refill())

    def set_throttled(self, throttled: bool) -> None:
        """Stop or continue all processes for one phase of a duty cycle. Holds and pauses take precedence."""
        self._throttled = throttled
        processes = [process for process in self.list_processes() if not process.held and not process.paused]
        if throttled:
            self._suspend(processes)
        elif not self.suspended:
            for process in processes:
                self._resume(process)

    def get_helper(self) -> HelperClient:
        """Return the current worker's helper, connecting on first use. Raise `MigrationError` if there is none."""
        if self._helper is not None:
            return self._helper
        allocation, loop = self.get_allocation(), asyncio.get_running_loop()

        def call_soon(function: Callable[..., None], *arguments: object) -> None:
            with contextlib.suppress(RuntimeError):  # The event loop is closed.
                loop.call_soon_threadsafe(function, *arguments)

        def on_ready(ready: HelperReady) -> None:
            _share_uploads(allocation.container, ready.task_uid)  # This precedes the response to the first request.
            call_soon(allocation.track, ready.pid)

        helper = self._helper = HelperClient(
            allocation.container,
            self.privileged,
            on_ready=on_ready,
            on_task_exit=lambda exited: call_soon(self._on_exit, exited),
            on_close=lambda: call_soon(self._on_helper_exit, helper),
        )
        return helper

    def _on_exit(self, exited: TaskExited, reason: str = "") -> None:
        if self._warm is not None and self._warm.name == exited.name:
            self._warm = None
            return
        process = self.processes.pop(exited.name, None)
        if exited.disk_usage:
            text = f"Migratable tasks used {exited.disk_usage / 1e9:.2f} GB of disk space. The largest one was killed."
            logger.warning("%s", text)
            self._node.send_to_driver(NodeEvent(kind="disk-exceeded", text=text, data={"bytes": exited.disk_usage}))
        if process is not None:
            text = MIGRATED if process.migrated else reason or exited.reason
            self.send_to_worker(
                ProcessExited(name=exited.name, code=exited.returncode, cpu=exited.cpu_seconds, text=text)
            )
            self.create_task(self.remove(exited.name))

    def _on_helper_exit(self, helper: HelperClient) -> None:
        """Kill the processes of a helper that exited unexpectedly, and notify the worker."""
        if self._helper is not helper:
            return
        logger.warning("The migration helper has exited. Its tasks will be restarted.")
        self._helper = None
        self.get_allocation().untrack(helper.pid)
        for process in self.list_processes():
            with contextlib.suppress(OSError):
                os.kill(process.pid, KILL)
            # With a reason, the exit does not count as a failure of the task.
            self._on_exit(TaskExited(process.name, -KILL, 0.0), HELPER_EXITED)

    async def kill_all(self) -> None:
        """Detach the allocation and close the helper session, which kills all processes."""
        helper, allocation, self._helper, self.allocation = self._helper, self.allocation, None, None
        if helper is not None and allocation is not None:
            # The user's transfers can occupy all threads of `run_in_thread`.
            await asyncio.to_thread(helper.close)
            allocation.untrack(helper.pid)
        self.processes.clear()
        self._warm, self.suspended, self._throttled = None, False, False

    async def close(self) -> None:
        """Kill all processes and cancel background work."""
        await self.kill_all()
        for task in self._tasks:
            task.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def create_task(self, coroutine: Coroutine[object, None, None]) -> None:
        """Run a coroutine in the background until it finishes or the registry closes."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("A background migration operation failed", exc_info=error)

    async def run_in_thread(self, function: Callable[[*Args], T], *arguments: *Args) -> T:
        """Run a blocking function in the migration thread pool."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, function, *arguments)
