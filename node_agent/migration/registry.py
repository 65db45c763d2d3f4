"""The movable capsules that are on this machine: started for its worker, one kept ready, frozen and ended with it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import signal
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, TypeVar

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import WORKER_MOUNT, ContainerConfig
from computemesh.node_agent.migration.helper.client import HELPER_EXITED, HelperClient
from computemesh.node_agent.migration.helper.protocol import TaskExited
from computemesh.node_agent.migration.helper.settings import grant_access
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.platforms.processes import KILL
from computemesh.protocol.agent import MigrationStatus
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.worker import ProcessExited, ProcessStarted

logger = logging.getLogger("computemesh.node_agent")

T = TypeVar("T")
MIGRATED = "migrated"
"""What the worker hears of a capsule that goes on elsewhere."""
MAX_THREADS = 64


@dataclass(frozen=True, slots=True)
class AgentHooks:
    """What a carrier needs of its agent."""

    get_container: Callable[[], ContainerConfig | None]
    """The house for capsules of the worker that runs now; None while there is none."""
    get_host: Callable[[], str]
    """Under which address other nodes reach this one."""
    send_to_driver: Callable[[Message], bool]
    """Says whether it could be sent."""
    send_to_worker: Callable[[Message], None]
    track: Callable[[int], None]
    """Count this process and all below it as ours."""
    untrack: Callable[[int], None]
    apply_limits: Callable[[int], None]
    """A capsule's first process is there: hold it to what the worker is held to."""
    get_free_memory: Callable[[], int]
    """Bytes of the memory that is lent which nobody uses yet; takes a moment."""
    get_rate_limit: Callable[[], float]
    """Bits per second that the machine's owner lets tasks send; infinity: any."""


