"""One task on several machines: the first result counts, once, and nothing is lost whoever leaves."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import pytest
from distributed import get_worker

from computemesh.exceptions import QuorumError
from computemesh.models.node import Health
from computemesh.node_agent.worker.quorum import DigestPlugin
from computemesh.scheduler_plugin.recovery.quorum import QuorumDecision, decide_quorum
from computemesh.scheduler_plugin.recovery.speculation import SpeculationConfig, is_straggler
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, held, latch, mesh, node

RUNS: Counter[str] = Counter()
"""Executions begun, by node."""


@pytest.fixture(autouse=True)
def _nothing_has_run() -> None:
    RUNS.clear()


def named(*_: Any) -> str:
    """Return who ran it; on a node with a latch of its name only when that is set."""
    name = get_worker().name
    RUNS[name] += 1
    held(name=name)
    return name


def told(value: Any = None, odd: str = "") -> Any:
    """Come to `value`, on the odd node to something else."""
    RUNS[get_worker().name] += 1
    return "odd" if get_worker().name == odd else value


def own_name() -> str:
    return str(get_worker().name)


def asking(**spec: Any) -> dict[str, Any]:
    return {"annotations": {"mesh": spec}, "pure": False}


async def submitted(m: Mesh, function: Any, *arguments: Any, **spec: Any) -> Any:
    import dask

    with dask.annotate(mesh=spec):
        return m.client.submit(function, *arguments, pure=False)


async def test_the_first_replica_counts_and_the_other_leaves_no_trace():
    gates = {name: latch(name) for name in ("a", "b")}
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as m:
        future = await submitted(m, named, replicas=2)
        await async_wait_for(lambda: RUNS["a"] == RUNS["b"] == 1)
        official = m.scheduler.tasks[future.key].processing_on.name
        other = "b" if official == "a" else "a"
        gates[other].set()
        assert await future == other, "the shadow was first"
        assert m.ran([future]) == {other: 1}
        assert m.plugin.recovery.duplicates.by_key == {}
        slow = m.plugin.registry.get_by_name(official)
        assert slow.duplicate_slots == 1, "a thread that nobody can stop takes its slot until it ends"
        gates[official].set()
        await async_wait_for(lambda: slow.duplicate_slots == 0)
        assert sorted(await m.client.gather(m.client.map(lambda x: x + 1, range(20)))) == list(range(1, 21))
        del future


async def test_a_task_that_has_shadows_is_not_stolen():
    gates = {name: latch(name) for name in ("a", "b")}
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as m:
        future = await submitted(m, named, replicas=2)
        await async_wait_for(lambda: RUNS["a"] == RUNS["b"] == 1)
        ts, stealing = m.scheduler.tasks[future.key], m.scheduler.extensions["stealing"]
        (shadow,) = m.plugin.recovery.duplicates.by_key[future.key]
        assert stealing.move_task_request(ts, ts.processing_on, m.scheduler.workers[shadow]) == "in-flight"
        assert future.key not in {getattr(asked, "key", asked) for asked in stealing.in_flight}
        for gate in gates.values():
            gate.set()
        await future
        assert RUNS == {"a": 1, "b": 1}


async def test_a_worker_that_dies_costs_a_replicated_task_nothing():
    gates = {name: latch(name) for name in ("a", "b", "c")}
    async with mesh("a", "b", "c", nodes=(node("a"), node("b"), node("c"))) as m:
        future = await submitted(m, named, replicas=2)
        await async_wait_for(lambda: RUNS.total() == 2)
        ts = m.scheduler.tasks[future.key]
        dying = ts.processing_on
        (shadow,) = (name for name in RUNS if name != dying.name)
        await m.scheduler.remove_worker(dying.address, stimulus_id="test")
        assert ts.state == "processing"
        assert ts.processing_on.name == shadow
        assert ts.suspicious == 0
        await async_wait_for(lambda: RUNS.total() == 3)  # there are two of it again
        gates[shadow].set()
        assert await future == shadow
        assert RUNS[shadow] == 1, "it went on where it was"


def fails_on(node: str) -> str:
    RUNS[get_worker().name] += 1
    if get_worker().name == node:
        raise MemoryError(node)
    return held(str(get_worker().name))


async def test_only_the_last_execution_that_lives_may_fail_the_task():
    gate = latch("latch")
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as m:
        future = await submitted(m, fails_on, "a", replicas=2)
        await async_wait_for(lambda: RUNS["a"] >= 1 and RUNS["b"] == 1)
        await async_wait_for(lambda: m.scheduler.tasks[future.key].processing_on.name == "b")
        gate.set()
        assert await future == "b"
        with pytest.raises(ZeroDivisionError):
            await (await submitted(m, lambda: 1 / 0, replicas=2))


async def test_what_runs_on_a_machine_that_fell_silent_runs_elsewhere_too_at_once():
    gate = latch("a")
    latch("b").set()
    async with mesh("a", nodes=(node("a"), node("b"))) as m:
        future = m.client.submit(named, pure=False)
        await async_wait_for(lambda: RUNS["a"] == 1)
        await m.join("b")
        m.plugin.set_nodes((node("a", health=Health.SUSPECTED), node("b")))
        assert await future == "b"
        m.plugin.set_nodes((node("a"), node("b")))
        gate.set()


async def test_a_cancelled_task_takes_its_shadows_along():
    latch("a"), latch("b")
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as m:
        future = await submitted(m, named, replicas=2)
        await async_wait_for(lambda: RUNS.total() == 2)
        await future.cancel()
        await async_wait_for(lambda: not m.scheduler.tasks)
        assert m.plugin.recovery.duplicates.by_key == {}


@pytest.mark.parametrize(
    ("elapsed", "known", "late"),
    [
        (9.0, [], False),
        (9.0, [1.0, 1.0], False),
        (1.4, [1.0, 1.0, 1.0], False),
        (1.6, [1.0, 1.0, 9.0], True),
        (0.4, [0.1, 0.1, 0.1], False),
    ],
)
def test_a_straggler_is_late_by_the_median_of_its_kind(elapsed, known, late):
    assert is_straggler(elapsed, known, SpeculationConfig()) is late


def brief(gate: str) -> str:
    RUNS[get_worker().name] += 1
    if gate:
        held(name=gate if get_worker().name == "a" else "open")
    else:
        time.sleep(0.03)
    return str(get_worker().name)


@pytest.mark.parametrize("ours", [True, False])
async def test_a_straggler_of_ours_gets_a_shadow_on_an_idle_machine(ours):
    gate = latch("late")
    latch("open").set()
    if ours:
        brief.__mesh__ = {}
    try:
        async with mesh("a", nodes=(node("a"), node("b")), computemesh__speculation__min_runtime="200 ms") as m:
            await m.client.gather(m.client.map(brief, [""] * 3, pure=False, key="brief"))
            late = m.client.submit(brief, "late", pure=False, key=("brief", "late"))
            await async_wait_for(lambda: RUNS["a"] == 4)
            await m.join("b")
            if ours:
                assert await late == "b"
            else:
                (ws,) = (ws for ws in m.scheduler.workers.values() if ws.name == "a")
                await async_wait_for(lambda: max(ws.executing.values(), default=0) > 1.0)
                m.plugin.recovery.speculation.start_duplicates()
                assert m.plugin.recovery.duplicates.by_key == {}, "unchanged Dask tasks run once"
            gate.set()
            await late
    finally:
        brief.__dict__.pop("__mesh__", None)


@pytest.mark.parametrize(
    ("digests", "quorum", "running", "expected"),
    [
        ({"a": "x"}, 2, 1, QuorumDecision()),
        ({"a": "x", "b": ""}, 2, 0, QuorumDecision()),
        ({"a": "x", "b": "x"}, 2, 0, QuorumDecision(agreed="x")),
        ({"a": "x", "b": "y"}, 2, 0, QuorumDecision(needs_attempt=True)),
        ({"a": "x", "b": "y"}, 2, 1, QuorumDecision()),
        ({"a": "x", "b": "y", "c": "y"}, 2, 0, QuorumDecision(agreed="y")),
        ({"a": "x", "b": "y", "c": "y"}, 3, 0, QuorumDecision(needs_attempt=True)),
    ],
)
def test_who_agrees(digests, quorum, running, expected):
    assert decide_quorum(digests, quorum, running) == expected


async def quorate(m: Mesh) -> None:
    await m.client.register_plugin(DigestPlugin())


async def test_a_result_counts_once_two_machines_agree_and_both_keep_it():
    # Dask drops copies beyond those wanted, which are one in these tests, maybe before anybody has looked.
    calm = {"distributed__scheduler__active_memory_manager__start": False}
    async with mesh("a", "b", nodes=(node("a"), node("b")), **calm) as m:
        await quorate(m)
        future = await submitted(m, told, [1, 2.5, "x"], quorum=2)
        assert await future == [1, 2.5, "x"]
        assert RUNS == {"a": 1, "b": 1}
        await async_wait_for(lambda: m.ran([future]) == {"a": 1, "b": 1})


async def test_a_machine_that_disagrees_is_named_and_its_result_dropped():
    heard: list[tuple[str, str]] = []
    async with mesh("a", "b", "c", nodes=(node("a"), node("b"), node("c"))) as m:
        await quorate(m)
        m.plugin.event_reported.connect(lambda kind, text, node, data: heard.append((kind, node)))
        futures = [await submitted(m, told, number, "b", quorum=2) for number in range(6)]
        assert await m.client.gather(futures) == list(range(6))
        assert RUNS["b"] >= 1
        assert set(heard) == {("quorum-mismatch", "b")}


async def test_machines_that_never_agree_end_in_an_error_that_names_them():
    async with mesh(*"abcde", nodes=tuple(map(node, "abcde"))) as m:
        await quorate(m)
        with pytest.raises(QuorumError, match=r"ran on 5 machines \(a, b, c, d, e\), and no 2 of them"):
            await (await submitted(m, own_name, quorum=2))


async def test_a_quorum_without_enough_machines_waits_for_one_more():
    async with mesh("a", nodes=(node("a"), node("b"))) as m:
        await quorate(m)
        future = await submitted(m, told, 7, quorum=2)
        await async_wait_for(lambda: m.plugin.recovery.quorum._votes.get(future.key))
        other = await submitted(m, told, 8)
        assert await other == 8, "a result that waits holds nobody up"
        assert m.state(future) == "processing"
        await m.join("b")
        assert await future == 7
