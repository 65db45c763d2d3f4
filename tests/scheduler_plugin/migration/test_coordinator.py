"""A running task that moves: one copy runs, one result counts, whoever dies and whatever is heard when."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, cast

import dask
import pytest
from dask._task_spec import Task
from distributed import metrics
from distributed.exceptions import Reschedule
from distributed.worker import _run_task_simple
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh.exceptions import ComputeMeshError
from computemesh.models.node import HarvestState, Health
from computemesh.node_agent.executors.process.plugin import MigrationDefaults
from computemesh.placement.filters import EligibilityLimits
from computemesh.protocol.base import Message
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, PROCESS_STARTED_OP
from computemesh.protocol.scheduler import MigrationRequest, MigrationStatusRelay, ResolveMigrationRequest
from computemesh.runtime.output import output_topic
from computemesh.scheduler_plugin.diagnostics.attempt_history import AttemptHistory
from computemesh.scheduler_plugin.migration.state_machine import (
    MigrationAction,
    MigrationEvent,
    MigrationPhase,
    can_post_copy,
    get_eviction_reason,
    transition,
)
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

# ---------------------------------------------------------------- the table, on machines that die at any moment


@dataclass
class World:
    """Two machines with copies of one process, and the scheduler's side of the table. Words arrive late, in order."""

    source: str = "runs"
    target: str = "none"
    phase: MigrationPhase | None = MigrationPhase.TRANSFER
    official: str = "source"
    began_anew: bool = False
    ended: bool = False
    follows: bool = False
    """Its memory comes from the source's copy while it runs at the target."""
    lacks: bool = False
    to_source: deque[str] = field(default_factory=lambda: deque(["depart"]))
    to_target: deque[str] = field(default_factory=deque)
    to_arbiter: deque[MigrationEvent] = field(default_factory=deque)

    def hear(self, event: MigrationEvent) -> None:
        if self.phase is None:
            if event is MigrationEvent.ARRIVED:
                self.to_target.append("end")
            return
        self.phase, acts = transition(self.phase, event)
        for act in acts:
            match act:
                case MigrationAction.PROMOTE_TARGET:
                    self.official = "target"
                    self.to_target.append("adopt")
                case MigrationAction.DEMOTE_TARGET:
                    self.official = "source"
                case MigrationAction.RESUME_SOURCE:
                    self.to_source.append("go on")
                case MigrationAction.KILL_SOURCE:
                    self.to_source.append("end")
                case MigrationAction.KILL_TARGET:
                    self.to_target.append("end")

    def at_source(self) -> None:
        word = self.to_source.popleft() if self.to_source else ""
        if self.source in ("dead", "done"):
            return
        if word == "depart":
            self.source = "frozen"
            self.to_target.append("process")
        elif word == "go on":
            self.source = "runs"
        elif word == "end":
            self.source = "dead"

    def at_target(self) -> None:
        word = self.to_target.popleft() if self.to_target else ""
        if self.target == "dead":
            return
        if word == "process":
            self.target = "frozen"
            self.to_arbiter.append(MigrationEvent.ARRIVED)
        elif word == "adopt" and self.target == "frozen":
            self.target, self.lacks = "runs", self.follows
            if not self.follows:
                self.to_arbiter.append(MigrationEvent.RESUMED)
        elif word == "end":
            self.target = "dead"

    def memory_comes(self) -> None:
        """All that is still missing, or nothing more: then the target's copy ends."""
        if self.lacks and self.target == "runs":
            self.lacks = False
            if self.source == "frozen":
                self.to_arbiter.append(MigrationEvent.RESUMED)
            else:
                self.target_dies()

    def source_dies(self) -> None:
        if self.source != "dead":
            self.source = "dead"
            self.hear(MigrationEvent.SOURCE_LOST)
            if self.official == "source" and not self.ended:
                self.began_anew = True

    def source_sleeps(self) -> None:
        """Its worker is given up, and the task begins anew unless it has left; on waking the machine is as it was."""
        if self.source != "dead" and self.phase is not None:
            self.hear(MigrationEvent.SOURCE_LOST)
            self.began_anew = self.began_anew or self.official == "source"

    def target_dies(self) -> None:
        if self.target != "dead":
            self.target = "dead"
            # Once the move is over the source's execution is called off, whether its machine has heard it or not.
            alone = self.official == "target" and (self.phase is None or self.source == "dead")
            self.official = "source"
            self.hear(MigrationEvent.FAILED)
            if alone and not self.ended:
                self.began_anew = True

    def arbiter_hears(self) -> None:
        if self.to_arbiter:
            self.hear(self.to_arbiter.popleft())

    def takes_too_long(self) -> None:
        if self.phase in (MigrationPhase.TRANSFER, MigrationPhase.TRANSFER_ORPHANED):
            self.hear(MigrationEvent.FAILED)

    def task_ends(self) -> None:
        if not self.ended and "runs" in (self.source if self.official == "source" else self.target):
            self.ended = True
            self.hear(MigrationEvent.TASK_ENDED)


