"""Tests for the storage, replication and cleanup of checkpoints."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import dask
import pytest
from distributed import Worker, get_worker
from distributed.diagnostics.plugin import WorkerPlugin

import computemesh as mesh_api
from computemesh.node_agent.checkpoints.plugin import CheckpointExtension
from computemesh.node_agent.checkpoints.store import CheckpointQuotaError, CheckpointStore, InvalidCheckpointError
from computemesh.runtime.checkpoints import EXTENSION
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.scheduler_plugin.real_mesh import LATCHES, Mesh, latch, mesh, node

TASK, OTHER = "a" * 32, "b" * 32


@pytest.fixture
def store(tmp_path: Path) -> CheckpointStore:
    return CheckpointStore(str(tmp_path / "checkpoints"), limit=10_000)


def list_files(directory: Path) -> list[Path]:
    # Unlike rglob, os.walk tolerates concurrent deletions.
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]


def test_round_trip(store: CheckpointStore):
    name = store.save(TASK, [b"head", bytearray(b"body"), memoryview(b"")])
    assert store.load(TASK, name) == [b"head", b"body", b""]
    store.load(TASK, name)[0][0] = 0


def test_unchanged_blobs_written_once(store: CheckpointStore, tmp_path: Path):
    store.save(TASK, [b"1", b"large" * 1000])
    store.save(TASK, [b"2", b"large" * 1000])
    assert store.nbytes < 6000
    assert len(list_files(tmp_path)) == 5


def test_prune_keeps_pinned(store: CheckpointStore):
    first, second, third = (store.save(TASK, [value]) for value in (b"1", b"2", b"3"))
    store.prune(TASK, [second], sequence=2, unpin=second)
    assert (store.has(TASK, first), store.has(TASK, second), store.has(TASK, third)) == (True, True, True)
    store.prune(TASK, [second], sequence=3, unpin=first)
    store.prune(TASK, [first], sequence=1, unpin=third)
    assert (store.has(TASK, first), store.has(TASK, second), store.has(TASK, third)) == (False, True, True)


@pytest.mark.parametrize(
    "corrupt", [lambda file: file.write_bytes(b"other"), Path.unlink, lambda file: os.truncate(file, 3)]
)
def test_corruption_is_detected(store: CheckpointStore, tmp_path: Path, corrupt: Callable[[Path], None]):
    name = store.save(TASK, [b"content"])
    corrupt(next(file for file in list_files(tmp_path) if file.read_bytes() == b"content"))
    with pytest.raises(InvalidCheckpointError):
        store.load(TASK, name)


@pytest.mark.parametrize("task", ["../../etc", "", "A" * 32, OTHER[:-1]])
def test_path_traversal_is_rejected(store: CheckpointStore, task: str):
    with pytest.raises(InvalidCheckpointError):
        store.read_chunk(task, "c" * 64, 0)
    with pytest.raises(InvalidCheckpointError):
        store.read_chunk(TASK, "../passwd", 0)


def test_quota(store: CheckpointStore):
    name = store.save(TASK, [b"x" * 9000])
    with pytest.raises(CheckpointQuotaError):
        store.save(OTHER, [b"y" * 9000])
    assert store.load(TASK, name) == [b"x" * 9000]
    store.remove(TASK)
    store.save(OTHER, [b"y" * 9000])


def test_expire(tmp_path: Path):
    store = CheckpointStore(str(tmp_path))
    store.save(TASK, [b"old"])
    store.save(OTHER, [b"new"])
    for file in list_files(tmp_path / TASK):
        os.utime(file, (time.time() - 100, time.time() - 100))
    (tmp_path / "unrelated").mkdir()
    store.expire(50)
    assert sorted(path.name for path in tmp_path.iterdir()) == [OTHER, "unrelated"]


class CheckpointPlugin(WorkerPlugin):
    """Installs the checkpoint extension without the process executor."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def setup(self, worker: Worker) -> None:
        self._extension = CheckpointExtension(worker, str(self._directory / worker.name))
        self._extension.install()

    def transition(self, key: Any, start: str, finish: str, **kwargs: Any) -> None:
        if start == "executing":
            self._extension.release(key)


