"""A running task is saved every so often, and goes on elsewhere from its image when its machine is gone."""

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
from computemesh.node_agent.migration.snapshots.store import BLOCK, BLOCKS, Shelf, joined, packed, without
from computemesh.node_agent.migration.snapshots.writer import Tape
from computemesh.node_agent.migration.transfer.archive import FILE_PIECE
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import PruneSnapshots, TakeSnapshot
from computemesh.testing import async_wait_for
from tests.node_agent.migration.harness import (
    ENOUGH,
    TICKETS,
    Node,
    helper_process,
    in_thread,
    interrupted,
    revived,
    saved,
    says,
    shelf_of,
    two_nodes,
)

MB = 1 << 20
runs = st.lists(st.tuples(st.integers(0, 60), st.integers(1, 9)), max_size=12).map(joined)


def blocks_of(found: list[tuple[int, int]]) -> set[int]:
    return {block for first, length in found for block in range(first, first + length)}


@given(runs, runs)
def test_blocks_are_counted_right(some: list[tuple[int, int]], others: list[tuple[int, int]]) -> None:
    left = without(some, others)
    assert blocks_of(left) == blocks_of(some) - blocks_of(others)
    assert left == joined(left), "in order, each once"


def test_what_was_said_belongs_to_the_life_in_which_it_was_said() -> None:
    marks = [generation_filename(900, "b"), generation_filename(100, "a")]
    assert [find_generation(place, marks) for place in (50, 100, 101, 900, 950)] == ["", "", "a", "a", "b"]


def put(shelf: Shelf, contents: bytes) -> tuple[str, int]:
    """Keep an image of one file; return its name, and how much of it was new."""
    tape, image = Tape(shelf, 100 * MB), next(TICKETS)
    tape.send(FILE_PIECE, b"file", 0, contents)
    shelf.add(image, packed(tape.records), b"{}")
    return image, tape.kept


def held(shelf: Shelf) -> int:
    return (shelf.folder / BLOCKS).stat().st_blocks * 512


def test_an_image_takes_room_for_what_has_changed_and_gives_it_back(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path / next(TICKETS))
    memory = os.urandom(3 * MB + 100)
    first, whole = put(shelf, memory)
    # Something new before all else moves the rest, as a process's new memory does.
    second, new = put(shelf, os.urandom(5 * BLOCK) + memory)
    assert (whole, new) == (len(memory), 5 * BLOCK)
    third, new = put(shelf, memory[: 2 * MB])
    assert (new, shelf.images()) == (0, [third, second, first])
    before = held(shelf)
    shelf.keep([third])
    assert held(shelf) <= before - MB
    shelf.check(third)
    shelf.keep([])
    assert not shelf.folder.exists()


def test_a_damaged_image_is_not_used_nor_is_anything_built_on_its_index(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path / next(TICKETS))
    memory = os.urandom(MB)
    first, _ = put(shelf, memory)
    second, _ = put(shelf, memory + os.urandom(BLOCK))
    with (shelf.folder / BLOCKS).open("r+b") as file:
        file.seek(MB)
        file.write(b"damage")
    shelf.check(first)
    with pytest.raises(MigrationError, match="damaged"):
        shelf.check(second)
    (shelf.folder / second / "index").write_bytes(b"x" * 40)
    with pytest.raises(MigrationError, match="damaged"):
        shelf.check(second)
    assert put(shelf, memory)[1] == MB


# ---------------------------------------------------------------- two machines


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Node, Node]]:
    async with two_nodes(tmp_path_factory.mktemp("nodes")) as both:
        yield both


def changes(megabytes: int) -> tuple[int, bool]:
    """Count steps in memory and in a file, until it is enough; return how many, and whether both tell the same."""
    import numpy as np

    numbers = np.random.default_rng(1).random(megabytes * MB // 8)
    numbers[:1000], rest = 0, float(numbers[1000:].sum())
    with Path("steps").open("a+") as log:
        while not Path(ENOUGH).exists():
            numbers[:1000] += 1
            log.write("x")
            log.flush()
            time.sleep(0.005)
        log.seek(0)
        steps = len(log.read())
    return steps, set(numbers[:1000]) == {steps} and float(numbers[1000:].sum()) == rest


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_a_task_goes_on_from_its_newest_whole_image_when_its_machine_is_gone(nodes: tuple[Node, Node]) -> None:
    here, there = nodes
    capsule = await here.runs(changes, 40)
    name, steps = capsule.name, here.home(capsule.name) / "steps"
    first, figures = await saved(here, there, name)
    assert figures["kept"] > 40 * MB
    reached = steps.stat().st_size
    await async_wait_for(lambda: steps.stat().st_size > reached + 20, "more steps")
    second, figures = await saved(here, there, name)
    assert figures["kept"] < 10 * MB
    assert 0 < figures["frozen"] < 5
    assert 0 < figures["busy"] < 20
    between = steps.stat().st_size
    third, _ = await saved(here, there, name)
    shelf = shelf_of(there, name)
    (place, _), *_ = without(shelf.runs_of([third]), shelf.runs_of([second, first]))
    with (shelf.folder / BLOCKS).open("r+b") as file:
        file.seek(place * BLOCK)
        file.write(b"damage")
    helper_process(here).kill()
    await here.has_nothing_of(name)
    said = await revived(there, name, (third, second, first))
    assert (said.phase, said.data["image"]) == ("arrived", second)
    assert get_process_state(there.process_of(name)) == "T"
    again = await in_thread(there.movables.adopt, name)
    assert again.channel.generation == ""
    count, right = await there.result(again)
    assert right
    assert reached + 20 < count < between + 2000
    for node in nodes:
        node.carrier.hear(PruneSnapshots(name=name, keep=()))
        await async_wait_for(
            lambda one=node: not (one.folder / one.name / "node" / "images" / name).exists(), "no image"
        )


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_a_task_whose_image_finds_no_room_goes_on(nodes: tuple[Node, Node]) -> None:
    here, there = nodes
    capsule = await here.runs(changes, 20)
    transfer_id = next(TICKETS)
    with dask.config.set({"computemesh.checkpoints.snapshot-quota": "10 MB"}):
        here.carrier.hear(TakeSnapshot(transfer_id=transfer_id, name=capsule.name, destination=""))
        assert "there is no room" in (await says(here, transfer_id, "saved", "failed")).text
    assert (await here.result(capsule))[1]
    assert (await revived(there, capsule.name, (transfer_id,))).phase == "failed"


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.criu
async def test_the_owners_return_ends_what_is_being_saved(nodes: tuple[Node, Node]) -> None:
    here, _ = nodes
    capsule = await here.runs(changes, 200)
    assert await interrupted(here, capsule.name) == ("failed", "T")
    assert (await here.result(capsule))[1]