MOMENTS: list[Callable[[World], None]] = [
    World.at_source, World.at_target, World.memory_comes, World.arbiter_hears, World.source_dies, World.source_sleeps,
    World.target_dies, World.takes_too_long, World.task_ends,
]  # fmt: skip
PROMPT = MOMENTS[:4]


@settings(max_examples=600, deadline=None)
@given(st.booleans(), st.lists(st.sampled_from([*MOMENTS, *PROMPT, *PROMPT]), max_size=14))
def test_one_copy_runs_whoever_dies_and_none_is_left_standing(
    follows: bool, moments: list[Callable[[World], None]]
) -> None:
    world = World(follows=follows)
    for moment in moments:
        moment(world)
        assert [world.source, world.target].count("runs") <= 1
    for _ in range(8):
        for moment in PROMPT:
            moment(world)
            assert [world.source, world.target].count("runs") <= 1
        world.takes_too_long()
    assert "frozen" not in (world.source, world.target), "nobody waits for a word that never comes"
    if not world.ended and not world.began_anew:
        assert "runs" in (world.source, world.target), "the task is not lost"
    assert world.phase is None


@pytest.mark.parametrize(
    ("about", "drained", "why"),
    [
        ({}, False, ""),
        ({}, True, "a is being drained"),
        ({"draining": True}, False, "a is being drained"),
        ({"harvest": HarvestState.SUSPENDED}, False, "a was reclaimed by its owner"),
        ({"harvest": HarvestState.EVICTING}, False, "a was reclaimed by its owner"),
        ({"sample": {"battery": 30.0, "charging": False}}, False, "a runs on battery at 30 %"),
        ({"sample": {"battery": 30.0, "charging": True}}, False, ""),
    ],
)
def test_running_tasks_leave_whom_they_burden(about: dict[str, Any], drained: bool, why: str) -> None:
    assert get_eviction_reason(node("a", **about), drained, EligibilityLimits()) == why


@pytest.mark.parametrize(
    ("about", "follows"),
    [
        ({}, True),
        ({"draining": True}, True),
        ({"harvest": HarvestState.SUSPENDED}, False),
        ({"health": Health.SUSPECTED}, False),
        ({"sample": {"battery": 30.0, "charging": False}}, False),
    ],
)
def test_memory_follows_only_from_a_machine_that_stays_for_a_while(about: dict[str, Any], follows: bool) -> None:
    assert can_post_copy(node("a", **about), EligibilityLimits()) == follows


# ---------------------------------------------------------------- on a real scheduler


class Carriers:
    """Stands for the driver and the agents: capsules are tasks that wait for a latch, wherever they are."""

    def __init__(self, m: Mesh) -> None:
        self.m, self.told, self.events = m, [], []
        m.plugin.lifecycle.migration.send_to_driver = self.hear
        m.plugin.event_reported.connect(lambda kind, text, node, data: self.events.append((kind, text, data)))
        self.told: list[Message]
        self.events: list[tuple[str, str, dict[str, Any]]]

    def hear(self, message: Message) -> None:
        self.told.append(message)

    def wanted(self) -> MigrationRequest | None:
        return next((each for each in reversed(self.told) if isinstance(each, MigrationRequest)), None)

    def settled(self, transfer_id: str) -> dict[str, bool]:
        return {each.node: each.resume for each in self.told if isinstance(each, ResolveMigrationRequest)}

    def say(self, node: str, what: str, text: str = "", **data: Any) -> None:
        wanted = self.wanted()
        assert wanted is not None
        self.m.plugin.lifecycle.migration.handle_status(
            MigrationStatusRelay(transfer_id=wanted.transfer_id, node=node, phase=what, text=text, data=data)
        )


