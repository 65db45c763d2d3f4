"""A simulated day of 1,000 machines: tasks follow node availability and no result is lost.

The scheduler, plugin, node registry, policies and availability state machine are real. The clock is simulated, and fake
workers finish their tasks according to it.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import pickle
from collections import Counter
from dataclasses import dataclass, field, replace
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
POLL_DELAYS = (0, 120, 1)
"""Seconds between the agents' polls at the end of each step. Evictions finish by the last poll."""
TASK_DURATION = 110 * 60.0
"""In seconds."""
TASKS = 6_500
DESKTOP = 'calendar = ["weekdays 18:00-09:00"]\nidle-after = "15 min"\ntimezone = "Europe/Berlin"\n'
WORKSTATION = 'calendar = ["daily 23:00-07:00"]\nidle-after = "15 min"\ntimezone = "Europe/Berlin"\n'
MACHINE_TYPES = (("server", 100, ""), ("desktop", 400, DESKTOP), ("workstation", 500, WORKSTATION))
SETTINGS = {
    "distributed.scheduler.worker-saturation": 1.0,
    "distributed.scheduler.worker-ttl": None,
    "distributed.scheduler.work-stealing": False,
    "distributed.scheduler.active-memory-manager.start": False,
    "distributed.admin.tick.limit": "600s",
}
RESULT_TYPE = pickle.dumps(int)


class FakeWorker:
    """A fake single-threaded Dask worker. `tasks` maps each key to its end time and run ID."""

    def __init__(self, name: str, number: int, clock: Clock) -> None:
        self.name, self._clock = name, clock
        self.address = f"tcp://10.0.{number // 250}.{number % 250 + 1}:8786"
        self.tasks: dict[Any, tuple[float, int]] = {}
        self._comm: Any = None
        self._reader: asyncio.Task[None] | None = None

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
        response = await self._comm.read()
        assert response["status"] == "OK", response
        self._reader = asyncio.create_task(self._read())

    async def _read(self) -> None:
        try:
            while True:
                handled = [self._handle_message(message) for message in await self._comm.read()]
                if replies := [reply for reply in handled if reply is not None]:
                    await self._comm.write(replies)
        except OSError:
            pass

    def _handle_message(self, message: dict[str, Any]) -> dict[str, Any] | None:
        match message["op"]:
            case "compute-task":
                self.tasks[message["key"]] = (self._clock.seconds + TASK_DURATION, message["run_id"])
            case "free-keys":
                for key in message["keys"]:
                    self.tasks.pop(key, None)
            case "steal-request":
                state = "executing" if message["key"] in self.tasks else None
                reply = {"op": "steal-response", "key": message["key"], "state": state}
                return {**reply, "stimulus_id": message["stimulus_id"]}
        return None

    async def finish_due_tasks(self) -> int:
        """Report the due tasks as finished and return their number."""
        now = self._clock.seconds
        due = {key: run_id for key, (end, run_id) in self.tasks.items() if end <= now}
        for key in due:
            del self.tasks[key]
        if due:
            await self._comm.write(
                [
                    {
                        "op": "task-finished", "key": key, "nbytes": 28, "type": RESULT_TYPE, "typename": "int",
                        "metadata": {}, "thread": 1, "status": "OK", "stimulus_id": "day", "run_id": run_id,
                        "startstops": [{"action": "compute", "start": now - TASK_DURATION, "stop": now}],
                    }
                    for key, run_id in due.items()
                ]
            )  # fmt: skip
        return len(due)

    def kill(self) -> None:
        if self._reader is not None:
            self._reader.cancel()
        self._comm.abort()


@dataclass
class Clock:
    """The simulated time."""

    wall: dt.datetime
    seconds: float = 0.0

    def advance(self, delta: dt.timedelta) -> None:
        self.wall += delta
        self.seconds += delta.total_seconds()

    @property
    def now(self) -> Timestamp:
        return Timestamp(self.seconds, self.wall)


