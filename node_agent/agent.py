"""The daemon behind `mesh join`: watches the machine, beats to the driver, and owns the worker and all below it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from computemesh import __version__
from computemesh.exceptions import DriverError
from computemesh.models.node import HarvestState, NetworkStats, NodeInfo, Sample, WakeOnLanInfo
from computemesh.net.address import parse_address
from computemesh.net.wake_on_lan import send
from computemesh.node_agent.availability.controller import BY_MESH, Lending, Surface, clock
from computemesh.node_agent.connection.client import Link, Outbox, hello_of, measure_throughput, smoothed
from computemesh.node_agent.connection.reconnect import Reaching, Roaming, Wakefulness
from computemesh.node_agent.control_server import ControlHandler, ControlServer, find_shared_socket
from computemesh.node_agent.deploy.upgrade import Upgrading
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.monitor.accounting import Accounting
from computemesh.node_agent.monitor.activity import Signs, find_signs, find_sources, has_desktop, least_age
from computemesh.node_agent.monitor.gpu import Gpus
from computemesh.node_agent.monitor.inventory import cards, waking_of
from computemesh.node_agent.monitor.processes import Explorer
from computemesh.node_agent.monitor.sampler import Sampler
from computemesh.node_agent.platforms.processes import KILL, adopt_orphans, children_of, end_children
from computemesh.node_agent.resources.allocation import Lent, Share, held_to
from computemesh.node_agent.resources.bandwidth import BandwidthLimiter
from computemesh.node_agent.status import View
from computemesh.node_agent.worker.supervisor import Supervisor, WorkerPlan
from computemesh.protocol.agent import (
    WORKER_DIED,
    ApplyUpgrade,
    Heartbeat,
    MigrationCommand,
    PolicyUpdate,
    PrepareUpgrade,
    ProcessCommand,
    WakePeer,
    Welcome,
)
from computemesh.protocol.base import Message, NodeEvent
from computemesh.sandbox.layers import Sandbox
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.credentials import Identity, write_private

logger = logging.getLogger("computemesh.node_agent")

# What an agent is told at its start, by the command line and the machine.


@dataclass(frozen=True, slots=True)
class AgentPlan:
    """What an agent was told at its start."""

    home: Path
    identity: Identity
    facts: NodeInfo
    share: Share
    memory: int
    total_memory: int
    sandbox: Sandbox
    dedicated: bool
    sample_seconds: float
    idle_after: float
    """Seconds without input before an owner's machine is lent."""
    displays: tuple[str, ...] | None = None
    """The only X servers whose input counts; None: all of this machine."""
    news: tuple[NodeEvent, ...] = ()
    """What is to be reported first."""
    trial: bool = False
    """Lend nothing, and end when the driver has welcomed it."""


PRESENT_SECONDS = 60.0
"""Since the last input, for which the owner counts as sitting there, whatever the policy makes of it."""
GLANCE_SECONDS = 0.05
"""How often the owner's input is looked at while tasks run."""
GLANCE_AGE = 1.0
"""Input younger than that may be new since the last sample."""
TOLD_SECONDS = 0.5
"""How long an eviction, or a goodbye, waits for the driver to know of it."""
SWEEP_SECONDS = 5.0
"""How long the end of everything below may take when the agent ends."""


def is_present(input_age: float | None) -> bool:
    """Return whether somebody sits at the machine, from the seconds since the last input."""
    return input_age is not None and input_age < PRESENT_SECONDS