def anything() -> None:
    """The task; what runs of it is up to the executor below."""


class Capsules:
    """The executor of a worker whose capsules travel: each says where it is, and runs until its latch is set.

    One that began here waits for ``home``, one that came here for a latch of the worker's name.
    """

    def __init__(self, worker: Any, refuses: bool) -> None:
        self.worker, self.refuses = worker, refuses
        self.pool = ThreadPoolExecutor(4)

    def submit(self, function: Any, run_spec: Any, data: Any, delay: float) -> Any:
        ts = self.worker.state.tasks[run_spec.key]
        adopts = ADOPT_ANNOTATION in (ts.annotations or {})
        about = {"op": PROCESS_STARTED_OP, "key": ts.key, "run_id": ts.run_id, "name": "m-1"}

        def runs() -> str:
            if adopts and self.refuses:
                raise Reschedule
            self.worker.loop.add_callback(self.worker.batched_send, about)
            held(name=str(self.worker.name) if adopts else "home")
            return str(self.worker.name)

        return self.pool.submit(_run_task_simple, Task(ts.key, runs), {}, delay)

    def shutdown(self, wait: bool = True, **_: Any) -> None:
        self.pool.shutdown(wait=False)


async def begun(
    m: Mesh,
    refuses: bool = False,
    kind: type[Capsules] = Capsules,
    names: Iterable[str] = ("a", "b"),
    plain: bool = False,
    **asked: Any,
) -> tuple[Any, Carriers]:
    """Run a task on a, in a capsule that may travel; then the others join, to which it can. A `plain` one asks for
    nothing."""
    carriers = Carriers(m)
    for name in names:
        worker = m.workers.get(name) or await m.join(name)
        worker.executors["process"] = kind(worker, refuses)
        worker.metrics["mesh"] = lambda _worker: {"executors": ["process", "migratable"]}
        await worker.heartbeat()
        if name == "a":
            await async_wait_for(lambda: "migratable" in m.plugin.registry.get_by_name("a").executors)
            with nullcontext() if plain else dask.annotate(mesh=asked or {"migrate": True}):
                future = m.client.submit(anything, pure=False)
            await async_wait_for(lambda: m.plugin.lifecycle.migration.migratable)
    return future, carriers


def carrying(name: str, **about: Any) -> Any:
    return replace(node(name, **about), accepts_migrations=True)


def both() -> Any:
    return mesh("a", nodes=(carrying("a"), carrying("b")))


async def test_a_task_leaves_a_machine_whose_owner_is_back_and_counts_once():
    start = time.monotonic()
    latch("home")
    gate = latch("b")
    async with both() as m:
        future, carriers = await begun(m)
        m.plugin.set_nodes((carrying("b"), carrying("a", harvest=HarvestState.SUSPENDED)))
        await async_wait_for(carriers.wanted)
        wanted = carriers.wanted()
        assert (wanted.name, wanted.source, wanted.target) == ("m-1", "a", "b")
        assert m.plugin.recovery.duplicates.by_key == {}, "nothing runs twice meanwhile"
        carriers.say("b", "arrived", downtime=0.25)
        await async_wait_for(lambda: carriers.settled(wanted.transfer_id))
        assert carriers.settled(wanted.transfer_id) == {"a": False}
        ((kind, text, data),) = [event for event in carriers.events if event[0].startswith("migration-")]
        assert kind == "migration-completed"
        assert "a was reclaimed by its owner" in text
        assert (data["from"], data["to"]) == ("a", "b")
        assert 0.25 <= data["seconds"] < time.monotonic() - start + 1
        rows = m.plugin.diagnostics.records.describe(future.key)["attempts"]
        assert [(row["node"], row["outcome"], row["reason"]) for row in rows[:1]] == [("a", "migrated", "b")]
        assert rows[1]["node"] == "b"
        assert m.why(future)["chosen"]["node"] == "b"
        assert rows[1]["outcome"] in ("assigned", "running")
        gate.set()
        assert await future == "b"
        assert m.plugin.lifecycle.migration.migratable == m.plugin.lifecycle.migration.in_progress == {}
        assert all(place.duplicate_slots == 0 for place in m.plugin.registry.workers.values())
        assert not m.plugin.placement.constraints.has_reservations()