@dataclass
class Machine:
    """A machine with its sharing policy, its owner's working hours and its availability state."""

    name: str
    number: int
    policy: Policy
    dedicated: bool
    departure_hour: float
    """The hour at which the owner leaves. All owners arrive at 8:00."""
    status: AvailabilityStatus = field(default_factory=AvailabilityStatus)
    worker: FakeWorker | None = None
    owner_present: bool = False

    def input_age(self, wall: dt.datetime) -> float | None:
        if self.dedicated:
            return None
        local = wall.astimezone(BERLIN)
        hour = local.hour + local.minute / 60
        if self.owner_present or 8 <= hour < self.departure_hour:
            return 0.0
        since = hour - self.departure_hour if hour >= self.departure_hour else hour + 24 - self.departure_hour
        return since * HOUR

    def should_stop_worker(self, now: float) -> bool:
        """Suspended workers are kept, and evicting workers get their grace period."""
        status = self.status
        if self.worker is None or status.state in (HarvestState.AVAILABLE, HarvestState.SUSPENDED):
            return False
        return status.state is not HarvestState.EVICTING or now - status.since >= status.grace

    def update_state(self, now: Timestamp) -> HarvestState:
        signals = Observation(
            sample=Sample(now.wall.timestamp(), ram_free=8 * 10**9, disk_free=10**11),
            input_age=self.input_age(now.wall),
            desktop=not self.dedicated,
            dedicated=self.dedicated,
            evicted=self.worker is None,
        )
        self.status = decide(self.policy, signals, self.status, now)
        return self.status.state


def make_machines(random: Random) -> list[Machine]:
    machines = []
    for kind, count, text in MACHINE_TYPES:
        policy = build_policy(resolve_settings(parse_policy(text), {}, {}))
        for number in range(count):
            departure_hour = random.uniform(16.0, 17.5) if kind == "desktop" else random.uniform(18.0, 22.5)
            machines.append(Machine(f"{kind}-{number}", len(machines), policy, kind == "server", departure_hour))
    return machines


class ResultCounter(SchedulerPlugin):
    """Counts finished tasks and collects their keys for release."""

    def __init__(self) -> None:
        self.by_key: Counter[Any] = Counter()
        self.by_worker: Counter[str] = Counter()
        self.unreleased: list[Any] = []

    def transition(self, key: Any, start: str, finish: str, *args: Any, **kwargs: Any) -> None:
        if finish == "memory":
            self.by_key[key] += 1
            self.by_worker[str(kwargs["worker"])] += 1
            self.unreleased.append(key)


class Simulation:
    """Advances the clock and acts as the agents and the driver."""

    def __init__(self, scheduler: Scheduler, plugin: MeshPlugin, counts: ResultCounter, random: Random) -> None:
        self.scheduler, self.plugin, self.counts, self._random = scheduler, plugin, counts, random
        self.clock = Clock(dt.datetime(2026, 12, 1, 8, 0, tzinfo=BERLIN) + dt.timedelta(seconds=sum(POLL_DELAYS)))
        self.machines = make_machines(random)
        self._registry = NodeRegistry(HeartbeatConfig(), 1)
        self._sent_nodes: dict[str, Node] = {}
        self._enrolled = {
            machine.name: EnrolledNode(machine.name, 0.0, info=NodeInfo(machine.name, cores=1, ram=8 * 10**9))
            for machine in self.machines
        }
        for machine in self.machines:
            self._registry.mark_connected(machine.name, 1, 0.0)
        self.futures: dict[Any, Any] = {}

    @property
    def available(self) -> int:
        return sum(machine.worker is not None for machine in self.machines)

    @property
    def running(self) -> int:
        return sum(len(ws.processing) for ws in self.scheduler.workers.values())

    async def step(self) -> None:
        """Simulate half an hour."""
        self.clock.advance(STEP - dt.timedelta(seconds=sum(POLL_DELAYS)))
        for machine in self.machines:
            if machine.worker is not None:
                await machine.worker.finish_due_tasks()
        for seconds in POLL_DELAYS:
            self.clock.advance(dt.timedelta(seconds=seconds))
            leaving = [worker for machine in self.machines if (worker := await self._step_agent(machine)) is not None]
            self._step_driver()
            await self._stop_workers(leaving)
            await self._wait_until_scheduled()

    async def _step_agent(self, machine: Machine) -> FakeWorker | None:
        """Apply the policy and send a heartbeat. Return the worker if it must stop."""
        state, leaving = machine.update_state(self.clock.now), None
        if state is HarvestState.AVAILABLE and machine.worker is None:
            machine.worker = FakeWorker(machine.name, machine.number, self.clock)
            await machine.worker.start(self.scheduler.address)
        elif machine.should_stop_worker(self.clock.seconds):
            leaving, machine.worker = machine.worker, None
        heartbeat = Heartbeat(sequence=1, harvest=state)
        self._registry.record_heartbeat(machine.name, self.clock.seconds, heartbeat)
        return leaving

    async def _stop_workers(self, leaving: list[FakeWorker]) -> None:
        """Stop workers after the scheduler has removed them."""
        addresses = {worker.address for worker in leaving}
        await async_wait_for(lambda: not addresses & set(self.scheduler.workers))
        for worker in leaving:
            worker.kill()

    def _step_driver(self) -> None:
        self._registry.check(self.clock.seconds, 1e9)
        workers = {machine.name: machine.worker.address for machine in self.machines if machine.worker is not None}
        nodes = [
            replace(self._registry.node(enrolled), worker=workers.get(name, ""))
            for name, enrolled in self._enrolled.items()
        ]
        change = diff_nodes(self._sent_nodes, nodes)
        self._sent_nodes = {node.name: node for node in nodes}
        self.plugin.update_nodes(apply_nodes_delta(self.plugin.registry.nodes, change), change.removed)

    async def _wait_until_scheduled(self) -> None:
        """Release finished results and wait until the scheduler has filled all free slots."""

        def is_scheduled() -> bool:
            for key in self.counts.unreleased:
                self.futures.pop(key).release()
            self.counts.unreleased.clear()
            registered = {str(ws.name) for ws in self.scheduler.workers.values()}
            workers = {machine.name: machine.worker for machine in self.machines if machine.worker is not None}
            if registered != workers.keys() or sum(len(worker.tasks) for worker in workers.values()) != self.running:
                return False
            available = [
                machine.worker
                for machine in self.machines
                if machine.worker and machine.status.state is HarvestState.AVAILABLE
            ]
            return self.running == len(self.futures) or all(len(worker.tasks) == 1 for worker in available)

        await async_wait_for(is_scheduled, "all tasks to be placed", timeout=120)

    async def advance_to(self, hour: float) -> None:
        """Step until the local time is `hour`."""
        while True:
            local = self.clock.wall.astimezone(BERLIN) - dt.timedelta(seconds=sum(POLL_DELAYS))
            if (local.hour, local.minute) == (int(hour), int(hour % 1 * 60)):
                return
            await self.step()

    async def reclaim(self, count: int) -> int:
        """Let `count` random owners use their machines for one step."""
        available = [machine for machine in self.machines if machine.worker is not None and not machine.dedicated]
        chosen = self._random.sample(available, count)
        for machine in chosen:
            machine.owner_present = True
        await self.step()
        for machine in chosen:
            machine.owner_present = False
        return len(chosen)