class Agent:
    """One agent. `run` returns when it is told to stop, and raises when the mesh wants nothing of it."""

    def __init__(self, plan: AgentPlan, gpus: Gpus, random: Random, show: Callable[[View], None]) -> None:
        self._plan = plan
        self._show = show
        self._stop = asyncio.Event()
        self._accounting = Accounting()
        self._sources = find_sources(plan.displays)
        self._traffic = BandwidthLimiter()
        self._signs = Signs([] if plan.dedicated else [*find_signs(self._sources), self._traffic.detect_owner_traffic])
        self._sampler = Sampler(self._accounting, gpus, self._sources, plan.home)
        self._outbox = Outbox(plan.news)
        self.upgrading = Upgrading(plan.identity, plan.dedicated, self._accounting, self._note)
        self._lending = Lending(
            Surface(
                plan.home / "node", plan.dedicated, partial(has_desktop, plan.displays), {"idle_after": plan.idle_after}
            ),
            clock,
            self._note,
        )
        self._harvest = self._lending.state
        self._terms = self._lending.terms
        self._turned = asyncio.Event()
        self._roaming = Roaming()
        self._cards = cards()
        self._leave_for_good = False
        desk = ControlHandler(self._lending, self._decide_now, self._take_back, self._about)
        self._control = ControlServer(plan.home / "node", desk.handle, find_shared_socket())
        self._network = NetworkStats()
        self._newest: Sample | None = None
        self._output = OutputLog(plan.home / "logs" / "worker.log")
        worker = WorkerPlan(
            name=plan.identity.name,
            identity=str(plan.identity.directory),
            share=plan.share,
            memory=plan.memory,
            sandbox=plan.sandbox,
            dedicated=plan.dedicated,
        )
        self._supervisor = Supervisor(
            worker, self._accounting, self._output, self._report, own_address, random, self._traffic,
            lambda message: self._link.say(message),
        )  # fmt: skip
        self._explorer = Explorer(self._supervisor, lambda message: self._link.say(message), self._owner_says)
        lent = self._lent()
        hello = hello_of(lent.facts, next_incarnation(plan.identity.directory / "incarnation"))
        self._link = Link(plan.identity, hello, self._next_beat, self._obey, self._note_round_trip, self._outbox.kept)
        self._reaching = Reaching(plan.identity, self._link, self._outbox.say_again, random)

    async def run(self) -> None:
        """Serve until SIGTERM or SIGINT.

        Raises:
            DriverError: the driver turned this node away for good.
        """
        adopt_orphans()
        self._catch_signals()
        await self._control.start()
        speaking = asyncio.create_task(self._reaching.stay_connected(), name="driver")
        serving = [
            speaking,
            asyncio.create_task(self._supervisor.run(), name="worker"),
            asyncio.create_task(self._watch(), name="watch"),
            asyncio.create_task(self._glance(), name="glance"),
            *([] if self._plan.trial else [asyncio.create_task(self._follow(), name="reins")]),
            asyncio.create_task(self._reaching.stay_certified(self._supervisor.certified), name="certificate"),
            asyncio.create_task(self._roaming.follow(self._moved, self._supervisor.look_at_address), name="roaming"),
        ]
        stopped = asyncio.create_task(self._stop.wait(), name="stop")
        try:
            done, _ = await asyncio.wait({*serving, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if stopped in done:
                logger.info("leaves by plan")
                await self._link.told(TOLD_SECONDS)
                await self._link.leave(self._why_it_ends(), lasting=self._leave_for_good)
                speaking.cancel()
            await self._supervisor.stop()
        finally:
            for task in (*serving, stopped):
                task.cancel()
            await asyncio.gather(*serving, stopped, return_exceptions=True)
            await self._control.stop()
            if sys.platform != "win32":
                end_children(SWEEP_SECONDS)
            self._output.close()
        for task in done:
            if not task.cancelled():
                task.result()

    def _why_it_ends(self) -> str:
        if self._plan.trial:
            return f"version {__version__} was tried out"
        if self.upgrading.successor is not None:
            return "it changes its version"
        return "its owner took it back" if self._leave_for_good else "the agent was stopped"

    def _catch_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            if sys.platform == "win32":
                signal.signal(number, lambda *_: loop.call_soon_threadsafe(self._stop.set))
            else:
                loop.add_signal_handler(number, self._stop.set)

    # ------------------------------------------------------------ the machine

    async def _watch(self) -> None:
        """Take a sample each second, and decide from it."""
        loop = asyncio.get_running_loop()
        due = loop.time()
        wakefulness = Wakefulness(self._plan.sample_seconds)
        while True:
            if asleep := wakefulness.look():
                self._woke(asleep)
            sample = self._newest = self._as_lent(self._sampler.sample())
            self._outbox.add(sample)
            self._supervisor.stay_frozen()
            self._supervisor.hold_memory(self._sampler.members)
            self._supervisor.owner_is(not self._plan.dedicated and is_present(sample.input_age))
            self._end_strangers()
            self._explorer.look(self._sampler.members)
            self._enter(self._decided(sample))
            self._show(self._view(sample))
            due = max(due + self._plan.sample_seconds, loop.time())
            await asyncio.sleep(due - loop.time())

    def _as_lent(self, sample: Sample) -> Sample:
        """Note in a sample whether the machine was lent while it was taken."""
        return replace(sample, available=self._harvest is HarvestState.AVAILABLE and bool(self._supervisor.address))

    def _decided(self, sample: Sample) -> HarvestState:
        return self._lending.decide(sample, self._signs(), self._supervisor.pid is None)

    async def _glance(self) -> None:
        """Between two samples, see whether the owner has come back while tasks run."""
        while True:
            await asyncio.sleep(GLANCE_SECONDS)
            if self._harvest is HarvestState.AVAILABLE and not self._plan.dedicated:
                age = least_age(self._sources)
                if age is not None and age < GLANCE_AGE:
                    self._enter(self._lending.glance(age, self._signs.seen, self._supervisor.pid is None))

    def _enter(self, state: HarvestState) -> None:
        """Act on what was decided: what the owner would feel at once, all else in `_follow`."""
        if self._lending.terms != self._terms:
            self._terms = self._lending.terms
            self._link.beat_now()
        self._link.says(replace(self._link.facts, wake_on_lan=self._waking()))
        self._supervisor.hold_traffic(self._lending.policy.network_rate)
        self._supervisor.keep_movable(self._lending.policy.migratable)
        if state is self._harvest:
            return
        before, self._harvest = self._harvest, state
        if state in (HarvestState.SUSPENDED, HarvestState.EVICTING) and not self._lending.standing.grace:
            self._supervisor.freeze()
        elif state is HarvestState.AVAILABLE and before is HarvestState.SUSPENDED:
            self._supervisor.go_on()
        logger.info("harvest state: %s. %s", state, self._lending.explain())
        self._turned.set()
        self._link.beat_now()

    async def _follow(self) -> None:
        """Bring the worker to where the state wants it."""
        while True:
            await self._turned.wait()
            self._turned.clear()
            if self._harvest is HarvestState.AVAILABLE:
                self._hold_to_policy()
                self._supervisor.lend()
            elif self._harvest is HarvestState.SUSPENDED:
                await self._supervisor.finish_freezing()
            elif self._supervisor.pid is not None:
                await self._give_back()

    def _hold_to_policy(self) -> None:
        """Let the next worker have what the policy lends now, and tell the mesh so."""
        lent = self._lent()
        some = lent.gpus < len(self._plan.facts.gpus)
        self._supervisor.lends(lent.share, lent.memory, lent.gpus if some else None)
        self._link.says(lent.facts)

    def _lent(self) -> Lent:
        plan = self._plan
        facts = replace(plan.facts, wake_on_lan=self._waking())
        return held_to(Lent(plan.share, plan.memory, facts), self._lending.policy, plan.total_memory)

    def _waking(self) -> WakeOnLanInfo | None:
        return waking_of(self._lending.policy, self._lending.paused, self._cards)

    async def _give_back(self) -> None:
        """Let what runs end within its grace, tell the driver, and end all of it."""
        while self._supervisor.tasks and self._grace_left() > 0:  # noqa: ASYNC110 - it may be taken back meanwhile
            await asyncio.sleep(0.1)
        self._supervisor.freeze()
        # As long as it has a worker for the mesh: one that is gone has no tasks that could move.
        await self._supervisor.depart()
        self._supervisor.address = ""
        await self._link.told(TOLD_SECONDS)
        await self._supervisor.evict()
        logger.info("all is given back")

    def _grace_left(self) -> float:
        standing = self._lending.standing
        return standing.since + standing.grace - time.monotonic() if self._harvest is HarvestState.EVICTING else 0.0

    # ------------------------------------------------------------ the owner

    def _decide_now(self) -> None:
        if self._newest is not None:
            self._enter(self._decided(self._newest))

    def _owner_says(self, pause: bool) -> None:
        """Take the word of an owner who is elsewhere; it ends no pause that was made here."""
        if pause:
            self._lending.pause(None, BY_MESH)
        else:
            self._lending.resume("its owner said so, from elsewhere", BY_MESH)
        self._decide_now()

    def _take_back(self) -> None:
        self._leave_for_good = True
        self._stop.set()

    def _about(self) -> dict[str, object]:
        """Return what the owner is told beside the policy."""
        lending = self._harvest is HarvestState.AVAILABLE and bool(self._supervisor.address)
        return {
            "name": self._plan.identity.name,
            "driver": self._reaching.identity.driver,
            "connected": self._reaching.connected,
            "tasks": self._supervisor.tasks,
            "pid": os.getpid(),
            "none_can_leave": self._lending.policy.migratable and lending and not self._supervisor.carrier.address,
        }

    def _note(self, kind: str, text: str) -> None:
        """Report something to the journal, now or when the driver is there again."""
        self._outbox.report(NodeEvent(kind=kind, text=text))

    def _report(self, report: NodeEvent) -> None:
        """Take a report of the worker's, or on it; somebody may wait for the word on how it ended."""
        self._outbox.report(report)
        if report.kind == WORKER_DIED:
            self._link.beat_now()

    def _woke(self, asleep: float) -> None:
        """Trust no connection after a sleep: speak with the driver anew, and look at the worker's own address."""
        logger.info("slept for %.0f s; connects anew", asleep)
        self._reaching.woke()
        self._roaming.doubt()

    def _moved(self) -> None:
        """This machine has another address, or a cable is back."""
        self._reaching.moved()
        self._cards = cards()

    def _view(self, sample: Sample) -> View:
        return View(
            name=self._plan.identity.name,
            driver=self._reaching.identity.driver,
            connected=self._reaching.connected,
            ready=bool(self._supervisor.address),
            harvest=self._harvest,
            tasks=self._supervisor.tasks,
            cpu_mesh=sample.cpu_mesh,
            round_trip=self._network.round_trip,
            gates=self._link.gates,
        )

    def _end_strangers(self) -> None:
        """End what a task left behind when all its parents had ended: it has become our child."""
        if sys.platform == "win32" or self._supervisor.starting or not self._supervisor.carrier.opened:
            return
        for process in children_of(os.getpid()):
            if not self._accounting.follows(process):
                with contextlib.suppress(OSError):
                    os.kill(process, KILL)
                    os.waitpid(process, os.WNOHANG)

    # ------------------------------------------------------------ the driver

    def _next_beat(self, sequence: int) -> Heartbeat:
        self._outbox.tell(self._link.say)
        return Heartbeat(
            sequence=sequence,
            samples=self._outbox.samples_for(sequence),
            harvest=self._harvest,
            reason=self._lending.explain(),
            task_allowlist=self._terms,
            network=self._network,
            worker=self._supervisor.address,
            migration_address=self._supervisor.carrier.address,
        )

    def _obey(self, order: Message) -> None:
        if isinstance(order, Welcome):
            if self._reaching.welcomed():
                self._probing = asyncio.create_task(self._probe_network(), name="throughput")
            self._supervisor.scheduler_is(order.scheduler)
            self._supervisor.update_allowlist(order.allowlist)
            self._lending.rules_are(order.rules)
            self._supervisor.carrier.say_again()
            if self._plan.trial:
                self._stop.set()
        elif isinstance(order, PolicyUpdate):
            self._lending.rules_are(order.rules)
        elif isinstance(order, AllowlistUpdate):
            self._supervisor.update_allowlist(order)
        elif isinstance(order, MigrationCommand):
            self._supervisor.carrier.hear(order)
        elif isinstance(order, ProcessCommand):
            self._explorer.obey(order)
        elif isinstance(order, PrepareUpgrade):
            self._preparing = asyncio.create_task(self.upgrading.prepare(order), name="upgrade")
        elif isinstance(order, ApplyUpgrade) and self.upgrading.change():
            self._stop.set()
        elif isinstance(order, WakePeer):
            with contextlib.suppress(OSError, ValueError):
                send(order.interface)

    def _note_round_trip(self, seconds: float) -> None:
        mean = smoothed(self._network.round_trip, seconds)
        self._network = replace(self._network, round_trip=mean)

    async def _probe_network(self) -> None:
        try:
            found = await asyncio.to_thread(measure_throughput, self._reaching.identity)
        except DriverError as error:
            logger.warning("%s", error)
            return
        self._network = replace(self._network, throughput=found)
        logger.info("throughput to the driver: %.0f Mbit/s", found / 1e6)


def own_address(scheduler: str) -> str:
    """Return this machine's address as the scheduler at ``tls://host:port`` sees it; nothing is sent for it."""
    host, port = parse_address(scheduler.removeprefix("tls://"))
    family, kind, number, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind, number) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])


def next_incarnation(file: Path) -> int:
    """Return a number higher than at every earlier start of this node's agent."""
    try:
        last = int(file.read_text("ascii"))
    except (OSError, ValueError):
        last = 0
    write_private(file, str(last + 1).encode())
    return last + 1
