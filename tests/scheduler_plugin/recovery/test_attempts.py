"""Duplicate attempts: replicas, speculation and quorums."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import dask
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
"""Number of started attempts by node."""


@pytest.fixture(autouse=True)
def _reset_runs() -> None:
    RUNS.clear()


def named(*_: Any) -> str:
    """Wait for the latch named after this worker, then return that name."""
    name = get_worker().name
    RUNS[name] += 1
    held(name=name)
    return name


def return_value(value: Any = None, faulty_node: str = "") -> Any:
    """Return `value`, or a wrong result on `faulty_node`."""
    RUNS[get_worker().name] += 1
    return "odd" if get_worker().name == faulty_node else value


def get_worker_name() -> str:
    return str(get_worker().name)


async def submit_with_options(cluster: Mesh, function: Any, *args: Any, **options: Any) -> Any:
    with dask.annotate(mesh=options):
        return cluster.client.submit(function, *args, pure=False)


async def test_first_replica_wins():
    latches = {name: latch(name) for name in ("a", "b")}
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        future = await submit_with_options(cluster, named, replicas=2)
        await async_wait_for(lambda: RUNS["a"] == RUNS["b"] == 1)
        primary = cluster.scheduler.tasks[future.key].processing_on.name
        other = "b" if primary == "a" else "a"
        latches[other].set()
        assert await future == other, "the duplicate finished first"
        assert cluster.count_results([future]) == {other: 1}
        assert cluster.plugin.recovery.duplicates.by_key == {}
        slow = cluster.plugin.registry.get_by_name(primary)
        assert slow.duplicate_slots == 1, "a cancelled thread keeps its slot until it ends"
        latches[primary].set()
        await async_wait_for(lambda: slow.duplicate_slots == 0)
        assert sorted(await cluster.client.gather(cluster.client.map(lambda x: x + 1, range(20)))) == list(range(1, 21))
        del future


async def test_duplicated_task_is_not_stolen():
    latches = {name: latch(name) for name in ("a", "b")}
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        future = await submit_with_options(cluster, named, replicas=2)
        await async_wait_for(lambda: RUNS["a"] == RUNS["b"] == 1)
        ts, stealing = cluster.scheduler.tasks[future.key], cluster.scheduler.extensions["stealing"]
        (duplicate,) = cluster.plugin.recovery.duplicates.by_key[future.key]
        assert stealing.move_task_request(ts, ts.processing_on, cluster.scheduler.workers[duplicate]) == "in-flight"
        assert future.key not in {getattr(request, "key", request) for request in stealing.in_flight}
        for release in latches.values():
            release.set()
        await future
        assert RUNS == {"a": 1, "b": 1}


async def test_worker_death_promotes_duplicate():
    latches = {name: latch(name) for name in ("a", "b", "c")}
    async with mesh("a", "b", "c", nodes=(node("a"), node("b"), node("c"))) as cluster:
        future = await submit_with_options(cluster, named, replicas=2)
        await async_wait_for(lambda: RUNS.total() == 2)
        ts = cluster.scheduler.tasks[future.key]
        dying = ts.processing_on
        (duplicate,) = (name for name in RUNS if name != dying.name)
        await cluster.scheduler.remove_worker(dying.address, stimulus_id="test")
        assert ts.state == "processing"
        assert ts.processing_on.name == duplicate
        assert ts.suspicious == 0
        await async_wait_for(lambda: RUNS.total() == 3)  # The lost replica is replaced.
        latches[duplicate].set()
        assert await future == duplicate
        assert RUNS[duplicate] == 1, "the duplicate was not restarted"


def fail_on(node: str) -> str:
    RUNS[get_worker().name] += 1
    if get_worker().name == node:
        raise MemoryError(node)
    return held(str(get_worker().name))


async def test_only_last_attempt_fails_task():
    release = latch("latch")
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        future = await submit_with_options(cluster, fail_on, "a", replicas=2)
        await async_wait_for(lambda: RUNS["a"] >= 1 and RUNS["b"] == 1)
        await async_wait_for(lambda: cluster.scheduler.tasks[future.key].processing_on.name == "b")
        release.set()
        assert await future == "b"
        with pytest.raises(ZeroDivisionError):
            await (await submit_with_options(cluster, lambda: 1 / 0, replicas=2))


async def test_unresponsive_node_gets_duplicates():
    release = latch("a")
    latch("b").set()
    async with mesh("a", nodes=(node("a"), node("b"))) as cluster:
        future = cluster.client.submit(named, pure=False)
        await async_wait_for(lambda: RUNS["a"] == 1)
        await cluster.join("b")
        cluster.plugin.set_nodes((node("a", health=Health.SUSPECTED), node("b")))
        assert await future == "b"
        cluster.plugin.set_nodes((node("a"), node("b")))
        release.set()


async def test_cancel_removes_duplicates():
    latch("a"), latch("b")
    async with mesh("a", "b", nodes=(node("a"), node("b"))) as cluster:
        future = await submit_with_options(cluster, named, replicas=2)
        await async_wait_for(lambda: RUNS.total() == 2)
        await future.cancel()
        await async_wait_for(lambda: not cluster.scheduler.tasks)
        assert cluster.plugin.recovery.duplicates.by_key == {}


@pytest.mark.parametrize(
    ("elapsed", "runtimes", "late"),
    [
        (9.0, [], False),
        (9.0, [1.0, 1.0], False),
        (1.4, [1.0, 1.0, 1.0], False),
        (1.6, [1.0, 1.0, 9.0], True),
        (0.4, [0.1, 0.1, 0.1], False),
    ],
)
def test_is_straggler(elapsed, runtimes, late):
    assert is_straggler(elapsed, runtimes, SpeculationConfig()) is late


def short_task(release: str) -> str:
    RUNS[get_worker().name] += 1
    if release:
        held(name=release if get_worker().name == "a" else "open")
    else:
        time.sleep(0.03)
    return str(get_worker().name)


@pytest.mark.parametrize("is_mesh_task", [True, False])
async def test_only_mesh_stragglers_are_duplicated(is_mesh_task):
    release = latch("late")
    latch("open").set()
    if is_mesh_task:
        short_task.__mesh__ = {}
    try:
        async with mesh("a", nodes=(node("a"), node("b")), computemesh__speculation__min_runtime="200 ms") as cluster:
            await cluster.client.gather(cluster.client.map(short_task, [""] * 3, pure=False, key="short_task"))
            late = cluster.client.submit(short_task, "late", pure=False, key=("short_task", "late"))
            await async_wait_for(lambda: RUNS["a"] == 4)
            await cluster.join("b")
            if is_mesh_task:
                assert await late == "b"
            else:
                (ws,) = (ws for ws in cluster.scheduler.workers.values() if ws.name == "a")
                await async_wait_for(lambda: max(ws.executing.values(), default=0) > 1.0)
                cluster.plugin.recovery.speculation.start_duplicates()
                assert cluster.plugin.recovery.duplicates.by_key == {}, "unchanged Dask tasks run once"
            release.set()
            await late
    finally:
        short_task.__dict__.pop("__mesh__", None)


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
def test_decide_quorum(digests, quorum, running, expected):
    assert decide_quorum(digests, quorum, running) == expected


async def enable_quorum(cluster: Mesh) -> None:
    await cluster.client.register_plugin(DigestPlugin())


async def test_quorum_keeps_matching_results():
    # The memory manager could drop the second replica before the test sees it.
    config = {"distributed__scheduler__active_memory_manager__start": False}
    async with mesh("a", "b", nodes=(node("a"), node("b")), **config) as cluster:
        await enable_quorum(cluster)
        future = await submit_with_options(cluster, return_value, [1, 2.5, "x"], quorum=2)
        assert await future == [1, 2.5, "x"]
        assert RUNS == {"a": 1, "b": 1}
        await async_wait_for(lambda: cluster.count_results([future]) == {"a": 1, "b": 1})


async def test_quorum_reports_mismatch():
    events: list[tuple[str, str]] = []
    async with mesh("a", "b", "c", nodes=(node("a"), node("b"), node("c"))) as cluster:
        await enable_quorum(cluster)
        cluster.plugin.event_reported.connect(lambda kind, text, node, data: events.append((kind, node)))
        futures = [await submit_with_options(cluster, return_value, number, "b", quorum=2) for number in range(6)]
        assert await cluster.client.gather(futures) == list(range(6))
        assert RUNS["b"] >= 1
        assert set(events) == {("quorum-mismatch", "b")}


async def test_quorum_error_names_nodes():
    async with mesh(*"abcde", nodes=tuple(map(node, "abcde"))) as cluster:
        await enable_quorum(cluster)
        with pytest.raises(QuorumError, match=r"ran on 5 nodes \(a, b, c, d, e\), but no 2 results agree"):
            await (await submit_with_options(cluster, get_worker_name, quorum=2))


async def test_quorum_waits_for_more_nodes():
    async with mesh("a", nodes=(node("a"), node("b"))) as cluster:
        await enable_quorum(cluster)
        future = await submit_with_options(cluster, return_value, 7, quorum=2)
        await async_wait_for(lambda: cluster.plugin.recovery.quorum._votes.get(future.key))
        other = await submit_with_options(cluster, return_value, 8)
        assert await other == 8, "a pending quorum does not block other tasks"
        assert cluster.state(future) == "processing"
        await cluster.join("b")
        assert await future == 7
