"""A day of a thousand machines in fast motion: work follows the machines that are lent, and nothing of it is lost.

The scheduler, the plugin, the driver's registry, the owners' policies and the agents' decision are the real ones. The
clock is simulated, and so are the machines: each fake worker speaks Dask's protocol, and ends a task when its time on
that clock is over.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import pickle
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from distributed import Scheduler
from distributed.comm import connect
from distributed.diagnostics.plugin import SchedulerPlugin

from computemesh.driver.nodes.registry import HeartbeatConfig, NodeRegistry
from computemesh.driver.state.model import EnrolledNode
from computemesh.models.node import HarvestState, Node, NodeInfo, Sample
from computemesh.node_agent.availability.state_machine import AvailabilityStatus, Observation, Timestamp, decide
from computemesh.policy.model import Policy, build_policy, resolve_settings
from computemesh.policy.parser import parse_policy
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.scheduler import apply_nodes_delta, diff_nodes
from computemesh.scheduler_plugin import MeshPlugin
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import in_process_cluster

pytestmark = pytest.mark.e2e


BERLIN = ZoneInfo("Europe/Berlin")
STEP = dt.timedelta(minutes=30)
HOUR = 3600.0
LOOKS = (0, 120, 1)
"""Seconds between the agents' looks at the end of each step: what an owner takes back is given back by the last."""
TASK = 110 * 60.0
"""Seconds that each task takes."""
TASKS = 6_500
DESKTOP = 'calendar = ["weekdays 18:00-09:00"]\nidle-after = "15 min"\ntimezone = "Europe/Berlin"\n'
WORKSTATION = 'calendar = ["daily 23:00-07:00"]\nidle-after = "15 min"\ntimezone = "Europe/Berlin"\n'
KINDS = (("server", 100, ""), ("desktop", 400, DESKTOP), ("workstation", 500, WORKSTATION))
SETTINGS = {
    "distributed.scheduler.worker-saturation": 1.0,
    "distributed.scheduler.worker-ttl": None,
    "distributed.scheduler.work-stealing": False,
    "distributed.scheduler.active-memory-manager.start": False,
    "distributed.admin.tick.limit": "600s",
}
INTEGER = pickle.dumps(int)


