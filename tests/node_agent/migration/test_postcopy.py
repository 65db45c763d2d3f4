"""A task that moves runs before its memory is there. It never runs without, and goes on where that is."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from math import inf
from pathlib import Path
from typing import Any

import psutil
import pytest
import pytest_asyncio

from computemesh.node_agent.migration.postcopy import fault_handler as pager
from computemesh.node_agent.migration.postcopy import session as memory_later
from computemesh.node_agent.migration.postcopy import session as pipes
from computemesh.node_agent.migration.transfer import protocol as crossing
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import MigrationResolved
from computemesh.protocol.worker import ProcessExited
from computemesh.testing import async_wait_for
from tests.node_agent.migration.harness import (
    MB,
    Node,
    adopts,
    cable,
    counts,
    departs,
    helper_process,
    in_thread,
    kill_helper,
    right,
    two_nodes,
)
from tests.node_agent.migration.workloads import ENOUGH

pytestmark = [pytest.mark.criu, pytest.mark.asyncio(loop_scope="module")]
Pair = tuple[Node, Node]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    with pipes.wide():
        async with two_nodes(tmp_path_factory.mktemp("nodes")) as both:
            yield both


async def test_a_copy_whose_memory_does_not_come_ends_instead_of_going_on_with_none(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 300)
    departs(here, there, capsule.name)
    await there.says("arrived")
    (gives_memory,) = memory_below(there)
    gives_memory.kill()
    await there.has_nothing_of(capsule.name)
    here.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=True))
    right(await here.result(capsule))


async def follows(here: Node, there: Node, name: str, by: str = "") -> None:
    """Have a task go on at its target while most of its memory is still here."""
    departs(here, there, name, by, follows=True)
    assert (await there.says("arrived")).data["post_copy"]
    await in_thread(there.movables.adopt, name)


def memory_below(node: Node) -> list[psutil.Process]:
    """Return what gives memory to those who have left a node without it, or come."""
    below = helper_process(node).children()
    alive = [each for each in below if each.status() != psutil.STATUS_ZOMBIE]
    return [each for each in alive if {"--lazy-pages", pager.__name__} & set(each.cmdline())]


async def test_a_task_runs_elsewhere_before_its_memory_is_there(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 150)
    here.rate = 8 * 100 * MB
    try:
        departs(here, there, capsule.name, follows=True)
        said = await there.says("arrived")
        assert said.data["post_copy"]
        assert said.data["bytes"] < 60 * MB
        (gives,), (takes,) = memory_below(here), memory_below(there)
        assert gives.net_connections("inet") == takes.net_connections("inet") == [], "nobody else can reach them"
        after = await in_thread(there.movables.adopt, capsule.name)
        steps = there.home(capsule.name) / "steps"
        size = steps.stat().st_size
        await async_wait_for(lambda: steps.stat().st_size > size, "steps there")
        assert there.said[-1] == said, "and its memory is still on its way"
    finally:
        here.rate = inf
    await async_wait_for(lambda: there.said[-1] != said, "all of its memory")
    assert (await there.says("arrived")).data["post_copy"] is False
    left = here.process_of(capsule.name)
    await async_wait_for(lambda: get_process_state(left) == "T", "CRIU's end, after which it stands still by itself")
    here.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=False))
    right(await there.result(after))
    await here.has_nothing_of(capsule.name)


def changes_its_memory() -> dict[str, bool]:
    """Do all that can be done with memory, when told to; return of what it was right afterwards."""
    import ctypes
    import mmap

    size, page = 8 * MB, mmap.PAGESIZE
    marks = b"".join(number.to_bytes(4, "big") for number in range(1, size // page + 1))
    memories = [mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) for _ in range(16)]

    def has_all(memory: Any, start: int = 0) -> bool:
        found = b"".join(memory[place : place + 4] for place in range(start, size, page))
        return found == marks[start // page * 4 :]

    for memory in memories:
        for number in range(size // page):
            memory[number * page : number * page + 4] = marks[4 * number : 4 * number + 4]
    moved, emptied, gone, split, forked, place, onto, *others = memories
    Path("steps").write_text("begun")
    while not Path("change").exists():
        time.sleep(0.001)

    moved.resize(4 * size)
    emptied.madvise(mmap.MADV_DONTNEED, 0, size // 2)
    gone.close()
    fresh = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    middle = ctypes.addressof(ctypes.c_char.from_buffer(split)) + size // 2
    ctypes.CDLL(None).mprotect(ctypes.c_void_p(middle), page, mmap.PROT_READ)
    here, there = (ctypes.addressof(ctypes.c_char.from_buffer(each)) for each in (onto, place))
    remap = ctypes.CDLL(None).mremap
    remap.restype, remap.argtypes = (
        ctypes.c_void_p,
        [ctypes.c_void_p, *[ctypes.c_size_t] * 2, ctypes.c_int, ctypes.c_void_p],
    )
    place.madvise(mmap.MADV_DONTNEED)
    remap(here, size, size, 3, there)
    child = os.fork()
    if not child:
        forked[:4] = b"mine"
        os._exit(0 if has_all(forked, page) and has_all(moved) else 1)
    found = {
        "moved": has_all(moved) and not any(moved[size::page]),
        "emptied": not any(emptied[: size // 2]) and has_all(emptied, size // 2),
        "fresh": not any(fresh[::page]),
        "split": has_all(split),
        "onto": has_all(place),
        "forked": os.waitpid(child, 0)[1] == 0 and has_all(forked),
        "others": all(map(has_all, others)),
    }
    while not Path(ENOUGH).exists():
        time.sleep(0.005)
    return found


async def test_a_task_may_change_its_memory_before_that_is_there(nodes: Pair) -> None:
    here, there = nodes
    capsule = await here.runs(changes_its_memory)
    here.rate = 8 * 50 * MB
    try:
        departs(here, there, capsule.name, follows=True)
        assert (await there.says("arrived")).data["post_copy"]
        after = await in_thread(there.movables.adopt, capsule.name)
        (there.home(capsule.name) / "change").touch()
        await asyncio.sleep(0.2)
        assert memory_below(there), "it is on its way"
    finally:
        here.rate = inf
    await async_wait_for(lambda: not there.arrived().get("post_copy"), "all of its memory")
    here.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=False))
    found = await there.result(after)
    assert all(found.values()), found


@pytest.mark.parametrize("fault", ["target killed", "cable cut", "source's CRIU killed"])
async def test_without_its_memory_a_task_ends_and_goes_on_where_that_is(nodes: Pair, fault: str) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 150)
    here.rate = 8 * 100 * MB
    cut = asyncio.Event()
    try:
        async with cable(there.carrier.address, cut=cut) as by:
            await follows(here, there, capsule.name, by)
            if fault == "target killed":
                kill_helper(there)()
            elif fault == "cable cut":
                cut.set()
            else:
                memory_below(here)[0].kill()
            await there.has_nothing_of(capsule.name)
    finally:
        here.rate = inf
    ended = [each for each in there.told if isinstance(each, ProcessExited) and each.name == capsule.name]
    assert ended[-1].text, "no task is to blame"
    process = here.process_of(capsule.name)
    await async_wait_for(lambda: get_process_state(process) in "Tt", "a copy that only the scheduler lets go on")
    here.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=True))
    left = here.carrier.stock.capsules[capsule.name]
    await async_wait_for(
        lambda: not left.transfer_id and get_process_state(process) not in "Tt", "the copy that goes on"
    )
    departs(here, there, capsule.name, follows=True)
    assert not (await there.says("arrived")).data["post_copy"], "it takes no chance twice"
    right(await there.result(await adopts(here, there, capsule.name)))


async def test_a_copy_that_cannot_be_made_without_its_memory_is_given_up_at_once(
    nodes: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = nodes
    capsule = await here.runs(counts, 150)
    before = helper_process(there).children(recursive=True)
    # Its source dies at the first question.
    monkeypatch.setattr(crossing, "let_follow", lambda wire, figures, *_: (wire.say(**figures), wire.next()))
    departs(here, there, capsule.name, follows=True)
    said = await there.says("failed")
    assert said.text == memory_later.NO_MEMORY
    await there.has_nothing_of(capsule.name)
    after = helper_process(there).children(recursive=True)
    assert after == before
    here.carrier.hear(MigrationResolved(transfer_id=capsule.name, resume=True))
    right(await here.result(capsule))