async def test_day_with_thousand_nodes() -> None:
    async with in_process_cluster(config=SETTINGS, inproc=True) as cluster:
        scheduler, client = cluster.scheduler, cluster.client
        plugin, counts = MeshPlugin(monitor_workers=False, random=Random(1)), ResultCounter()
        await scheduler.register_scheduler_plugin(plugin, idempotent=True)
        scheduler.add_plugin(counts, name="counts")
        simulation = Simulation(scheduler, plugin, counts, Random(7))
        await simulation.step()
        simulation.futures = {future.key: future for future in client.map(abs, range(TASKS), pure=False)}
        await simulation.step()
        assert (simulation.available, simulation.running) == (100, 100), "at 9:00"
        await simulation.advance_to(17.5)
        assert (simulation.available, simulation.running) == (100, 100)
        await simulation.advance_to(18.0)
        assert (simulation.available, simulation.running) == (500, 500), "at 18:00"
        await simulation.advance_to(22.5)
        assert (simulation.available, simulation.running) == (500, 500)
        await simulation.advance_to(23.0)
        assert (simulation.available, simulation.running) == (1000, 1000), "at 23:00"
        await simulation.advance_to(2.0)
        await simulation.reclaim(40)
        assert (simulation.available, simulation.running) == (960, 960), "after 40 owners returned"
        assert not any(ts.suspicious for ts in scheduler.tasks.values()), "evictions must not mark tasks as suspicious"
        await simulation.advance_to(6.5)
        assert (simulation.available, simulation.running) == (1000, 1000)
        await simulation.advance_to(7.0)
        assert (simulation.available, simulation.running) == (500, 500), "at 7:00"
        # Owners arrive at 8:00, although the desktop calendar allows sharing until 9:00.
        await simulation.advance_to(8.0)
        assert simulation.available == 100
        for _ in range(400):
            if not simulation.futures:
                break
            await simulation.step()
        assert not simulation.futures
        assert len(counts.by_key) == TASKS
        assert set(counts.by_key.values()) == {1}, "no result was counted twice"
        assert len(counts.by_worker) >= 1000, "every machine must have run a task"
        for machine in simulation.machines:
            if machine.worker is not None:
                machine.worker.kill()