class Worker:
    """Answers a scheduler as a Dask worker with one thread does. `ends` is when each of its tasks is over."""

    def __init__(self, name: str, number: int, clock: Clock) -> None:
        self.name, self._clock = name, clock
        self.address = f"tcp://10.0.{number // 250}.{number % 250 + 1}:8786"
        self.ends: dict[Any, tuple[float, int]] = {}
        self._comm: Any = None
        self._reading: asyncio.Task[None] | None = None

    async def start(self, scheduler: str) -> None:
        self._comm = await connect(scheduler)
        await self._comm.write(
            {
                "op": "register-worker", "reply": False, "address": self.address, "status": "running", "nthreads": 1,
                "name": self.name, "now": 0.0, "resources": {}, "memory_limit": 2**34, "local_directory": "/none",
                "services": {}, "nanny": None, "pid": 1, "versions": {}, "extra": {}, "stimulus_id": "day",
                "server_id": self.name,
                "metrics": {
                    "cpu": 0.0, "memory": 0, "time": 0.0, "managed_bytes": 0, "executing": 0, "in_memory": 0,
                    "spilled_bytes": {"memory": 0, "disk": 0}, "event_loop_interval": 0.02, "task_counts": {},
                    "bandwidth": {"total": 1e8, "workers": {}, "types": {}}, "digests_total_since_heartbeat": {},
                    "mesh": {"executors": []},
                },
            }
        )  # fmt: skip
        welcome = await self._comm.read()
        assert welcome["status"] == "OK", welcome
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        try:
            while True:
                heard = [self._hear(message) for message in await self._comm.read()]
                if answers := [answer for answer in heard if answer is not None]:
                    await self._comm.write(answers)
        except OSError:
            pass

    def _hear(self, message: dict[str, Any]) -> dict[str, Any] | None:
        match message["op"]:
            case "compute-task":
                self.ends[message["key"]] = (self._clock.seconds + TASK, message["run_id"])
            case "free-keys":
                for key in message["keys"]:
                    self.ends.pop(key, None)
            case "steal-request":
                state = "executing" if message["key"] in self.ends else None
                answer = {"op": "steal-response", "key": message["key"], "state": state}
                return {**answer, "stimulus_id": message["stimulus_id"]}
        return None

    async def work(self) -> int:
        """End what is over; return how much that is."""
        now = self._clock.seconds
        over = {key: run for key, (end, run) in self.ends.items() if end <= now}
        for key in over:
            del self.ends[key]
        if over:
            await self._comm.write(
                [
                    {
                        "op": "task-finished", "key": key, "nbytes": 28, "type": INTEGER, "typename": "int",
                        "metadata": {}, "thread": 1, "status": "OK", "stimulus_id": "day", "run_id": run,
                        "startstops": [{"action": "compute", "start": now - TASK, "stop": now}],
                    }
                    for key, run in over.items()
                ]
            )  # fmt: skip
        return len(over)

    def kill(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        self._comm.abort()


@dataclass
class Clock:
    """The simulated time."""

    wall: dt.datetime
    seconds: float = 0.0

    def move(self, by: dt.timedelta) -> None:
        self.wall += by
        self.seconds += by.total_seconds()

    @property
    def now(self) -> Timestamp:
        return Timestamp(self.seconds, self.wall)


@dataclass
class Machine:
    """One machine: its owner's policy and habits, and what its agent decided."""

    name: str
    number: int
    policy: Policy
    dedicated: bool
    leaves: float
    """Hour of the day at which its owner goes home; nobody is there before 8."""
    standing: AvailabilityStatus = field(default_factory=AvailabilityStatus)
    worker: Worker | None = None
    visited: bool = False

    def input_age(self, wall: dt.datetime) -> float | None:
        if self.dedicated:
            return None
        local = wall.astimezone(BERLIN)
        hour = local.hour + local.minute / 60
        if self.visited or 8 <= hour < self.leaves:
            return 0.0
        since = hour - self.leaves if hour >= self.leaves else hour + 24 - self.leaves
        return since * HOUR

    def gives_back(self, now: float) -> bool:
        """Return whether its agent ends the worker now: what is frozen stays, what may end by itself has its grace."""
        standing = self.standing
        if self.worker is None or standing.state in (HarvestState.AVAILABLE, HarvestState.SUSPENDED):
            return False
        return standing.state is not HarvestState.EVICTING or now - standing.since >= standing.grace

    def decides(self, now: Timestamp) -> HarvestState:
        signs = Observation(
            sample=Sample(now.wall.timestamp(), ram_free=8 * 10**9, disk_free=10**11),
            input_age=self.input_age(now.wall),
            desktop=not self.dedicated,
            dedicated=self.dedicated,
            evicted=self.worker is None,
        )
        self.standing = decide(self.policy, signs, self.standing, now)
        return self.standing.state


def machines(random: Random) -> list[Machine]:
    found = []
    for kind, count, text in KINDS:
        policy = build_policy(resolve_settings(parse_policy(text), {}, {}))
        for number in range(count):
            leaves = random.uniform(16.0, 17.5) if kind == "desktop" else random.uniform(18.0, 22.5)
            found.append(Machine(f"{kind}-{number}", len(found), policy, kind == "server", leaves))
    return found


class Counts(SchedulerPlugin):
    """Takes every result as its user does: once, and lets it go."""

    def __init__(self) -> None:
        self.taken: Counter[Any] = Counter()
        self.where: Counter[str] = Counter()
        self.fresh: list[Any] = []

    def transition(self, key: Any, start: str, finish: str, *args: Any, **kwargs: Any) -> None:
        if finish == "memory":
            self.taken[key] += 1
            self.where[str(kwargs["worker"])] += 1
            self.fresh.append(key)


class Day:
    """Turns the clock, and does what agents and driver do."""

    def __init__(self, scheduler: Scheduler, plugin: MeshPlugin, counts: Counts, random: Random) -> None:
        self.scheduler, self.plugin, self.counts, self._random = scheduler, plugin, counts, random
        self.clock = Clock(dt.datetime(2026, 12, 1, 8, 0, tzinfo=BERLIN) + dt.timedelta(seconds=sum(LOOKS)))
        self.machines = machines(random)
        self._registry = NodeRegistry(HeartbeatConfig(), 1)
        self._told: dict[str, Node] = {}
        self._enrolled = {
            each.name: EnrolledNode(each.name, 0.0, info=NodeInfo(each.name, cores=1, ram=8 * 10**9))
            for each in self.machines
        }
        for each in self.machines:
            self._registry.mark_connected(each.name, 1, 0.0)
        self.futures: dict[Any, Any] = {}

    @property
    def lending(self) -> int:
        return sum(each.worker is not None for each in self.machines)

    @property
    def running(self) -> int:
        return sum(len(ws.processing) for ws in self.scheduler.workers.values())

    async def step(self) -> None:
        """Let half an hour pass: tasks end, owners come and go, and the mesh follows."""
        self.clock.move(STEP - dt.timedelta(seconds=sum(LOOKS)))
        for each in self.machines:
            if each.worker is not None:
                await each.worker.work()
        for seconds in LOOKS:
            self.clock.move(dt.timedelta(seconds=seconds))
            leaving = [worker for each in self.machines if (worker := await self._agent(each)) is not None]
            self._driver()
            await self._given_back(leaving)
            await self._settled()

    async def _agent(self, machine: Machine) -> Worker | None:
        """Decide, start a worker, and tell the driver; return a worker that is given back."""
        state, leaving = machine.decides(self.clock.now), None
        if state is HarvestState.AVAILABLE and machine.worker is None:
            machine.worker = Worker(machine.name, machine.number, self.clock)
            await machine.worker.start(self.scheduler.address)
        elif machine.gives_back(self.clock.seconds):
            leaving, machine.worker = machine.worker, None
        beat = Heartbeat(sequence=1, harvest=state, worker=machine.worker.address if machine.worker is not None else "")
        self._registry.record_heartbeat(machine.name, self.clock.seconds, beat)
        return leaving

    async def _given_back(self, leaving: list[Worker]) -> None:
        """End workers once the driver has been told, as an agent does."""
        addresses = {each.address for each in leaving}
        await async_wait_for(lambda: not addresses & set(self.scheduler.workers))
        for worker in leaving:
            worker.kill()

    def _driver(self) -> None:
        self._registry.check(self.clock.seconds, 1e9)
        now = [self._registry.node(each) for each in self._enrolled.values()]
        change = diff_nodes(self._told, now)
        self._told = {each.name: each for each in now}
        self.plugin.update_nodes(apply_nodes_delta(self.plugin.registry.nodes, change), change.removed)

    async def _settled(self) -> None:
        """Wait until the scheduler has sent out as much as there is room for, and results are taken."""

        def all_is_out() -> bool:
            for key in self.counts.fresh:
                self.futures.pop(key).release()
            self.counts.fresh.clear()
            there = {str(ws.name) for ws in self.scheduler.workers.values()}
            workers = {each.name: each.worker for each in self.machines if each.worker is not None}
            if there != workers.keys() or sum(len(worker.ends) for worker in workers.values()) != self.running:
                return False
            lent = [
                each.worker for each in self.machines if each.worker and each.standing.state is HarvestState.AVAILABLE
            ]
            return self.running == len(self.futures) or all(len(worker.ends) == 1 for worker in lent)

        await async_wait_for(all_is_out, "all tasks to be placed", timeout=120)

    async def advance_to(self, hour: float) -> None:
        """Let the time pass until the clock on the wall shows `hour`."""
        while True:
            local = self.clock.wall.astimezone(BERLIN) - dt.timedelta(seconds=sum(LOOKS))
            if (local.hour, local.minute) == (int(hour), int(hour % 1 * 60)):
                return
            await self.step()

    async def visit(self, count: int) -> int:
        """Some owners come back for half an hour; return how many machines that takes away."""
        lent = [each for each in self.machines if each.worker is not None and not each.dedicated]
        chosen = self._random.sample(lent, count)
        for each in chosen:
            each.visited = True
        await self.step()
        for each in chosen:
            each.visited = False
        return len(chosen)


async def test_a_day_of_a_thousand_machines_loses_nothing() -> None:
    async with in_process_cluster(config=SETTINGS, inproc=True) as cluster:
        scheduler, client = cluster.scheduler, cluster.client
        plugin, counts = MeshPlugin(monitor_workers=False, random=Random(1)), Counts()
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        scheduler.add_plugin(counts, name="counts")
        day = Day(scheduler, plugin, counts, Random(7))
        await day.step()
        day.futures = {each.key: each for each in client.map(abs, range(TASKS), pure=False)}
        await day.step()
        assert (day.lending, day.running) == (100, 100), "at 9:00"
        await day.advance_to(17.5)
        assert (day.lending, day.running) == (100, 100)
        await day.advance_to(18.0)
        assert (day.lending, day.running) == (500, 500), "at 18:00"
        await day.advance_to(22.5)
        assert (day.lending, day.running) == (500, 500)
        await day.advance_to(23.0)
        assert (day.lending, day.running) == (1000, 1000), "at 23:00"
        await day.advance_to(2.0)
        await day.visit(40)
        assert (day.lending, day.running) == (960, 960), "forty owners could not sleep"
        assert not any(ts.suspicious for ts in scheduler.tasks.values()), "and nobody is to blame"
        await day.advance_to(6.5)
        assert (day.lending, day.running) == (1000, 1000)
        await day.advance_to(7.0)
        assert (day.lending, day.running) == (500, 500), "at 7:00"
        # Early birds sit at their desks from eight; their calendars alone would lend until nine.
        await day.advance_to(8.0)
        assert day.lending == 100
        for _ in range(400):
            if not day.futures:
                break
            await day.step()
        assert not day.futures
        assert len(counts.taken) == TASKS
        assert set(counts.taken.values()) == {1}, "no result was counted twice"
        assert len(counts.where) >= 1000, "all machines had a part in it"
        for each in day.machines:
            if each.worker is not None:
                each.worker.kill()
