"""Checkpoints on nodes: whole or not there, never another task's, copied elsewhere, and gone with their task."""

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

# ---------------------------------------------------------------- the store


@pytest.fixture
def store(tmp_path: Path) -> CheckpointStore:
    return CheckpointStore(str(tmp_path / "checkpoints"), limit=10_000)


def files(folder: Path) -> list[Path]:
    # Unlike `rglob`, it does not mind what is removed meanwhile.
    return [Path(place, name) for place, _, names in os.walk(folder) for name in names]


def test_a_checkpoint_comes_back_as_it_was_and_can_be_changed(store: CheckpointStore):
    name = store.save(TASK, [b"head", bytearray(b"body"), memoryview(b"")])
    assert store.load(TASK, name) == [b"head", b"body", b""]
    store.load(TASK, name)[0][0] = 0


def test_what_has_not_changed_is_written_once(store: CheckpointStore, tmp_path: Path):
    store.save(TASK, [b"1", b"large" * 1000])
    store.save(TASK, [b"2", b"large" * 1000])
    assert store.nbytes < 6000
    assert len(files(tmp_path)) == 5


def test_what_nobody_has_heard_of_yet_stays(store: CheckpointStore):
    first, second, third = (store.save(TASK, [each]) for each in (b"1", b"2", b"3"))
    store.prune(TASK, [second], sequence=2, unpin=second)
    assert (store.has(TASK, first), store.has(TASK, second), store.has(TASK, third)) == (True, True, True)
    store.prune(TASK, [second], sequence=3, unpin=first)
    store.prune(TASK, [first], sequence=1, unpin=third)
    assert (store.has(TASK, first), store.has(TASK, second), store.has(TASK, third)) == (False, True, True)


@pytest.mark.parametrize(
    "spoil", [lambda file: file.write_bytes(b"other"), Path.unlink, lambda file: os.truncate(file, 3)]
)
def test_what_was_altered_lost_or_cut_off_is_no_checkpoint(
    store: CheckpointStore, tmp_path: Path, spoil: Callable[[Path], None]
):
    name = store.save(TASK, [b"content"])
    spoil(next(file for file in files(tmp_path) if file.read_bytes() == b"content"))
    with pytest.raises(InvalidCheckpointError):
        store.load(TASK, name)


@pytest.mark.parametrize("task", ["../../etc", "", "A" * 32, OTHER[:-1]])
def test_a_name_leads_nowhere_else(store: CheckpointStore, task: str):
    with pytest.raises(InvalidCheckpointError):
        store.read_chunk(task, "c" * 64, 0)
    with pytest.raises(InvalidCheckpointError):
        store.read_chunk(TASK, "../passwd", 0)


def test_a_full_store_takes_nothing_more_and_keeps_what_it_has(store: CheckpointStore):
    name = store.save(TASK, [b"x" * 9000])
    with pytest.raises(CheckpointQuotaError):
        store.save(OTHER, [b"y" * 9000])
    assert store.load(TASK, name) == [b"x" * 9000]
    store.remove(TASK)
    store.save(OTHER, [b"y" * 9000])


def test_what_nobody_told_the_end_of_goes_by_age(tmp_path: Path):
    store = CheckpointStore(str(tmp_path))
    store.save(TASK, [b"old"])
    store.save(OTHER, [b"new"])
    for file in files(tmp_path / TASK):
        os.utime(file, (time.time() - 100, time.time() - 100))
    (tmp_path / "not ours").mkdir()
    store.expire(50)
    assert sorted(path.name for path in tmp_path.iterdir()) == [OTHER, "not ours"]


# ---------------------------------------------------------------- workers and their scheduler


