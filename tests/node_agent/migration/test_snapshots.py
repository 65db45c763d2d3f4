"""Tests of storing, replicating and restoring snapshots."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

import dask
import pytest
import pytest_asyncio
from hypothesis import given
from hypothesis import strategies as st

from computemesh.node_agent.executors.process.channel import find_generation, generation_filename
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.snapshots.store import (
    BLOCK_SIZE,
    BLOCKS_FILE,
    SnapshotStore,
    encode_index,
    merge_extents,
    subtract_extents,
)
from computemesh.node_agent.migration.snapshots.writer import BlockWriter
from computemesh.node_agent.migration.transfer.archive import FILE_CHUNK
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import PruneSnapshots, TakeSnapshot
from computemesh.testing import async_wait_for
from tests.node_agent.migration.harness import (
    STOP_FILE,
    TRANSFER_IDS,
    Node,
    get_store,
    helper_process,
    in_thread,
    interrupt_snapshot,
    restore_snapshot,
    take_snapshot,
    two_nodes,
    wait_for_status,
)

MB = 1 << 20
extent_lists = st.lists(st.tuples(st.integers(0, 60), st.integers(1, 9)), max_size=12).map(merge_extents)


def to_block_set(extents: list[tuple[int, int]]) -> set[int]:
    return {block for first, length in extents for block in range(first, first + length)}


@given(extent_lists, extent_lists)
def test_subtract_extents(extents: list[tuple[int, int]], others: list[tuple[int, int]]) -> None:
    difference = subtract_extents(extents, others)
    assert to_block_set(difference) == to_block_set(extents) - to_block_set(others)
    assert difference == merge_extents(difference), "sorted and disjoint"


def test_output_offset_maps_to_restore() -> None:
    marks = [generation_filename(900, "b"), generation_filename(100, "a")]
    assert [find_generation(offset, marks) for offset in (50, 100, 101, 900, 950)] == ["", "", "a", "a", "b"]


def store_snapshot(store: SnapshotStore, contents: bytes) -> tuple[str, int]:
    """Store a snapshot of one file. Return its ID and the number of new bytes."""
    writer, snapshot_id = BlockWriter(store, 100 * MB), next(TRANSFER_IDS)
    writer.append(FILE_CHUNK, b"file", 0, contents)
    store.commit(snapshot_id, encode_index(writer.records), b"{}")
    return snapshot_id, writer.new_bytes


def get_disk_usage(store: SnapshotStore) -> int:
    return (store.directory / BLOCKS_FILE).stat().st_blocks * 512


def test_deduplication_and_pruning(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path / next(TRANSFER_IDS))
    memory = os.urandom(3 * MB + 100)
    first, full = store_snapshot(store, memory)
    # A new allocation shifts the rest of the memory image.
    second, new = store_snapshot(store, os.urandom(5 * BLOCK_SIZE) + memory)
    assert (full, new) == (len(memory), 5 * BLOCK_SIZE)
    third, new = store_snapshot(store, memory[: 2 * MB])
    assert (new, store.list_snapshots()) == (0, [third, second, first])
    before = get_disk_usage(store)
    store.prune([third])
    assert get_disk_usage(store) <= before - MB
    store.verify(third)
    store.prune([])
    assert not store.directory.exists()


def test_corrupt_snapshot_is_not_reused(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path / next(TRANSFER_IDS))
    memory = os.urandom(MB)
    first, _ = store_snapshot(store, memory)
    second, _ = store_snapshot(store, memory + os.urandom(BLOCK_SIZE))
    with (store.directory / BLOCKS_FILE).open("r+b") as file:
        file.seek(MB)
        file.write(b"damage")
    store.verify(first)
    with pytest.raises(MigrationError, match="damaged"):
        store.verify(second)
    (store.directory / second / "index").write_bytes(b"x" * 40)
    with pytest.raises(MigrationError, match="damaged"):
        store.verify(second)
    assert store_snapshot(store, memory)[1] == MB


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Node, Node]]:
    async with two_nodes(tmp_path_factory.mktemp("nodes")) as pair:
        yield pair


def mutate_memory(megabytes: int) -> tuple[int, bool]:
    """Count steps in memory and in a file until stopped. Return the count and whether both agree."""
    import numpy as np

    numbers = np.random.default_rng(1).random(megabytes * MB // 8)
    numbers[:1000], rest = 0, float(numbers[1000:].sum())
    with Path("steps").open("a+") as log:
        while not Path(STOP_FILE).exists():
            numbers[:1000] += 1
            log.write("x")
            log.flush()
            time.sleep(0.005)
        log.seek(0)
        steps = len(log.read())
    return steps, set(numbers[:1000]) == {steps} and float(numbers[1000:].sum()) == rest


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_restores_newest_intact_snapshot(nodes: tuple[Node, Node]) -> None:
    source, target = nodes
    task = await source.start_task(mutate_memory, 40)
    name, steps = task.name, source.home(task.name) / "steps"
    first, statistics = await take_snapshot(source, target, name)
    assert statistics["new_bytes"] > 40 * MB
    reached = steps.stat().st_size
    await async_wait_for(lambda: steps.stat().st_size > reached + 20, "more steps")
    second, statistics = await take_snapshot(source, target, name)
    assert statistics["new_bytes"] < 10 * MB
    assert 0 < statistics["downtime"] < 5
    assert 0 < statistics["cpu_seconds"] < 20
    between = steps.stat().st_size
    third, _ = await take_snapshot(source, target, name)
    store = get_store(target, name)
    (offset, _), *_ = subtract_extents(store.get_extents([third]), store.get_extents([second, first]))
    with (store.directory / BLOCKS_FILE).open("r+b") as file:
        file.seek(offset * BLOCK_SIZE)
        file.write(b"damage")
    helper_process(source).kill()
    await source.wait_for_cleanup(name)
    status = await restore_snapshot(target, name, (third, second, first))
    assert (status.phase, status.data["snapshot_id"]) == ("arrived", second)
    assert get_process_state(target.get_pid(name)) == "T"
    restored = await in_thread(target.launcher.adopt, name)
    assert restored.channel.generation == ""
    count, intact = await target.result(restored)
    assert intact
    assert reached + 20 < count < between + 2000
    for node in nodes:
        node.command(PruneSnapshots, name=name, keep=())
        await async_wait_for(lambda node=node: not (node.snapshots / name).exists(), "pruning")


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_task_survives_exceeded_quota(nodes: tuple[Node, Node]) -> None:
    source, target = nodes
    task = await source.start_task(mutate_memory, 20)
    transfer_id = next(TRANSFER_IDS)
    with dask.config.set({"computemesh.checkpoints.snapshot-quota": "10 MB"}):
        source.command(TakeSnapshot, transfer_id=transfer_id, name=task.name, destination="")
        assert "not enough space" in (await wait_for_status(source, transfer_id, "saved", "failed")).text
    assert (await source.result(task))[1]
    assert (await restore_snapshot(target, task.name, (transfer_id,))).phase == "failed"


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_owner_return_cancels_snapshot(nodes: tuple[Node, Node]) -> None:
    source, _ = nodes
    task = await source.start_task(mutate_memory, 200)
    assert await interrupt_snapshot(source, task.name) == ("failed", "T")
    assert (await source.result(task))[1]