STARTED: list[tuple[str, int]] = []
"""The task name and item of value started iteration, in order."""


def sum_items(name: str, block_at: int, early: int = -1) -> int:
    """Sum ten items, blocking on a latch at the items `block_at` and `early`."""
    total = 0
    for item in mesh_api.resume(range(10), every="0.001 s"):
        STARTED.append((name, item))
        time.sleep(0.01)
        if item in (block_at, early):
            assert LATCHES["latch" if item == block_at else "early"].wait(DEFAULT_TIMEOUT)
        total += item
    return total


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Mesh]:
    STARTED.clear()
    latch("latch")
    async with mesh() as cluster:
        for name in ("a", "b", "c"):
            await cluster.join(name, plugins=[CheckpointPlugin(tmp_path)])
        yield cluster


def get_running_node(cluster: Mesh, future: Any) -> str:
    ws = cluster.scheduler.tasks[future.key].processing_on
    return str(ws.name) if ws is not None else ""


def get_tracked(cluster: Mesh) -> dict[Any, Any]:
    return cluster.plugin.recovery.checkpoints.by_key


async def wait_for_replica(cluster: Mesh, future: Any, item: int, name: str = "task") -> tuple[str, str]:
    """Wait until the task reaches `item` and its checkpoint is replicated. Return its node and the replica's node."""
    await async_wait_for(lambda: (name, item) in STARTED)
    tracked = get_tracked(cluster)[future.key]
    names = {worker.address: node for node, worker in cluster.workers.items()}
    await async_wait_for(
        lambda: tracked.records and len(tracked.records[0].holders) == 2 and not tracked.transfer.target
    )
    runner = get_running_node(cluster, future)
    (replica,) = {names[holder] for holder in tracked.records[0].holders} - {runner}
    return runner, replica


async def remove_node(cluster: Mesh, name: str) -> None:
    """Remove a node abruptly. Its task thread keeps running, but can no longer write checkpoints."""

    def fail_write(*_: Any) -> None:
        raise OSError("the machine is gone")

    cluster.workers[name].extensions[EXTENSION].store.write = fail_write
    await cluster.scheduler.remove_worker(cluster.workers[name].address, stimulus_id="test", expected=True)


def corrupt(directory: Path, name: str) -> None:
    for file in directory.rglob(name):
        file.write_bytes(b"rubbish")


async def test_corrupt_checkpoint_falls_back(cluster: Mesh, tmp_path: Path):
    latch("early")
    future = cluster.client.submit(sum_items, "task", 6, early=3, pure=False)
    await wait_for_replica(cluster, future, 3)
    LATCHES["early"].set()
    runner, replica = await wait_for_replica(cluster, future, 6)
    newest = get_tracked(cluster)[future.key].records[0]
    corrupt(tmp_path / replica, newest.name)
    await remove_node(cluster, runner)
    LATCHES["latch"].set()
    assert await future == sum(range(10))
    items = [item for _, item in STARTED]
    assert items.count(2) == 1, "the task must not restart"
    assert items.count(5) == 2, "the task must resume from the older checkpoint"


async def test_reused_key_starts_fresh(cluster: Mesh):
    future = cluster.client.submit(sum_items, "first", 6, key="mine")
    await wait_for_replica(cluster, future, 6, "first")
    token = get_tracked(cluster)["mine"].token
    LATCHES["latch"].set()
    future.release()
    await async_wait_for(lambda: "mine" not in cluster.scheduler.tasks and "mine" not in get_tracked(cluster))
    future = cluster.client.submit(sum_items, "second", -1, key="mine")
    assert await future == sum(range(10))
    assert [item for name, item in STARTED if name == "second"] == [*range(10)]
    assert "mine" not in get_tracked(cluster)
    assert token


