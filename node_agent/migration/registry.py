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
from computemesh.node_agent.migration.container.mounts import WORKER, House
from computemesh.node_agent.migration.helper.client import HELPER_EXITED, HelperClient
from computemesh.node_agent.migration.helper.protocol import TaskExited
from computemesh.node_agent.migration.helper.settings import grant_access
from computemesh.node_agent.platforms import processes as reins
from computemesh.node_agent.platforms.processes import KILL
from computemesh.protocol.agent import MigrationStatus
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.worker import ProcessExited, ProcessStarted

logger = logging.getLogger("computemesh.node_agent")

Answer = TypeVar("Answer")
MOVED = "moved"
"""What the worker hears of a capsule that goes on elsewhere."""
MOST_THREADS = 64


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a carrier needs of its agent."""

    house: Callable[[], House | None]
    """The house for capsules of the worker that runs now; None while there is none."""
    host: Callable[[], str]
    """Under which address other nodes reach this one."""
    to_driver: Callable[[Message], bool]
    """Says whether it could be sent."""
    to_worker: Callable[[Message], None]
    follow: Callable[[int], None]
    """Count this process and all below it as ours."""
    forget: Callable[[int], None]
    joins: Callable[[int], None]
    """A capsule's first process is there: hold it to what the worker is held to."""
    room: Callable[[], int]
    """Bytes of the memory that is lent which nobody uses yet; takes a moment."""
    rate: Callable[[], float]
    """Bits per second that the machine's owner lets tasks send; infinity: any."""


