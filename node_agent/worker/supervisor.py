"""Keeps the node's worker process running: starts it, feeds it, restarts it, and never leaves anything of it behind."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import cast

from computemesh.node_agent.connection.backoff import BackOff
from computemesh.node_agent.connection.reconnect import addresses
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.migration import self_test as proving
from computemesh.node_agent.migration.container.mounts import CAPSULE, House, end_leftovers, house_of, seen_by_worker
from computemesh.node_agent.migration.manager import Carrier
from computemesh.node_agent.migration.registry import Surroundings
from computemesh.node_agent.monitor.accounting import Accounting, Member, used_below
from computemesh.node_agent.platforms.linux.cgroups import Group, Wanted, group_name, lowers_priority, make_group
from computemesh.node_agent.platforms.processes import (
    LINUX,
    children_of,
    cores_for,
    freeze,
    go_on,
    keep_to,
    kill_tree,
    thaw,
)
from computemesh.node_agent.resources.allocation import Share
from computemesh.node_agent.resources.bandwidth import BandwidthLimiter
from computemesh.node_agent.resources.cpu import CpuThrottle
from computemesh.node_agent.resources.memory_disk import Caps, is_full
from computemesh.node_agent.worker.__main__ import (
    CANNOT_START,
    DISK_FULL,
    FINISH_SECONDS,
    RETIRED,
    SCHEDULER_LOST,
    WorkerSettings,
)
from computemesh.node_agent.worker.credentials import read_credentials
from computemesh.protocol.agent import WORKER_DIED
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.channel import AsyncChannel
from computemesh.protocol.worker import (
    CertificateRenewed,
    ListTaskProcesses,
    Pause,
    Paused,
    ProcessRequest,
    Resume,
    Retire,
    SetMigratableDefault,
    TaskProcessList,
    WorkerBusy,
    WorkerFailed,
    WorkerReady,
    WorkerToAgent,
)
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.credentials import load_identity

logger = logging.getLogger("computemesh.node_agent")

# How a node's worker is started, and how it ended in words.


NODE = "COMPUTEMESH_NODE"
THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)
"""What numerical libraries read, so that they use what is lent and not the whole machine."""


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    """What does not change between two starts of the worker."""

    name: str
    identity: str
    share: Share
    memory: int
    sandbox: Sandbox
    dedicated: bool
    gpus: int | None = None
    """How many GPUs it may see; None: all."""

    def settings(self, scheduler: str, host: str, movable: str = "") -> WorkerSettings:
        """Return what a worker is told that registers with `scheduler` and listens on `host`.

        It sees capsules that travel in the folder `movable`; empty: there are none.
        """
        house = self.sandbox
        held = house.layer is not Layer.OFF
        return WorkerSettings(
            parent=1 if house.layer is Layer.BUBBLEWRAP else os.getpid(),
            name=self.name,
            scheduler=scheduler,
            identity=self.identity,
            nthreads=self.share.threads,
            memory_limit=self.memory,
            local_directory=house.local_directory,
            host=host,
            dedicated=self.dedicated,
            lower_priority=lowers_priority(),
            confinement=house.confinement if held else None,
            credentials=read_credentials(load_identity(Path(self.identity))) if held else None,
            spill=house.limits.disk // 2 if held else 0,
            movable=movable,
        )

    @property
    def environment(self) -> dict[str, str]:
        """What its environment says beside the rest: how many threads libraries use, which GPUs are lent, our name."""
        said = dict.fromkeys(THREAD_VARIABLES, str(self.share.threads))
        if self.gpus is not None:
            said["CUDA_VISIBLE_DEVICES"] = ",".join(str(index) for index in range(self.gpus))
        # Text encoding must not depend on the node: Windows would use a legacy code page for pipes and files.
        said |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:surrogateescape"}
        return {**said, "PYTHONUNBUFFERED": "1", NODE: self.name}

    @property
    def wanted(self) -> Wanted:
        """What a control group for it is to do."""
        quota = self.share.lent if self.share.paced else None
        return Wanted(self.dedicated, quota, self.memory, self.sandbox.limits.processes, lowers_priority())


def own_processes(worker: int, layer: Layer) -> frozenset[int]:
    """Return the worker's own process and what stands between it and the agent, which started `worker`: no task's."""
    chain = [worker]
    # Two processes of bubblewrap's stand above the worker; their first child is the next in the chain.
    while len(chain) < (3 if layer is Layer.BUBBLEWRAP else 1):
        if not (below := children_of(chain[-1])):
            break
        chain.append(below[0])
    return frozenset(chain)


def how_it_ended(code: int) -> str:
    """Return a worker's exit code in words."""
    if code < 0:
        try:
            return f"was killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"was killed by signal {-code}"
    words = {
        RETIRED: "has retired",
        CANNOT_START: "could not start",
        SCHEDULER_LOST: "lost the connection to its scheduler",
        DISK_FULL: "has too little room on the disk",
    }
    return words.get(code, f"ended with exit code {code}")