async def test_a_plain_task_on_a_node_that_wants_all_to_leave_does_and_holds_no_slot_afterwards():
    left = latch("home")
    gate = latch("b")
    async with both() as m:
        every = MigrationDefaults()
        every.install(m.workers["a"])
        every.enabled = True
        future, carriers = await begun(m, plain=True)
        await async_wait_for(lambda: (row := m.plugin.diagnostics.running.describe(future.key)) and row["isolated"])
        m.plugin.set_nodes((carrying("b"), carrying("a", harvest=HarvestState.SUSPENDED)))
        await async_wait_for(carriers.wanted)
        carriers.say("b", "arrived", downtime=0.25)
        await async_wait_for(lambda: carriers.settled(carriers.wanted().transfer_id))
        left.set()
        gate.set()
        assert await future == "b"
        assert m.plugin.lifecycle.migration.migratable == m.plugin.lifecycle.migration.in_progress == {}
        await async_wait_for(lambda: all(place.duplicate_slots == 0 for place in m.plugin.registry.workers.values()))


@pytest.mark.parametrize(("seconds", "goes"), [(0.1, True), (60.0, False), (-1.0, False)])
async def test_on_a_busy_mesh_it_takes_the_next_slot_of_short_tasks_and_waits_for_no_long_one(
    seconds: float, goes: bool
):
    busy, home, gate = latch("latch"), latch("home"), latch("b")
    async with both() as m:
        future, carriers = await begun(m)
        others = m.client.map(held, range(3), workers=["b"], pure=False)
        await async_wait_for(lambda: len(m.scheduler.workers[m.workers["b"].address].processing) == 3)
        m.scheduler.tasks[others[0].key].prefix.duration_average = seconds
        m.plugin.set_nodes((carrying("b"), carrying("a", harvest=HarvestState.SUSPENDED)))
        m.plugin.lifecycle.migration.reconcile()
        assert bool(carriers.wanted()) is goes
        if goes:
            carriers.say("b", "arrived", downtime=0.25)
            busy.set()
            await async_wait_for(lambda: carriers.settled(carriers.wanted().transfer_id))
        for each in (busy, home, gate):
            each.set()
        assert await future == ("b" if goes else "a")
        await m.client.gather(others)


def test_of_a_task_that_moved_each_machine_has_its_own_time():
    task, placements = SimpleNamespace(run_id=7), SimpleNamespace(generation_size=10)
    roster: Any = SimpleNamespace(workers={"tcp://b": SimpleNamespace(name="b")})
    executions = AttemptHistory(SimpleNamespace(tasks={"x": task}), roster, cast(Any, placements), str, str)
    executions.record_start(7)
    arrived = metrics.time()
    span = {"action": "compute", "start": arrived - 60, "stop": arrived + 5}
    executions.record_success("x", {"worker": "tcp://b", "startstops": [span]})
    ((_, found),) = executions.for_task("x")
    assert found.start_time == pytest.approx(arrived, abs=1)
    assert found.seconds == pytest.approx(5, abs=1)


async def test_a_target_that_cannot_go_on_with_it_gives_it_back():
    gate = latch("home")
    async with both() as m:
        future, carriers = await begun(m, refuses=True)
        asked = asyncio.create_task(m.plugin.lifecycle.migration.migrate(future.key))
        await async_wait_for(carriers.wanted)
        carriers.say("b", "arrived")
        with pytest.raises(ComputeMeshError, match="continues on a: b could not resume the task"):
            await asked
        assert carriers.settled("") == {"b": False, "a": True}
        assert m.scheduler.tasks[future.key].processing_on.name == "a"
        gate.set()
        assert await future == "a"


async def test_who_cannot_take_it_is_followed_by_the_next_and_who_uses_it_hears_what_holds_it():
    gates = [latch(name) for name in ("home", "b", "c")]
    async with mesh("a", nodes=(carrying("a"), carrying("b"), carrying("c"))) as m:
        heard: list[str] = []
        m.client.subscribe_topic(output_topic(m.client.id), lambda event: heard.append(event[1]["text"]))
        future, carriers = await begun(m, names=("a", "b", "c"))
        m.plugin.set_nodes((carrying("a", draining=True), carrying("b"), carrying("c")))
        await async_wait_for(carriers.wanted)
        first = carriers.wanted()
        carriers.say("a", "failed", "its numpy is another", fault="target")
        await async_wait_for(lambda: carriers.wanted() is not first)
        assert {first.target, carriers.wanted().target} == {"b", "c"}
        for _ in range(2):
            carriers.say("a", "failed", "it has a socket", fault="task")
            m.plugin.lifecycle.migration.reconcile()
            assert m.plugin.lifecycle.migration.in_progress == {}, "nobody else is asked"
            capsule = m.plugin.lifecycle.migration.migratable[future.key]
            capsule.retry_at, capsule.avoid_until = 0.0, {}
            m.plugin.lifecycle.migration.reconcile()
        await async_wait_for(lambda: heard)
        for gate in gates:
            gate.set()
        await future
        assert heard == [f"{future.key} cannot migrate: it has a socket"]