class Keeps(WorkerPlugin):
    """Gives a worker in this process its checkpoints, as `ProcessExecutorPlugin` does."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def setup(self, worker: Worker) -> None:
        self._kept = CheckpointExtension(worker, str(self._folder / worker.name))
        self._kept.install()

    def transition(self, key: Any, start: str, finish: str, **kwargs: Any) -> None:
        if start == "executing":
            self._kept.release(key)


BEGAN: list[tuple[str, int]] = []
"""The items in the order in which they began, with the names of their tasks."""


def counts(name: str, held: int, early: int = -1) -> int:
    """Go over ten items; wait in one of them, or in two."""
    total = 0
    for item in mesh_api.resume(range(10), every="0.001 s"):
        BEGAN.append((name, item))
        time.sleep(0.01)
        if item in (held, early):
            assert LATCHES["latch" if item == held else "early"].wait(DEFAULT_TIMEOUT)
        total += item
    return total


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[Mesh]:
    BEGAN.clear()
    latch("latch")
    async with mesh() as found:
        for name in ("a", "b", "c"):
            await found.join(name, plugins=[Keeps(tmp_path)])
        yield found


def runner_of(found: Mesh, future: Any) -> str:
    ws = found.scheduler.tasks[future.key].processing_on
    return str(ws.name) if ws is not None else ""


def books(found: Mesh) -> dict[Any, Any]:
    return found.plugin.recovery.checkpoints.by_key


async def held_at(found: Mesh, future: Any, item: int, name: str = "task") -> tuple[str, str]:
    """Wait until a task is at an item and its newest checkpoint on two nodes; return its own, and the other."""
    await async_wait_for(lambda: (name, item) in BEGAN)
    book = books(found)[future.key]
    names = {worker.address: node for node, worker in found.workers.items()}
    await async_wait_for(lambda: book.records and len(book.records[0].holders) == 2 and not book.transfer.target)
    runner = runner_of(found, future)
    (buddy,) = {names[holder] for holder in book.records[0].holders} - {runner}
    return runner, buddy


async def leaves(found: Mesh, name: str) -> None:
    """Take a node away without a word. Its thread goes on in this process, but reaches no disk any more."""

    def gone(*_: Any) -> None:
        raise OSError("the machine is gone")

    found.workers[name].extensions[EXTENSION].store.write = gone
    await found.scheduler.remove_worker(found.workers[name].address, stimulus_id="test", expected=True)


def spoil(folder: Path, name: str) -> None:
    for file in folder.rglob(name):
        file.write_bytes(b"rubbish")


async def test_a_spoilt_checkpoint_is_refused_and_the_one_before_it_used(three: Mesh, tmp_path: Path):
    latch("early")
    future = three.client.submit(counts, "task", 6, early=3, pure=False)
    await held_at(three, future, 3)
    LATCHES["early"].set()
    runner, buddy = await held_at(three, future, 6)
    newest = books(three)[future.key].records[0]
    spoil(tmp_path / buddy, newest.name)
    await leaves(three, runner)
    LATCHES["latch"].set()
    assert await future == sum(range(10))
    items = [item for _, item in BEGAN]
    assert items.count(2) == 1, "it did not begin anew"
    assert items.count(5) == 2, "it went on before the last checkpoint"


async def test_another_task_under_the_same_key_finds_nothing(three: Mesh):
    future = three.client.submit(counts, "first", 6, key="mine")
    await held_at(three, future, 6, "first")
    word = books(three)["mine"].token
    LATCHES["latch"].set()
    future.release()
    await async_wait_for(lambda: "mine" not in three.scheduler.tasks and "mine" not in books(three))
    future = three.client.submit(counts, "second", -1, key="mine")
    assert await future == sum(range(10))
    assert [item for name, item in BEGAN if name == "second"] == [*range(10)]
    assert "mine" not in books(three)
    assert word


async def test_all_is_gone_once_the_result_is_there(three: Mesh, tmp_path: Path):
    future = three.client.submit(counts, "task", 6, pure=False)
    await held_at(three, future, 6)
    assert files(tmp_path)
    LATCHES["latch"].set()
    await future
    assert not books(three)
    await async_wait_for(lambda: not files(tmp_path))


async def test_when_the_node_with_the_copy_leaves_another_gets_one(three: Mesh):
    future = three.client.submit(counts, "task", 6, pure=False)
    runner, buddy = await held_at(three, future, 6)
    await leaves(three, buddy)
    again, other = await held_at(three, future, 6)
    assert (again, {runner, buddy, other}) == (runner, {"a", "b", "c"})
    await leaves(three, runner)
    LATCHES["latch"].set()
    assert await future == sum(range(10))
    assert BEGAN.count(("task", 5)) == 1


async def test_when_the_tasks_own_node_leaves_the_copy_is_copied_again(three: Mesh):
    """The task may wait for a machine for long, and the one with the only copy may leave too."""
    future = three.client.submit(counts, "task", 6, pure=False)
    runner, _ = await held_at(three, future, 6)
    newest = books(three)[future.key].records[0]
    await leaves(three, runner)
    await async_wait_for(lambda: len(newest.holders) == 2)
    assert books(three)[future.key].records[0] is newest
    LATCHES["latch"].set()
    assert await future == sum(range(10))


async def test_a_task_that_has_saved_nothing_does_not_ask_before_it_begins(three: Mesh):
    asked, handler = [], three.scheduler.handlers["mesh_checkpoints"]

    async def asks(comm: Any, worker: str, key: Any) -> Any:
        asked.append(key)
        return await handler(comm, worker, key)

    three.scheduler.handlers["mesh_checkpoints"] = asks
    latch("early")
    begins = three.client.submit(counts, "early", -1, early=0, pure=False)
    await async_wait_for(lambda: ("early", 0) in BEGAN)
    assert not asked
    LATCHES["early"].set()
    assert await begins == sum(range(10))
    assert asked, "it asks where to save"


async def test_a_node_that_comes_later_takes_the_copy_that_nobody_could(tmp_path: Path):
    BEGAN.clear()
    latch("latch")
    async with mesh() as found:
        await found.join("a", plugins=[Keeps(tmp_path)])
        future = found.client.submit(counts, "task", 6, pure=False)
        await async_wait_for(lambda: ("task", 6) in BEGAN and books(found)[future.key].records)
        await found.join("b", plugins=[Keeps(tmp_path)])
        assert await held_at(found, future, 6) == ("a", "b")
        LATCHES["latch"].set()
        await future


def cannot_be_saved() -> None:
    """Read on from a generator, which nobody can save."""
    stream = (each for each in range(1000))
    for item in mesh_api.resume(range(10), every="0.001 s"):
        time.sleep(0.01)
        if next(stream) == 6:
            BEGAN.append(("unsaved", item))
            assert LATCHES["latch"].wait(DEFAULT_TIMEOUT)


@pytest.mark.filterwarnings("ignore:.*cannot be saved:RuntimeWarning")
async def test_why_a_task_has_no_checkpoints_is_said_where_its_progress_is(three: Mesh):
    future = three.client.submit(cannot_be_saved, pure=False)
    await async_wait_for(lambda: "`stream` cannot be saved" in three.why(future)["message"])
    LATCHES["latch"].set()
    await future


async def test_a_shadow_goes_on_from_the_checkpoint_too(three: Mesh):
    """A task that is late is not begun anew on a faster node."""
    future = three.client.submit(counts, "task", 6, pure=False)
    await held_at(three, future, 6)
    assert three.plugin.recovery.duplicates.add(three.scheduler.tasks[future.key])
    await async_wait_for(lambda: BEGAN.count(("task", 6)) == 2)
    LATCHES["latch"].set()
    assert await future == sum(range(10))
    assert BEGAN.count(("task", 5)) == 1


def counts_at_first(held: int) -> str:
    """Go over ten items and return where that ended; wait twice where it began, the second time for good."""
    for item in mesh_api.resume(range(10), every="0.001 s"):
        name = str(get_worker().name)
        BEGAN.append((name, item))
        time.sleep(0.01)
        if name == BEGAN[0][0] and item in (held, held + 3):
            assert LATCHES["early" if item == held else "latch"].wait(DEFAULT_TIMEOUT)
    return name


async def test_what_cannot_move_goes_on_elsewhere_once_it_has_saved_where_it_is(tmp_path: Path):
    """An administrator who drains a node does not wait for the end of tasks that take all day."""
    BEGAN.clear()
    gates = latch("early"), latch("latch")
    async with mesh(nodes=(node("a"), node("b"))) as found:
        for name in ("a", "b"):
            await found.join(
                name, 1, plugins=[Keeps(tmp_path)], metrics={"mesh": lambda worker: {"executors": ["process"]}},
                executor={"process": ThreadPoolExecutor(1)},
            )  # fmt: skip
        with dask.annotate(mesh={"checkpoint": True}):
            future = found.client.submit(counts_at_first, 4, pure=False)
        await async_wait_for(lambda: BEGAN[4:])
        first = BEGAN[0][0]
        drain = asyncio.create_task(found.plugin.lifecycle.drainer.drain(first))
        # What it saved just before may arrive after the drain's beginning, and that may be its end as well.
        await async_wait_for(lambda: found.plugin.registry.forced_reasons or drain.done())
        gates[0].set()
        assert await future != first
        assert (await drain)["running"] == 0
        assert next(item for name, item in BEGAN if name != first) > 0, "it did not begin anew"
        ended = found.plugin.diagnostics.records.task(future.key)["attempts"][0]
        assert (ended["node"], ended["outcome"], ended["reason"]) == (first, "lost", f"{first} is being drained")
        gates[1].set()


async def test_only_the_worker_that_runs_a_task_learns_of_its_checkpoints(three: Mesh):
    future = three.client.submit(counts, "task", 6, pure=False)
    runner, _ = await held_at(three, future, 6)
    for name, worker in three.workers.items():
        answer = await worker.scheduler.mesh_checkpoints(worker=worker.address, key=future.key)
        assert bool(answer) is (name == runner)
    LATCHES["latch"].set()
    await future


async def test_in_a_shared_store_they_need_no_copy(tmp_path: Path):
    BEGAN.clear()
    latch("latch")
    shared = tmp_path / "shared"
    async with mesh(computemesh__checkpoints__url=str(shared)) as found:
        for name in ("a", "b"):
            await found.join(name, plugins=[Keeps(tmp_path)])
        future = found.client.submit(counts, "task", 6, pure=False)
        await async_wait_for(lambda: ("task", 6) in BEGAN and len(books(found)[future.key].records) == 2)
        runner = runner_of(found, future)
        await leaves(found, runner)
        LATCHES["latch"].set()
        assert await future == sum(range(10))
        assert BEGAN.count(("task", 3)) == 1
        await async_wait_for(lambda: not files(shared))
        assert not any((tmp_path / name).exists() for name in ("a", "b"))


async def test_a_worker_without_the_plugins_scheduler_runs_a_plain_loop(tmp_path: Path):
    BEGAN.clear()
    latch("latch").set()
    async with mesh("a") as found:
        assert await found.client.submit(counts, "task", -1, pure=False) == sum(range(10))
        assert EXTENSION not in found.workers["a"].extensions
    assert dask.config.get("computemesh.checkpoints.url", "") == ""