MAX_MESSAGE_SIZE = 2**20
"""Limit in bytes for a message from the worker, which runs user code."""
HOLD_SECONDS = 0.1
"""How long the worker may take to hand back what it has not begun before it is frozen with it."""
FIRST_DELAY = 0.5
LONGEST_DELAY = 20.0
TRIAL_SECONDS = 60.0
"""How long a worker waits until it is known whether tasks can move to and from this machine."""
ORDER_SECONDS = 3.0
"""How long it waits for the scheduler to say where they go; the driver looks at what is new twice a second."""
DEPARTURE_SECONDS = 30.0
"""How long a machine that is given back waits for running tasks that are on their way to another."""
STEADY_SECONDS = 30.0
"""A worker that lived this long was well; the next restart is prompt again."""


class Supervisor:
    """Runs one worker at a time."""

    def __init__(
        self,
        plan: WorkerPlan,
        accounting: Accounting,
        output: OutputLog,
        report: Callable[[NodeEvent], None],
        own_address: Callable[[str], str],
        random: Random,
        traffic: BandwidthLimiter,
        to_driver: Callable[[Message], bool],
    ) -> None:
        """`own_address` says under which address peers reach this machine, given the scheduler's."""
        self._plan = plan
        self._accounting = accounting
        self._output = output
        self._report = report
        self._house: House | None = None
        """For capsules that travel, while there is a worker that may have them."""
        around = Surroundings(
            house=lambda: self._house,
            host=lambda: self._host,
            to_driver=to_driver,
            to_worker=self._say,
            follow=accounting.follow,
            forget=accounting.forget,
            joins=self._join_group,
            room=self._room,
            rate=lambda: traffic.rate,
        )
        self.carrier = Carrier(load_identity(Path(plan.identity)), around, random)
        self._caps = Caps(plan.sandbox, lambda: self.pid, self.carrier.process_of, report, self.carrier.kill)
        self._own_address = own_address
        self._traffic = traffic
        self._backoff = BackOff(FIRST_DELAY, LONGEST_DELAY, random)
        self._process: asyncio.subprocess.Process | None = None
        self._channel: AsyncChannel | None = None
        self._group: Group | None = None
        self.own: frozenset[int] = frozenset()
        """The worker's own process, and what stands between it and us: no task's."""
        self._scheduler = ""
        self._known = asyncio.Event()
        self._wanted = asyncio.Event()
        self.hear_places: Callable[[TaskProcessList], None] = lambda places: None
        """Told where tasks run, each time after `ask_places`."""
        self._held_back = asyncio.Event()
        """The worker has handed its queue back, or had its time to: it may be frozen itself."""
        self.pacer = CpuThrottle(traffic, lambda: self.held)
        self._host = ""
        self.held = False
        """Everything of it is frozen, or about to be."""
        self.starting = False
        """A child is there that will be the worker, and `pid` does not say so yet."""
        self._stopping = False
        self._allowlist = Allowlist()
        self._keep_movable = False
        self.address = ""
        """The worker's Dask address; empty while it has none."""
        self._last = ""
        """That of the one before."""
        self.tasks = 0
        """How many tasks it runs."""
        self._cores = frozenset(os.sched_getaffinity(0)) if LINUX else frozenset()
        self._spread: tuple[int | None, bool] = None, False
        """Which worker was last held to its cores, and whether its owner was present."""
        self._spread_again = False

    @property
    def pid(self) -> int | None:
        """The worker's process id, while there is one."""
        return self._process.pid if self._process is not None else None

    # ------------------------------------------------------------ what the agent says

    def scheduler_is(self, address: str) -> None:
        """Register with the scheduler at `address` from now on; empty: it is not known for the moment."""
        if not address:
            # What runs goes on: it may be the same that a driver finds which was started again.
            self._known.clear()
            return
        changed, self._scheduler = address != self._scheduler, address
        self._known.set()
        self._backoff.reset()
        if changed and self._process is not None:
            logger.info("the scheduler is at %s now; the worker starts anew", address)
            kill_tree(self._process.pid)

    def update_allowlist(self, update: AllowlistUpdate) -> None:
        """Forward a change of the valid certificates to the worker and to the migration listener."""
        self._allowlist.apply(update)
        self.carrier.update_allowlist(update)
        self._say(update)

    def certified(self) -> None:
        """Hand the worker the certificate that was renewed, where it cannot read it itself."""
        if self._plan.sandbox.layer is not Layer.OFF:
            now = read_credentials(load_identity(Path(self._plan.identity)))
            self._say(CertificateRenewed(certificate=now.certificate, key=now.key))

    async def look_at_address(self) -> bool:
        """Start the worker anew if the address that it listens on is gone; return whether that could be found out.

        A laptop that is docked has two for a while: the first serves as long as it is there.
        """
        if self.pid is None or not self._scheduler:
            return True
        try:
            now = await asyncio.to_thread(self._own_address, self._scheduler)
        except OSError as error:
            logger.info("this machine has no way to the scheduler yet: %s", error)
            return False
        if self.pid is None or now == self._host:
            return True
        if self._host in addresses():
            logger.info("this machine is %s too now; the worker stays at %s", now, self._host)
            return True
        logger.info("this machine is %s now, it was %s; the worker starts anew", now, self._host)
        kill_tree(self.pid)
        return True

    # ------------------------------------------------------------ the owner's machine

    def lend(self) -> None:
        """Have a worker running from now on."""
        self._wanted.set()

    def lends(self, share: Share, memory: int, gpus: int | None) -> None:
        """Give workers that start from now on so much; `gpus` None: all there are."""
        self._plan = replace(self._plan, share=share, memory=memory, gpus=gpus)

    def keep_movable(self, every: bool) -> None:
        """Have every task that comes from now on run so that it can leave, or only those that ask for it."""
        if every != self._keep_movable:
            self._keep_movable = every
            self._say(SetMigratableDefault(enabled=every))

    def freeze(self) -> None:
        """Stop all of our processes at once, but for the worker's own, which may hand its queue back first."""
        # One that ends meanwhile, or has not begun, starts when all goes on.
        self._wanted.clear()
        worker = self.pid
        if worker is None or self.held:
            return
        self.held = True
        self.pacer.stop()
        self._held_back.clear()
        own = self.own or frozenset({worker})
        freeze([worker], own)
        self.carrier.freeze()
        # It may have been its turn to rest.
        go_on(own)
        if self._group is not None:
            # On a machine that computes, idle time alone might not come in time.
            self._group.hurry()
        self._say(Pause())

    async def finish_freezing(self) -> None:
        """Freeze the worker too once it has handed back its queue, at the latest after `HOLD_SECONDS`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HOLD_SECONDS):
                await self._held_back.wait()
        self._held_back.set()
        self.stay_frozen()
        self._rest()

    def stay_frozen(self) -> None:
        """Stop also what was being started while all was frozen; call it now and then."""
        if self.held and self._held_back.is_set() and self.pid is not None:
            freeze([self.pid])
            self.carrier.freeze()

    def _rest(self) -> None:
        if self._group is not None:
            self._group.rest()

    def go_on(self) -> None:
        """Let all of it go on where it was."""
        self._wanted.set()
        worker, self.held = self.pid, False
        if worker is None:
            return
        self._rest()
        thaw(worker)
        self.carrier.thaw()
        self._say(Resume())
        self._pace(worker)

    async def depart(self) -> None:
        """Let running tasks leave that can move, while all stands still; the order follows the last beat."""
        await self.carrier.departed(ORDER_SECONDS, DEPARTURE_SECONDS)

    async def evict(self) -> None:
        """End the worker and all below it, and start no other until `lend`."""
        self._wanted.clear()
        self.held, self.address = False, ""
        process = self._process
        if process is not None:
            kill_tree(process.pid)
            await process.wait()

    def hold_traffic(self, rate: float) -> None:
        """Hold tasks to a network rate in bits per second from now on."""
        if self._traffic.set_rate(rate) and self.pid is not None and not self.held:
            self._pace(self.pid)

    def _pace(self, worker: int) -> None:
        part = self._plan.share.thread_speed if self._plan.share.paced and not self._paced_by_group() else 1.0
        self.pacer.start(worker, part)

    def owner_is(self, present: bool) -> None:
        """Leave a core to an owner who is present, and lends all the same."""
        if self.pid is None or not self._cores:
            return
        changed = (self.pid, present) != self._spread
        if changed or self._spread_again:
            for root in (self.pid, *self.carrier.pids()):
                keep_to(cores_for(self._cores, present), root)
        # Once more at the next look: what was being forked meanwhile was not seen.
        self._spread, self._spread_again = (self.pid, present), changed

    def ask_places(self) -> None:
        """Have the worker say where its tasks run."""
        self._say(ListTaskProcesses())

    def hold_memory(self, members: list[Member]) -> None:
        """Hold our processes to the memory that is lent now."""
        self._caps.hold_memory(members, self._plan.memory)

    # ------------------------------------------------------------ the worker's life

    async def run(self) -> None:
        """Keep a worker running until `stop`; cancelling this ends the worker at once."""
        guarding = asyncio.create_task(self._caps.hold_disk(), name="disk")
        opening = asyncio.create_task(self.carrier.open(partial(proving.find, self._plan.sandbox)), name="carrier")
        try:
            await self._keep_running()
        finally:
            guarding.cancel()
            opening.cancel()
            await self.carrier.close()

    async def _keep_running(self) -> None:
        loop = asyncio.get_running_loop()
        while not self._stopping:
            await self._known.wait()
            await self._wanted.wait()
            if self._stopping:
                break
            began = loop.time()
            code = await self._one_worker(self._scheduler)
            if self._stopping:
                break
            if not self._wanted.is_set():
                self._backoff.reset()
                continue
            if loop.time() - began > STEADY_SECONDS:
                self._backoff.reset()
            delay = self._backoff.next()
            logger.warning("the worker %s; another one starts in %.1f s", how_it_ended(code), delay)
            if code not in (SCHEDULER_LOST, CANNOT_START, DISK_FULL):
                how = how_it_ended(code)
                about = {"worker": self._last, "reason": how}
                self._report(NodeEvent(kind=WORKER_DIED, text=f"the worker {how}", data=about))
            await asyncio.sleep(delay)

    async def stop(self) -> None:
        """Let the worker finish in order, then end whatever is left of it."""
        self._stopping = True
        self._known.set()
        self._wanted.set()
        process = self._process
        if self.held:
            # What is frozen finishes nothing, and its owner is there.
            await self.evict()
            return
        if process is None:
            return
        self._say(Retire())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FINISH_SECONDS + 5):
                await process.wait()
        if process.returncode is None:
            kill_tree(process.pid)
            await process.wait()

    def _make_group(self) -> None:
        plan = self._plan
        group, _ = make_group(group_name(os.getpid()), plan.wanted)
        self._group = self._traffic.attach(group)
        if plan.share.paced:
            how = "a quota" if self._paced_by_group() else "turns of running and resting"
            logger.info("held to %.2f cores by %s", plan.share.lent, how)

    def _join_group(self, capsule: int) -> None:
        if self._group is not None and not self.carrier.apart:
            self._group.add(capsule)
        if self._cores:
            keep_to(cores_for(self._cores, self._spread[1]), capsule)

    async def _can_move(self) -> bool:
        """Return whether tasks can move to and from here; a trial that hangs is no reason to lend nothing."""
        can = False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TRIAL_SECONDS):
                can = await self.carrier.can()
        paced = self._plan.share.paced and (self.carrier.apart or not self._paced_by_group())
        if can and (paced or self._traffic.duty_cycling):
            # What would be let go on after such a stop may be another machine's by then.
            logger.info("tasks cannot move while they are stopped now and then, to hold them to a share or a rate")
        return can and not paced and not self._traffic.duty_cycling

    def _room(self) -> int:
        """Return how much of the memory that is lent nobody uses yet."""
        return self._plan.memory - used_below([self.pid or 0, *self.carrier.pids()])

    def _paced_by_group(self) -> bool:
        return self._group is not None and self._group.paces

    async def _one_worker(self, scheduler: str) -> int:
        self._make_group()
        house = self._plan.sandbox
        try:
            end_leftovers(house.work / "tasks")
            house.prepare()
        except OSError as error:
            logger.warning("the worker's folders cannot be made: %s", error)
            return CANNOT_START
        if is_full(house.work):
            return DISK_FULL
        self._host = self._own_address(scheduler)
        if await self._can_move():
            place = Path(self._plan.identity) / "carrier"
            made = house_of(
                house, place, self.carrier.user, os.environ, self._plan.dedicated, CAPSULE, lowers_priority()
            )
            self._house = replace(made, environment={**made.environment, **self._plan.environment})
        self.starting = True
        try:
            process = self._process = await asyncio.create_subprocess_exec(
                *house.command([sys.executable, "-m", "computemesh.node_agent.worker"]),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                env={**house.environment(os.environ), **self._plan.environment},
                start_new_session=True,
            )
            self._accounting.follow(process.pid)
        finally:
            self.starting = False
        told, printed = cast(asyncio.StreamReader, process.stdout), cast(asyncio.StreamReader, process.stderr)
        stdin = cast(asyncio.StreamWriter, process.stdin)
        self._channel = AsyncChannel(told, stdin, WorkerToAgent, "worker", MAX_MESSAGE_SIZE)
        listening = [
            asyncio.create_task(self._channel.serve(self._hear)),
            asyncio.create_task(self._keep_output(printed)),
        ]
        try:
            if self._group is not None:
                # Before it is told anything: it waits for that, so all of it will be in the group.
                self._group.add(process.pid)
            self._pace(process.pid)
            # Read only now: what is renewed from here on reaches it behind this.
            settings = self._plan.settings(scheduler, self._host, seen_by_worker(self._house, house))
            self._say(settings)
            self._say(self._allowlist.snapshot())
            if self._keep_movable:
                self._say(SetMigratableDefault(enabled=True))
            code = self._code_of(await process.wait())
        finally:
            self.pacer.reset()
            if process.returncode is None:
                kill_tree(process.pid)
                await process.wait()
            self._accounting.forget(process.pid)
            # Before anything is awaited: an agent that ends waits no longer than for its worker's end.
            if self._group is not None:
                self._group.end()
            self._house = None
            await self.carrier.end()
            house.clean_up()
            await asyncio.gather(*listening, return_exceptions=True)
            self._last = self.address
            self._process, self.address, self.tasks, self.held = None, "", 0, False
            self.own = frozenset()
        return code

    def _code_of(self, code: int) -> int:
        """Return the worker's exit code from that of what it runs in."""
        return 128 - code if self._plan.sandbox.layer is Layer.BUBBLEWRAP and code > 128 else code

    def _say(self, order: Message) -> None:
        if self._channel is not None:
            self._channel.notify(order)

    def _hear(self, message: WorkerToAgent) -> None:
        if isinstance(message, WorkerReady):
            self.address = message.address
            self.own = own_processes(self.pid, self._plan.sandbox.layer) if self.pid else frozenset()
            logger.info("the worker is ready at %s", message.address)
        elif isinstance(message, WorkerBusy):
            self.tasks = message.tasks
        elif isinstance(message, Paused):
            self._held_back.set()
        elif isinstance(message, ProcessRequest):
            self.carrier.hear(message)
        elif isinstance(message, TaskProcessList):
            self.hear_places(message)
        elif isinstance(message, WorkerFailed):
            logger.warning("the worker cannot start: %s", message.text)
        else:
            self._report(message)

    async def _keep_output(self, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(65536):
            self._output.write(data)
