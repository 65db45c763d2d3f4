"""The resource manager with ordinary commands, without a Dask worker."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import dask.config
import psutil
import pytest

from computemesh.node_agent.monitor.accounting import ProcessAccounting, sample_tree
from computemesh.node_agent.resources.allocation import Allocation, CpuShare
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.protocol.base import NodeEvent
from computemesh.sandbox.layers import Layer
from computemesh.testing import async_wait_for
from tests.sandboxes import available_sandboxes

pytestmark = [pytest.mark.sandbox, pytest.mark.skipif(sys.platform != "linux", reason="needs a Linux sandbox")]


@pytest.fixture
def events() -> list[NodeEvent]:
    return []


@pytest.fixture(params=[Layer.BUBBLEWRAP, Layer.LANDLOCK])
def manager(request: pytest.FixtureRequest, tmp_path: Path, events: list[NodeEvent]) -> ResourceManager:
    if request.param not in available_sandboxes():
        pytest.skip(f"{request.param} is unavailable")
    with dask.config.set(
        {"computemesh.agent.sandbox": str(request.param), "computemesh.agent.task-limits.disk": "1MB"}
    ):
        sandbox = select_sandbox(tmp_path, 1 << 30)
    allocation = Allocation(CpuShare(1, 1.0, threads=3), 1 << 30)
    cgroup = f"computemesh-test-{os.getpid()}"
    return ResourceManager("n1", cgroup, sandbox, allocation, True, ProcessAccounting(), events.append)


@asynccontextmanager
async def shell(manager: ResourceManager, script: str) -> AsyncIterator[tuple[asyncio.Task[int], list[str]]]:
    """Run a script until it prints. Yield the task that returns its exit code, and its growing output."""
    lines: list[str] = []

    async def communicate(process: Process) -> None:
        process.stdin.write(b"input\n")
        while line := await process.stdout.readline():
            lines.append(line.decode().strip())

    manager.prepare()
    run = asyncio.create_task(manager.run(["sh", "-c", script], communicate))
    try:
        await async_wait_for(lambda: lines or run.done(), "the script to start")
        yield run, lines
    finally:
        run.cancel()
        await asyncio.wait([run])


async def test_command_is_sandboxed(manager: ResourceManager, tmp_path: Path) -> None:
    (tmp_path / "node" / "secret").write_text("secret")
    script = f"""
        read line; echo $line $OMP_NUM_THREADS
        cat {tmp_path}/node/secret || echo hidden
        grep NoNewPrivs /proc/self/status
        touch file && exit 7
    """
    async with shell(manager, script) as (run, lines):
        assert await run == 7
    assert lines == ["input 3", "hidden", "NoNewPrivs:\t1"]
    assert manager.pid is None
    assert list(manager.sandbox.work.glob("*")) == []


async def test_suspend_resume_cancel(manager: ResourceManager) -> None:
    async with shell(manager, "setsid sleep 600 & echo ready; wait"):
        root = psutil.Process(manager.pid)
        tree = [root, *root.children(recursive=True)]
        manager.suspend()
        await async_wait_for(lambda: all(process.status() == psutil.STATUS_STOPPED for process in tree))
        manager.resume()
        await async_wait_for(lambda: all(process.status() != psutil.STATUS_STOPPED for process in tree))
    await async_wait_for(lambda: not any(process.is_running() for process in tree))


async def test_memory_limit(manager: ResourceManager, events: list[NodeEvent]) -> None:
    async with shell(manager, "echo ready; exec sleep 600") as (run, _):
        manager.enforce(sample_tree(manager.pid), owner_present=False)
        assert not events
        manager.allocation = replace(manager.allocation, memory=1)
        manager.enforce(sample_tree(manager.pid), owner_present=False)
        assert await run == -signal.SIGKILL
    assert [event.kind for event in events] == ["memory-exceeded"]


async def test_disk_limit(manager: ResourceManager, events: list[NodeEvent]) -> None:
    async with shell(manager, "head -c 900000 /dev/urandom | tee a > b; echo ready; exec sleep 600") as (run, _):
        limit = asyncio.create_task(manager.enforce_disk_limit())
        assert await run == -signal.SIGKILL
        limit.cancel()
    assert events[0].kind == "disk-exceeded"