async def test_a_lost_machine_at_either_end_costs_nothing_that_the_other_has():
    gate = latch("home")
    async with both() as m:
        future, carriers = await begun(m)
        asked = asyncio.create_task(m.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(carriers.wanted)
        await m.scheduler.remove_worker(m.workers["b"].address, stimulus_id="test")
        with pytest.raises(ComputeMeshError, match="b has left"):
            await asked
        assert carriers.settled("")["a"] is True
        gate.set()
        assert await future == "a"


@pytest.mark.parametrize("end", ["all has followed", "the task was quicker", "its machine is lost"])
async def test_until_its_memory_has_followed_a_task_can_go_on_where_it_was(end: str):
    home, there = latch("home"), latch("b")
    async with both() as m:
        future, carriers = await begun(m)
        asked = asyncio.create_task(m.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(carriers.wanted)
        assert carriers.wanted().post_copy
        move = m.plugin.lifecycle.migration.in_progress[future.key]
        for _ in range(2):  # it may be said again
            carriers.say("b", "arrived", post_copy=True)
        await async_wait_for(lambda: move.resumed_at)
        assert carriers.settled("") == {}
        assert m.scheduler.tasks[future.key].processing_on.name == "b"
        if end == "its machine is lost":
            await m.scheduler.remove_worker(m.workers["b"].address, stimulus_id="test")
            with pytest.raises(ComputeMeshError, match="b has left"):
                await asked
            assert carriers.settled("")["a"] is True
            home.set()
            assert await future == "a"
        else:
            if end == "all has followed":
                carriers.say("b", "arrived", post_copy=False)
                await asked
            there.set()
            assert await future == "b"
            assert (await asked)["migrated"] is True
            assert carriers.settled("")["a"] is False
            assert [data["post_copy"] for kind, _, data in carriers.events if kind == "migration-completed"] == [True]
        there.set()


async def test_what_arrives_too_late_ends_there():
    gate = latch("home")
    async with both() as m:
        future, carriers = await begun(m)
        asked = asyncio.create_task(m.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(carriers.wanted)
        gate.set()
        assert await future == "a", "it ended on its way"
        assert (await asked)["migrated"] is False
        carriers.told = [message for message in carriers.told if isinstance(message, MigrationRequest)]
        carriers.say("b", "arrived")
        carriers.say("a", "sent")
        assert carriers.settled("") == {"b": False, "a": False}


async def test_what_was_sent_and_does_not_arrive_goes_on_where_it_was(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("computemesh.scheduler_plugin.migration.coordinator.ARRIVAL_TIMEOUT", 0.0)
    gate = latch("home")
    async with both() as m:
        future, carriers = await begun(m)
        asked = asyncio.create_task(m.plugin.lifecycle.migration.migrate(future.key, "b"))
        await async_wait_for(carriers.wanted)
        carriers.say("a", "sent")
        with pytest.raises(ComputeMeshError, match="the transfer timed out"):
            await asked
        assert carriers.settled("") == {"b": False, "a": True}
        gate.set()
        assert await future == "a"


async def test_who_asks_is_told_why_a_task_cannot_move():
    gate = latch("home")
    async with mesh("a", nodes=(carrying("a"), node("b"))) as m:
        future, carriers = await begun(m)
        moving = m.plugin.lifecycle.migration
        for key, to, user, why in [
            ("none", "", "", "none is not running"),
            (future.key, "a", "", "is already running on a"),
            (future.key, "b", "", "b does not accept migrations"),
            (future.key, "", "", "No other node can take"),
            (future.key, "c", "", "c has no worker"),
            (future.key, "", "eve", "does not belong to eve"),
        ]:
            with pytest.raises(ComputeMeshError, match=why):
                await moving.migrate(key, to, user)
        assert carriers.wanted() is None
        gate.set()
        await future