async def test_cleanup_after_success(cluster: Mesh, tmp_path: Path):
    future = cluster.client.submit(sum_items, "task", 6, pure=False)
    await wait_for_replica(cluster, future, 6)
    assert list_files(tmp_path)
    LATCHES["latch"].set()
    await future
    assert not get_tracked(cluster)
    await async_wait_for(lambda: not list_files(tmp_path))


async def test_replicates_after_replica_loss(cluster: Mesh):
    future = cluster.client.submit(sum_items, "task", 6, pure=False)
    runner, replica = await wait_for_replica(cluster, future, 6)
    await remove_node(cluster, replica)
    same_runner, other = await wait_for_replica(cluster, future, 6)
    assert (same_runner, {runner, replica, other}) == (runner, {"a", "b", "c"})
    await remove_node(cluster, runner)
    LATCHES["latch"].set()
    assert await future == sum(range(10))
    assert STARTED.count(("task", 5)) == 1


async def test_replicates_after_runner_loss(cluster: Mesh):
    """The task may wait a long time for a node, and the node with the only replica may leave too."""
    future = cluster.client.submit(sum_items, "task", 6, pure=False)
    runner, _ = await wait_for_replica(cluster, future, 6)
    newest = get_tracked(cluster)[future.key].records[0]
    await remove_node(cluster, runner)
    await async_wait_for(lambda: len(newest.holders) == 2)
    assert get_tracked(cluster)[future.key].records[0] is newest
    LATCHES["latch"].set()
    assert await future == sum(range(10))


async def test_first_attempt_skips_lookup(cluster: Mesh):
    queries, handler = [], cluster.scheduler.handlers["mesh_checkpoints"]

    async def record_query(worker: str, key: Any) -> Any:
        queries.append(key)
        return await handler(worker, key)

    cluster.scheduler.handlers["mesh_checkpoints"] = record_query
    latch("early")
    future = cluster.client.submit(sum_items, "early", -1, early=0, pure=False)
    await async_wait_for(lambda: ("early", 0) in STARTED)
    assert not queries
    LATCHES["early"].set()
    assert await future == sum(range(10))
    assert queries, "saving requires a token"


async def test_replicates_to_new_node(tmp_path: Path):
    STARTED.clear()
    latch("latch")
    async with mesh() as cluster:
        await cluster.join("a", plugins=[CheckpointPlugin(tmp_path)])
        future = cluster.client.submit(sum_items, "task", 6, pure=False)
        await async_wait_for(lambda: ("task", 6) in STARTED and get_tracked(cluster)[future.key].records)
        await cluster.join("b", plugins=[CheckpointPlugin(tmp_path)])
        assert await wait_for_replica(cluster, future, 6) == ("a", "b")
        LATCHES["latch"].set()
        await future


def loop_with_generator() -> None:
    """Loop with a generator in a local variable, which cannot be pickled."""
    stream = (value for value in range(1000))
    for item in mesh_api.resume(range(10), every="0.001 s"):
        time.sleep(0.01)
        if next(stream) == 6:
            STARTED.append(("unsaved", item))
            assert LATCHES["latch"].wait(DEFAULT_TIMEOUT)


@pytest.mark.filterwarnings("ignore:.*cannot be saved:RuntimeWarning")
async def test_progress_shows_save_error(cluster: Mesh):
    future = cluster.client.submit(loop_with_generator, pure=False)
    await async_wait_for(lambda: "`stream` cannot be saved" in cluster.why(future)["message"])
    LATCHES["latch"].set()
    await future


