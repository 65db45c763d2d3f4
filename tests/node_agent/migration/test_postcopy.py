"""Tests of post-copy migration. If pages are lost, the target's copy must die and the source's copy must resume."""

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

from computemesh.node_agent.migration.postcopy import fault_handler, session
from computemesh.node_agent.migration.transfer import protocol
from computemesh.node_agent.platforms.processes import get_process_state
from computemesh.protocol.agent import MigrationResolved
from computemesh.protocol.worker import ProcessExited
from computemesh.testing import async_wait_for
from tests.node_agent.migration.harness import (
    MB,
    Node,
    adopt,
    assert_intact,
    count_steps,
    faulty_proxy,
    helper_process,
    in_thread,
    kill_helper,
    start_migration,
    two_nodes,
)
from tests.node_agent.migration.workloads import STOP_FILE

pytestmark = [pytest.mark.criu, pytest.mark.asyncio(loop_scope="module")]
Pair = tuple[Node, Node]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    with session.large_pipes():
        async with two_nodes(tmp_path_factory.mktemp("nodes")) as pair:
            yield pair


async def test_handler_death_kills_process(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 300)
    start_migration(source, target, task.name)
    await target.expect_phase("arrived")
    (handler,) = list_page_processes(target)
    handler.kill()
    await target.wait_for_cleanup(task.name)
    source.command(MigrationResolved, transfer_id=task.name, resume=True)
    assert_intact(await source.result(task))


async def start_post_copy(source: Node, target: Node, name: str, proxy: str = "") -> None:
    """Resume a task on the target while most of its memory is still on the source."""
    start_migration(source, target, name, proxy, post_copy=True)
    assert (await target.expect_phase("arrived")).data["post_copy"]
    await in_thread(target.launcher.adopt, name)


def list_page_processes(node: Node) -> list[psutil.Process]:
    """Return a node's page servers and fault handlers."""
    children = helper_process(node).children()
    alive = [item for item in children if item.status() != psutil.STATUS_ZOMBIE]
    return [item for item in alive if {"--lazy-pages", fault_handler.__name__} & set(item.cmdline())]


async def test_task_runs_before_pages_arrive(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 150)
    source.rate = 8 * 100 * MB
    try:
        start_migration(source, target, task.name, post_copy=True)
        status = await target.expect_phase("arrived")
        assert status.data["post_copy"]
        assert status.data["bytes"] < 60 * MB
        (page_server,), (handler,) = list_page_processes(source), list_page_processes(target)
        assert page_server.net_connections("inet") == handler.net_connections("inet") == [], "no open ports"
        after = await in_thread(target.launcher.adopt, task.name)
        steps = target.home(task.name) / "steps"
        size = steps.stat().st_size
        await async_wait_for(lambda: steps.stat().st_size > size, "progress on the target")
        assert target.driver_messages[-1] == status, "pages are still being transferred"
    finally:
        source.rate = inf
    await async_wait_for(lambda: target.driver_messages[-1] != status, "all pages")
    assert (await target.expect_phase("arrived")).data["post_copy"] is False
    original = source.get_pid(task.name)
    await async_wait_for(lambda: get_process_state(original) == "T", "CRIU to detach")
    source.command(MigrationResolved, transfer_id=task.name, resume=False)
    assert_intact(await target.result(after))
    await source.wait_for_cleanup(task.name)