@dataclass
class Capsule:
    """One that is here. Its `transfer_id` is that of the move that it is on."""

    name: str
    pid: int
    transfer_id: str = ""
    still: bool = False
    """It is stopped because it moves; nobody but the move may let it go on."""
    arrived: bool = False
    """It came from another node, and has not gone on yet."""
    heavy: bool = False
    """It has tried to leave without its memory: should it be here yet, it takes that along the next time."""
    follows: bool = False
    """It came without its memory, which follows it: till all is there the move is not over."""
    paused: bool = False
    """Somebody lets it stand still; that ends with its leaving for another node."""
    moved: bool = False
    """It goes on at another node."""
    graphics: bool = False
    """What it has on GPUs may have been taken from it, to be saved."""
    said: MigrationStatus | None = None
    """What the driver was told of its move last."""
    images: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the move that uses the folder of its images: it may have to leave again before they are removed."""


def has_ended(process: int) -> bool:
    """Return whether a process is gone, or waits to be."""
    return reins.get_process_state(process) in "ZXx"


def must_live(capsule: Capsule) -> None:
    """Let a capsule that has just come pass.

    Raises:
        MigrationError: it has ended already, and that was told before it was known.
    """
    if has_ended(capsule.pid):
        raise MigrationError("it ended as it arrived")


class Stock:
    """The capsules of one agent; all methods are called on its loop."""

    def __init__(self, around: Surroundings, random: Random) -> None:
        self._around, self._random = around, random
        self.available = False
        """Whether the migration self-test has passed."""
        self.privileged = False
        """Whether the agent runs as root."""
        self.capsules: dict[str, Capsule] = {}
        self.removing: Counter[str] = Counter()
        """Names whose last capsule here is not all gone yet."""
        self.held = False
        self._spare: Capsule | None = None
        self._stocking = False
        self._helper: HelperClient | None = None
        self._threads = ThreadPoolExecutor(MOST_THREADS, thread_name_prefix="carrier")
        self._tasks: set[asyncio.Task[None]] = set()

    def everyone(self) -> list[Capsule]:
        """Return all capsules, the one that waits too."""
        return [*self.capsules.values(), *([self._spare] if self._spare is not None else [])]

    # ------------------------------------------------------------ for the worker

    async def start(self, name: str) -> None:
        """Give the worker a capsule in the folder `name`, and have the next one ready."""
        try:
            helper, (spare, self._spare) = self.helper(), (self._spare, None)
            if spare is not None:
                await self.in_thread(helper.rename, spare.name, name)
                spare.name = name
            self.capsules[name] = spare or await self._launched(helper, name)
        except MigrationError as error:
            self._around.to_worker(ProcessExited(name=name, code=1, text=str(error)))
            return
        self._around.to_worker(ProcessStarted(name=name))
        if has_ended(self.capsules[name].pid):
            # Its end may have been told before it was known here.
            self._ended(TaskExited(name, 1, 0.0), "it ended as it started")
        await self._refill()

    async def _launched(self, helper: HelperClient, name: str) -> Capsule:
        capsule = Capsule(name, await self.in_thread(helper.launch, name))
        self._around.joins(capsule.pid)
        if self.held:
            helper.suspend(name)
        return capsule

    async def _refill(self) -> None:
        if self._spare is not None or self._stocking or self.held:
            return
        self._stocking = True
        try:
            self._spare = await self._launched(self.helper(), f"m-{self._random.getrandbits(32):08x}")
        except MigrationError as error:
            logger.warning("no movable capsule is ready: %s", error)
        finally:
            self._stocking = False

    def signal(self, name: str, number: int) -> None:
        """Interrupt a capsule's task, or end the capsule."""
        capsule = self.capsules.get(name)
        if number == KILL:
            self.begin(self.remove(name))
        elif capsule is not None and number == signal.SIGINT and self._helper is not None:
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
                await self.in_thread(self._helper.remove, name)
                return
        # The helper has ended, and all processes with it.
        house = self._around.house()
        if house is not None:
            await self.in_thread(lambda: shutil.rmtree(Path(house.tasks, name), ignore_errors=True))

    def go_on(self, capsule: Capsule) -> None:
        """Let a capsule go on that a move had stopped, unless the machine's owner is there."""
        # What came may have to be said again; who stayed has nothing more to say.
        capsule.said = capsule.said if capsule.arrived else None
        capsule.transfer_id = capsule.transfer_id if capsule.follows else ""
        capsule.arrived = False
        self.let_run(capsule)

    def let_run(self, capsule: Capsule) -> None:
        """Let a capsule go on that stood still to be saved, unless the machine's owner is there."""
        capsule.still = False
        if self.held or capsule.paused:
            self._freeze([capsule])
        else:
            self._thaw(capsule)

    def pause(self, name: str, paused: bool) -> None:
        """Have a capsule stand still because somebody says so, or no longer; moves and the owner come first."""
        capsule = self.capsules.get(name)
        if capsule is None:
            return
        capsule.paused = paused
        if not self.held and not capsule.still:
            if paused:
                self._freeze([capsule])
            else:
                self._thaw(capsule)

    def _freeze(self, capsules: Iterable[Capsule]) -> None:
        if self._helper is not None:  # with it all capsules have ended
            for capsule in capsules:
                self._helper.suspend(capsule.name)

    def _thaw(self, capsule: Capsule) -> None:
        if self._helper is not None:
            self._helper.resume(capsule.name)
            if capsule.graphics:
                capsule.graphics = False
                self.begin(self._give_back_graphics(self._helper, capsule))

    def kill(self, capsule: Capsule) -> None:
        """End a capsule's processes."""
        if self._helper is not None:
            self._helper.kill(capsule.name)

    async def _give_back_graphics(self, helper: HelperClient, capsule: Capsule) -> None:
        try:
            await self.in_thread(helper.restore_gpu, capsule.name)
        except MigrationError as error:
            # It would wait for its GPU for ever; so it begins anew.
            helper.kill(capsule.name)
            self._ended(TaskExited(capsule.name, -KILL, 0.0), f"it did not get its GPU back: {error}")

    # ------------------------------------------------------------ for the machine's owner

    def freeze(self) -> None:
        """Stop all at once; those that move stand still already."""
        self.held = True
        self._freeze(capsule for capsule in self.everyone() if not capsule.still)

    def thaw(self) -> None:
        """Let all go on but those that move."""
        self.held = False
        for capsule in self.everyone():
            if not capsule.still and not capsule.paused:
                self._thaw(capsule)
        if self.capsules:
            self.begin(self._refill())

    # ------------------------------------------------------------ the helper

    def helper(self) -> HelperClient:
        """Return the helper of the worker that runs now, started when it is first needed.

        Raises:
            MigrationError: there is no worker, or no CRIU.
        """
        if self._helper is not None:
            return self._helper
        house = self._around.house()
        if house is None or not self.available:
            raise MigrationError("this machine moves no tasks now")
        loop = asyncio.get_running_loop()

        def later(act: Callable[..., None], *arguments: object) -> None:
            with contextlib.suppress(RuntimeError):  # the agent has ended
                loop.call_soon_threadsafe(act, *arguments)

        try:
            # What users upload lies there.
            for bind in house.binds:
                if bind.target == WORKER:
                    grant_access(Path(bind.source), house.user, os.R_OK | os.X_OK)
        except OSError as error:
            logger.warning("tasks that may travel do not see modules that are uploaded: %s", error)
        helper = self._helper = HelperClient(
            house,
            self.privileged,
            on_ready=lambda ready: later(self._around.follow, ready.pid),
            on_task_exit=lambda end: later(self._ended, end),
            on_close=lambda: later(self._lost, helper),
        )
        return helper

    def _ended(self, end: TaskExited, why: str = "") -> None:
        if self._spare is not None and self._spare.name == end.name:
            self._spare = None
            return
        capsule = self.capsules.pop(end.name, None)
        if end.disk_usage:
            text = f"Migratable tasks used {end.disk_usage / 1e9:.2f} GB of disk space. The largest one was killed."
            logger.warning("%s", text)
            self._around.to_driver(NodeEvent(kind="disk-exceeded", text=text, data={"bytes": end.disk_usage}))
        if capsule is not None:
            text = MOVED if capsule.moved else why or end.reason
            self._around.to_worker(ProcessExited(name=end.name, code=end.returncode, cpu=end.cpu_seconds, text=text))
            self.begin(self.remove(end.name))

    def _lost(self, helper: HelperClient) -> None:
        """The helper has ended; unless that was our wish, end what it has left to us, and tell the worker."""
        if self._helper is not helper:
            return
        logger.warning("The migration helper has exited. Its tasks will be restarted.")
        self._helper = None
        self._around.forget(helper.pid)
        for capsule in self.everyone():
            with contextlib.suppress(OSError):
                os.kill(capsule.pid, KILL)
            # No task is to blame: theirs begin anew.
            self._ended(TaskExited(capsule.name, -KILL, 0.0), HELPER_EXITED)

    async def end(self) -> None:
        """End all: their worker has ended."""
        helper, self._helper = self._helper, None
        if helper is not None:
            await self.in_thread(helper.close)
            self._around.forget(helper.pid)
        self.capsules.clear()
        self._spare, self.held = None, False

    async def close(self) -> None:
        """End for good."""
        await self.end()
        for task in self._tasks:
            task.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    # ------------------------------------------------------------ work beside the loop

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Do something in the background."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("movable capsules: %s: %s", type(error).__name__, error, exc_info=error)

    async def in_thread(self, act: Callable[..., Answer], *arguments: Any) -> Answer:
        """Wait for something that blocks."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, act, *arguments)