async def test_duplicate_resumes_from_checkpoint(cluster: Mesh):
    future = cluster.client.submit(sum_items, "task", 6, pure=False)
    await wait_for_replica(cluster, future, 6)
    assert cluster.plugin.recovery.duplicates.add(cluster.scheduler.tasks[future.key])
    await async_wait_for(lambda: STARTED.count(("task", 6)) == 2)
    LATCHES["latch"].set()
    assert await future == sum(range(10))
    assert STARTED.count(("task", 5)) == 1


def block_on_first_node(block_at: int) -> str:
    """Loop over ten items, blocking twice on the first node. Return the node that finished the loop."""
    for item in mesh_api.resume(range(10), every="0.001 s"):
        name = str(get_worker().name)
        STARTED.append((name, item))
        time.sleep(0.01)
        if name == STARTED[0][0] and item in (block_at, block_at + 3):
            assert LATCHES["early" if item == block_at else "latch"].wait(DEFAULT_TIMEOUT)
    return name


async def test_drain_reschedules_after_checkpoint(tmp_path: Path):
    """A drain must not have to wait for long tasks that cannot migrate."""
    STARTED.clear()
    gates = latch("early"), latch("latch")
    async with mesh(nodes=(node("a"), node("b"))) as cluster:
        for name in ("a", "b"):
            await cluster.join(
                name,
                1,
                plugins=[CheckpointPlugin(tmp_path)],
                metrics={"mesh": lambda worker: {"executors": ["process"]}},
                executor={"process": ThreadPoolExecutor(1)},
            )
        with dask.annotate(mesh={"checkpoint": True}):
            future = cluster.client.submit(block_on_first_node, 4, pure=False)
        await async_wait_for(lambda: STARTED[4:])
        first = STARTED[0][0]
        drain = asyncio.create_task(cluster.plugin.lifecycle.drainer.drain(first))
        # An earlier checkpoint may be reported after the drain starts, and complete it.
        await async_wait_for(lambda: cluster.plugin.registry.forced_reasons or drain.done())
        gates[0].set()
        assert await future != first
        assert (await drain)["running"] == 0
        assert next(item for name, item in STARTED if name != first) > 0, "the task must not restart"
        attempt = cluster.plugin.diagnostics.records.describe(future.key)["attempts"][0]
        assert (attempt["node"], attempt["outcome"], attempt["reason"]) == (first, "lost", f"{first} is being drained")
        gates[1].set()


async def test_lookup_limited_to_running_worker(cluster: Mesh):
    future = cluster.client.submit(sum_items, "task", 6, pure=False)
    runner, _ = await wait_for_replica(cluster, future, 6)
    for name, worker in cluster.workers.items():
        response = await worker.scheduler.mesh_checkpoints(worker=worker.address, key=future.key)
        assert bool(response) is (name == runner)
    LATCHES["latch"].set()
    await future


async def test_shared_store_needs_no_replica(tmp_path: Path):
    STARTED.clear()
    latch("latch")
    shared = tmp_path / "shared"
    async with mesh(computemesh__checkpoints__url=str(shared)) as cluster:
        for name in ("a", "b"):
            await cluster.join(name, plugins=[CheckpointPlugin(tmp_path)])
        future = cluster.client.submit(sum_items, "task", 6, pure=False)
        await async_wait_for(lambda: ("task", 6) in STARTED and len(get_tracked(cluster)[future.key].records) == 2)
        runner = get_running_node(cluster, future)
        await remove_node(cluster, runner)
        LATCHES["latch"].set()
        assert await future == sum(range(10))
        assert STARTED.count(("task", 3)) == 1
        await async_wait_for(lambda: not list_files(shared))
        assert not any((tmp_path / name).exists() for name in ("a", "b"))


async def test_loop_without_extension(tmp_path: Path):
    STARTED.clear()
    latch("latch").set()
    async with mesh("a") as cluster:
        assert await cluster.client.submit(sum_items, "task", -1, pure=False) == sum(range(10))
        assert EXTENSION not in cluster.workers["a"].extensions
    assert dask.config.get("computemesh.checkpoints.url", "") == ""