def remap_memory() -> dict[str, bool]:
    """Resize, discard, unmap, split, move and fork mappings on request. Return which have the correct contents."""
    import ctypes
    import mmap

    size, page = 8 * MB, mmap.PAGESIZE
    marks = b"".join(number.to_bytes(4, "big") for number in range(1, size // page + 1))
    mappings = [mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) for _ in range(16)]

    def is_intact(memory: Any, start: int = 0) -> bool:
        actual = b"".join(memory[offset : offset + 4] for offset in range(start, size, page))
        return actual == marks[start // page * 4 :]

    for memory in mappings:
        for number in range(size // page):
            memory[number * page : number * page + 4] = marks[4 * number : 4 * number + 4]
    moved, emptied, unmapped, split, forked, destination, onto, *others = mappings
    Path("steps").write_text("started")
    while not Path("change").exists():
        time.sleep(0.001)

    moved.resize(4 * size)
    emptied.madvise(mmap.MADV_DONTNEED, 0, size // 2)
    unmapped.close()
    fresh = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    middle = ctypes.addressof(ctypes.c_char.from_buffer(split)) + size // 2
    ctypes.CDLL(None).mprotect(ctypes.c_void_p(middle), page, mmap.PROT_READ)
    source, target = (ctypes.addressof(ctypes.c_char.from_buffer(item)) for item in (onto, destination))
    remap = ctypes.CDLL(None).mremap
    remap.restype, remap.argtypes = (
        ctypes.c_void_p,
        [ctypes.c_void_p, *[ctypes.c_size_t] * 2, ctypes.c_int, ctypes.c_void_p],
    )
    destination.madvise(mmap.MADV_DONTNEED)
    remap(source, size, size, 3, target)
    child = os.fork()
    if not child:
        forked[:4] = b"mine"
        os._exit(0 if is_intact(forked, page) and is_intact(moved) else 1)
    results = {
        "moved": is_intact(moved) and not any(moved[size::page]),
        "emptied": not any(emptied[: size // 2]) and is_intact(emptied, size // 2),
        "fresh": not any(fresh[::page]),
        "split": is_intact(split),
        "onto": is_intact(destination),
        "forked": os.waitpid(child, 0)[1] == 0 and is_intact(forked),
        "others": all(map(is_intact, others)),
    }
    while not Path(STOP_FILE).exists():
        time.sleep(0.005)
    return results


async def test_remap_during_post_copy(nodes: Pair) -> None:
    source, target = nodes
    task = await source.start_task(remap_memory)
    source.rate = 8 * 50 * MB
    try:
        start_migration(source, target, task.name, post_copy=True)
        assert (await target.expect_phase("arrived")).data["post_copy"]
        after = await in_thread(target.launcher.adopt, task.name)
        (target.home(task.name) / "change").touch()
        await asyncio.sleep(0.2)
        assert list_page_processes(target), "pages are still being transferred"
    finally:
        source.rate = inf
    await async_wait_for(lambda: not target.last_status_data().get("post_copy"), "all pages")
    source.command(MigrationResolved, transfer_id=task.name, resume=False)
    results = await target.result(after)
    assert all(results.values()), results


@pytest.mark.parametrize("fault", ["target killed", "disconnect", "source's CRIU killed"])
async def test_page_loss_resumes_on_source(nodes: Pair, fault: str) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 150)
    source.rate = 8 * 100 * MB
    disconnect = asyncio.Event()
    try:
        async with faulty_proxy(target.address, disconnect=disconnect) as proxy:
            await start_post_copy(source, target, task.name, proxy)
            if fault == "target killed":
                kill_helper(target)()
            elif fault == "disconnect":
                disconnect.set()
            else:
                list_page_processes(source)[0].kill()
            await target.wait_for_cleanup(task.name)
    finally:
        source.rate = inf
    exits = [item for item in target.worker_messages if isinstance(item, ProcessExited) and item.name == task.name]
    assert exits[-1].text, "the exit must not count as a task failure"
    pid = source.get_pid(task.name)
    await async_wait_for(lambda: get_process_state(pid) in "Tt", "the source's copy to be suspended")
    source.command(MigrationResolved, transfer_id=task.name, resume=True)
    original = source.registry.processes[task.name]
    await async_wait_for(
        lambda: not original.transfer_id and get_process_state(pid) not in "Tt", "the source to resume"
    )
    start_migration(source, target, task.name, post_copy=True)
    assert not (await target.expect_phase("arrived")).data["post_copy"], "the retry must not use post-copy"
    assert_intact(await target.result(await adopt(source, target, task.name)))


async def test_source_loss_aborts_restore(nodes: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = nodes
    task = await source.start_task(count_steps, 150)
    before = helper_process(target).children(recursive=True)
    # The source disconnects at the first page request.
    monkeypatch.setattr(
        protocol,
        "hand_off_post_copy",
        lambda stream, statistics, *_: (stream.send_message(**statistics), stream.read_header()),
    )
    start_migration(source, target, task.name, post_copy=True)
    status = await target.expect_phase("failed")
    assert status.text == session.SOURCE_LOST
    await target.wait_for_cleanup(task.name)
    after = helper_process(target).children(recursive=True)
    assert after == before
    source.command(MigrationResolved, transfer_id=task.name, resume=True)
    assert_intact(await source.result(task))