@dataclass
class ManagedProcess:
    """One that is here. Its `transfer_id` is that of the move that it is on."""

    name: str
    pid: int
    transfer_id: str = ""
    held: bool = False
    """It is stopped because it moves; nobody but the move may let it go on."""
    arrived: bool = False
    """It came from another node, and has not gone on yet."""
    post_copy_attempted: bool = False
    """It has tried to leave without its memory: should it be here yet, it takes that along the next time."""
    awaiting_pages: bool = False
    """It came without its memory, which follows it: till all is there the move is not over."""
    paused: bool = False
    """Somebody lets it stand still; that ends with its leaving for another node."""
    migrated: bool = False
    """It goes on at another node."""
    needs_gpu_restore: bool = False
    """What it has on GPUs may have been taken from it, to be saved."""
    last_status: MigrationStatus | None = None
    """What the driver was told of its move last."""
    image_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the move that uses the folder of its images: it may have to leave again before they are removed."""


def has_exited(pid: int) -> bool:
    """Return whether a process is gone, or waits to be."""
    return processes.get_process_state(pid) in "ZXx"


def check_alive(process: ManagedProcess) -> None:
    """Let a capsule that has just come pass.

    Raises:
        MigrationError: it has ended already, and that was told before it was known.
    """
    if has_exited(process.pid):
        raise MigrationError("it ended as it arrived")


class ProcessRegistry:
    """The capsules of one agent; all methods are called on its loop."""

    def __init__(self, agent: AgentHooks, random: Random) -> None:
        self._agent, self._random = agent, random
        self.available = False
        """Whether the migration self-test has passed."""
        self.privileged = False
        """Whether the agent runs as root."""
        self.processes: dict[str, ManagedProcess] = {}
        self.removing: Counter[str] = Counter()
        """Names whose last capsule here is not all gone yet."""
        self.suspended = False
        self._warm: ManagedProcess | None = None
        self._refilling = False
        self._helper: HelperClient | None = None
        self._threads = ThreadPoolExecutor(MAX_THREADS, thread_name_prefix="carrier")
        self._tasks: set[asyncio.Task[None]] = set()

    def list_processes(self) -> list[ManagedProcess]:
        """Return all capsules, the one that waits too."""
        return [*self.processes.values(), *([self._warm] if self._warm is not None else [])]

    # ------------------------------------------------------------ for the worker

    async def start(self, name: str) -> None:
        """Give the worker a capsule in the folder `name`, and have the next one ready."""
        try:
            helper, (warm, self._warm) = self.get_helper(), (self._warm, None)
            if warm is not None:
                await self.run_in_thread(helper.rename, warm.name, name)
                warm.name = name
            self.processes[name] = warm or await self._launch(helper, name)
        except MigrationError as error:
            self._agent.send_to_worker(ProcessExited(name=name, code=1, text=str(error)))
            return
        self._agent.send_to_worker(ProcessStarted(name=name))
        if has_exited(self.processes[name].pid):
            # Its end may have been told before it was known here.
            self._on_exit(TaskExited(name, 1, 0.0), "it ended as it started")
        await self._refill()

    async def _launch(self, helper: HelperClient, name: str) -> ManagedProcess:
        process = ManagedProcess(name, await self.run_in_thread(helper.launch, name))
        self._agent.apply_limits(process.pid)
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
            logger.warning("no movable capsule is ready: %s", error)
        finally:
            self._refilling = False

    def signal(self, name: str, signum: int) -> None:
        """Interrupt a capsule's task, or end the capsule."""
        process = self.processes.get(name)
        if signum == KILL:
            self.create_task(self.remove(name))
        elif process is not None and signum == signal.SIGINT and self._helper is not None:
            self._helper.interrupt(name)

    def remove(self, name: str) -> Coroutine[Any, Any, None]:
        """End a capsule, and remove all that is left of it; until then nothing else may have its name."""
        self.removing[name] += 1
        return self._remove(name)

    async def _remove(self, name: str) -> None:
        try:
            await self._remove_all_of(name)
        finally:
            self.removing -= Counter([name])

    async def _remove_all_of(self, name: str) -> None:
        if self._helper is not None:
            with contextlib.suppress(MigrationError):
                await self.run_in_thread(self._helper.remove, name)
                return
        # The helper has ended, and all processes with it.
        container = self._agent.get_container()
        if container is not None:
            await self.run_in_thread(lambda: shutil.rmtree(Path(container.tasks_directory, name), ignore_errors=True))

    def finish_migration(self, process: ManagedProcess) -> None:
        """Let a capsule go on that a move had stopped, unless the machine's owner is there."""
        # What came may have to be said again; who stayed has nothing more to say.
        process.last_status = process.last_status if process.arrived else None
        process.transfer_id = process.transfer_id if process.awaiting_pages else ""
        process.arrived = False
        self.release_hold(process)

    def release_hold(self, process: ManagedProcess) -> None:
        """Let a capsule go on that stood still to be saved, unless the machine's owner is there."""
        process.held = False
        if self.suspended or process.paused:
            self._suspend([process])
        else:
            self._resume(process)

    def set_paused(self, name: str, paused: bool) -> None:
        """Have a capsule stand still because somebody says so, or no longer; moves and the owner come first."""
        process = self.processes.get(name)
        if process is None:
            return
        process.paused = paused
        if not self.suspended and not process.held:
            if paused:
                self._suspend([process])
            else:
                self._resume(process)

    def _suspend(self, processes: Iterable[ManagedProcess]) -> None:
        if self._helper is not None:  # with it all capsules have ended
            for process in processes:
                self._helper.suspend(process.name)

    def _resume(self, process: ManagedProcess) -> None:
        if self._helper is not None:
            self._helper.resume(process.name)
            if process.needs_gpu_restore:
                process.needs_gpu_restore = False
                self.create_task(self._restore_gpu(self._helper, process))

    def kill(self, process: ManagedProcess) -> None:
        """End a capsule's processes."""
        if self._helper is not None:
            self._helper.kill(process.name)

    async def _restore_gpu(self, helper: HelperClient, process: ManagedProcess) -> None:
        try:
            await self.run_in_thread(helper.restore_gpu, process.name)
        except MigrationError as error:
            # It would wait for its GPU for ever; so it begins anew.
            helper.kill(process.name)
            self._on_exit(TaskExited(process.name, -KILL, 0.0), f"it did not get its GPU back: {error}")

    # ------------------------------------------------------------ for the machine's owner

    def suspend(self) -> None:
        """Stop all at once; those that move stand still already."""
        self.suspended = True
        self._suspend(process for process in self.list_processes() if not process.held)

    def resume(self) -> None:
        """Let all go on but those that move."""
        self.suspended = False
        for process in self.list_processes():
            if not process.held and not process.paused:
                self._resume(process)
        if self.processes:
            self.create_task(self._refill())

    # ------------------------------------------------------------ the helper

    def get_helper(self) -> HelperClient:
        """Return the helper of the worker that runs now, started when it is first needed.

        Raises:
            MigrationError: there is no worker, or no CRIU.
        """
        if self._helper is not None:
            return self._helper
        container = self._agent.get_container()
        if container is None or not self.available:
            raise MigrationError("this machine moves no tasks now")
        loop = asyncio.get_running_loop()

        def call_soon(function: Callable[..., None], *arguments: object) -> None:
            with contextlib.suppress(RuntimeError):  # the agent has ended
                loop.call_soon_threadsafe(function, *arguments)

        try:
            # What users upload lies there.
            for bind in container.binds:
                if bind.target == WORKER_MOUNT:
                    grant_access(Path(bind.source), container.uid, os.R_OK | os.X_OK)
        except OSError as error:
            logger.warning("tasks that may travel do not see modules that are uploaded: %s", error)
        helper = self._helper = HelperClient(
            container,
            self.privileged,
            on_ready=lambda ready: call_soon(self._agent.track, ready.pid),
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
            self._agent.send_to_driver(NodeEvent(kind="disk-exceeded", text=text, data={"bytes": exited.disk_usage}))
        if process is not None:
            text = MIGRATED if process.migrated else reason or exited.reason
            self._agent.send_to_worker(
                ProcessExited(name=exited.name, code=exited.returncode, cpu=exited.cpu_seconds, text=text)
            )
            self.create_task(self.remove(exited.name))

    def _on_helper_exit(self, helper: HelperClient) -> None:
        """The helper has ended; unless that was our wish, end what it has left to us, and tell the worker."""
        if self._helper is not helper:
            return
        logger.warning("The migration helper has exited. Its tasks will be restarted.")
        self._helper = None
        self._agent.untrack(helper.pid)
        for process in self.list_processes():
            with contextlib.suppress(OSError):
                os.kill(process.pid, KILL)
            # No task is to blame: theirs begin anew.
            self._on_exit(TaskExited(process.name, -KILL, 0.0), HELPER_EXITED)

    async def kill_all(self) -> None:
        """End all: their worker has ended."""
        helper, self._helper = self._helper, None
        if helper is not None:
            await self.run_in_thread(helper.close)
            self._agent.untrack(helper.pid)
        self.processes.clear()
        self._warm, self.suspended = None, False

    async def close(self) -> None:
        """End for good."""
        await self.kill_all()
        for task in self._tasks:
            task.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    # ------------------------------------------------------------ work beside the loop

    def create_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Do something in the background."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("movable capsules: %s: %s", type(error).__name__, error, exc_info=error)

    async def run_in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Wait for something that blocks."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, function, *arguments)
