"""The resource manager with ordinary commands, without a Dask worker."""

from __future__ import annotations

import asyncio
import os
import shlex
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
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.resources.capacity import Capacity, CpuShare
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.node_agent.resources.shares import MAX_VIOLATIONS
from computemesh.node_agent.resources.tree import ProcessTree
from computemesh.protocol.base import NodeEvent
from computemesh.sandbox.layers import Layer
from computemesh.testing import async_wait_for
from tests.sandboxes import available_sandboxes

pytestmark = [pytest.mark.sandbox, pytest.mark.skipif(sys.platform != "linux", reason="needs a Linux sandbox")]


@pytest.fixture
def events() -> list[NodeEvent]:
    return []


@pytest.fixture(params=[Layer.BUBBLEWRAP, Layer.LANDLOCK])
def tree(request: pytest.FixtureRequest, tmp_path: Path, events: list[NodeEvent]) -> ProcessTree:
    if request.param not in available_sandboxes():
        pytest.skip(f"{request.param} is unavailable")
    with dask.config.set(
        {"computemesh.agent.sandbox": str(request.param), "computemesh.agent.task-limits.disk": "1MB"}
    ):
        sandbox = select_sandbox(tmp_path, 1 << 30)
    capacity = Capacity(CpuShare(1, 1.0, threads=3), 1 << 30)
    cgroup = f"computemesh-test-{os.getpid()}"
    resources = ResourceManager("n1", cgroup, sandbox, capacity, True, ProcessAccounting(), events.append)
    resources.resume()
    return resources.add_tree("ada", sandbox)


@asynccontextmanager
async def shell(tree: ProcessTree, script: str) -> AsyncIterator[tuple[asyncio.Task[int], list[str]]]:
    """Run a script until it prints. Yield the task that returns its exit code, and its growing output."""
    lines: list[str] = []

    async def communicate(process: Process) -> None:
        process.stdin.write(b"input\n")
        while line := await process.stdout.readline():
            lines.append(line.decode().strip())

    tree.prepare()
    run = asyncio.create_task(tree.run(["sh", "-c", script], communicate))
    try:
        await async_wait_for(lambda: lines or run.done(), "the script to start")
        yield run, lines
    finally:
        run.cancel()
        await asyncio.wait([run])


async def test_command_is_sandboxed(tree: ProcessTree, tmp_path: Path) -> None:
    (tmp_path / "node" / "secret").write_text("secret")
    script = f"""
        read line; echo $line $OMP_NUM_THREADS
        cat {tmp_path}/node/secret || echo hidden
        grep NoNewPrivs /proc/self/status
        touch file && exit 7
    """
    async with shell(tree, script) as (run, lines):
        assert await run == 7
    assert lines == ["input 3", "hidden", "NoNewPrivs:\t1"]
    assert tree.pid is None
    assert list(tree.sandbox.work.glob("*/")) == []


async def test_suspend_resume_cancel(tree: ProcessTree) -> None:
    async with shell(tree, "setsid sleep 600 & echo ready; wait"):
        root = psutil.Process(tree.pid)
        members = [root, *root.children(recursive=True)]
        tree.resources.suspend()
        await async_wait_for(lambda: all(process.status() == psutil.STATUS_STOPPED for process in members))
        tree.resources.resume()
        await async_wait_for(lambda: all(process.status() != psutil.STATUS_STOPPED for process in members))
    await async_wait_for(lambda: not any(process.is_running() for process in members))


async def test_memory_limit(tree: ProcessTree, events: list[NodeEvent]) -> None:
    async with shell(tree, "echo ready; exec sleep 600") as (run, _):
        tree.resources.enforce(sample_tree(tree.pid), owner_present=False)
        assert not events
        tree.resources.capacity = replace(tree.resources.capacity, memory=1)
        tree.resources.enforce(sample_tree(tree.pid), owner_present=False)
        assert await run == -signal.SIGKILL
    assert [event.kind for event in events] == ["memory-exceeded"]


async def test_shared_pages_count_once(tree: ProcessTree, events: list[NodeEvent]) -> None:
    async with shell(tree, "for i in 1 2 3 4 5 6; do sleep 600 & done; echo ready; wait"):
        members = sample_tree(tree.pid)
        rss = sum(member.usage.memory for member in members)
        tree.resources.capacity = replace(tree.resources.capacity, memory=rss - 1)
        tree.resources.enforce(members, owner_present=False)
    assert not events


async def test_variables_do_not_reach_launcher(tree: ProcessTree, tmp_path: Path) -> None:
    tree.prepare()
    home = tree.sandbox.work / "home"
    (home / "sitecustomize.py").write_text("print(open('/proc/self/status').read().split('Seccomp:')[1][1])")
    output = []

    async def communicate(process: Process) -> None:
        output.append(await process.stdout.read())

    assert await tree.run([sys.executable, "-c", ""], communicate, {"PYTHONPATH": str(home)}) == 0
    assert output == [b"2\n"]


async def test_disk_limit(tree: ProcessTree, events: list[NodeEvent]) -> None:
    async with shell(tree, "head -c 900000 /dev/urandom | tee a > b; echo ready; exec sleep 600") as (run, _):
        limit = asyncio.create_task(tree.resources.enforce_disk_limit())
        assert await run == -signal.SIGKILL
        limit.cancel()
    assert events[0].kind == "disk-exceeded"


def python(code: str) -> str:
    return f"exec {sys.executable} -uSc {shlex.quote(f'import ctypes, os, resource, signal, time{os.linesep}{code}')}"


def require_counter(tree: ProcessTree, *files: str) -> None:
    cgroup = tree.resources._cgroup
    if cgroup is None or not any((path / file).exists() for path in cgroup.directories for file in files):
        pytest.skip("this user has no cgroup with this counter")


@pytest.mark.netns  # Needs a cgroup.
async def test_unmapped_memory_counts(tree: ProcessTree, events: list[NodeEvent]) -> None:
    code = "for _ in range(160): os.write(os.memfd_create('x'), bytes(2**19))\nprint('ready'); time.sleep(600)"
    async with shell(tree, python(code)) as (run, lines):
        assert lines == ["ready"]
        require_counter(tree, "memory.stat")
        directories = tree.resources._cgroup.directories
        tree.resources.capacity = replace(tree.resources.capacity, memory=64 << 20)
        tree.resources.enforce(sample_tree(tree.pid), owner_present=False)
        assert [event.kind for event in events] == ["memory-exceeded"]
        assert await run == -signal.SIGKILL
    assert not any(directory.exists() for directory in directories)


@pytest.mark.netns  # Needs a cgroup.
async def test_cpu_of_ignored_children_counts(tree: ProcessTree) -> None:
    code = """
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
print('ready'); input(); input()
if not os.fork():
    while time.process_time() < 0.2: pass
    os._exit(0)
try: os.wait()
except ChildProcessError: print('done'); time.sleep(600)
"""
    async with shell(tree, python(code)) as (_, lines):
        require_counter(tree, "cpuacct.usage", "cgroup.controllers")
        tree.resources.accounting.sample()
        tree.resources.share_cpu(1.0)
        tree._process.stdin.write(b"start\n")
        await async_wait_for(lambda: "done" in lines)
        tree.resources.accounting.sample()
        assert tree.resources.share_cpu(1.0)["ada"] >= 0.19


@pytest.mark.parametrize("resumes", [True, False])
async def test_running_while_suspended(tree: ProcessTree, events: list[NodeEvent], resumes: bool) -> None:
    async with shell(tree, "echo ready; while :; do :; done") as (run, _):
        resources, accounting, root = tree.resources, tree.resources.accounting, tree.pid
        resources.suspend()
        if resumes:
            processes.resume_tree(root)  # A timer that sends SIGCONT has the same effect.
        else:
            await async_wait_for(lambda: all(map(processes.is_stopped, processes.walk_tree(root))))
        for _ in range(MAX_VIOLATIONS):
            target = accounting.get_cpu_time(root) + 0.02 * resumes
            await async_wait_for(lambda target=target: accounting.sample() and accounting.get_cpu_time(root) >= target)
            resources.share_cpu(0.02)
        assert [event.kind for event in events] == ["cpu-exceeded"] * resumes
        assert not resumes or await run == -signal.SIGKILL


async def test_limits_of_other_processes_are_protected(tree: ProcessTree) -> None:
    code = """
resource.prlimit(0, resource.RLIMIT_NOFILE, (99, 99))
if not (child := os.fork()): time.sleep(600)
try: resource.prlimit(child, resource.RLIMIT_NOFILE, (0, 0))
except PermissionError: print('denied')
else: print('allowed')
os.kill(child, 9)
"""
    async with shell(tree, python(code)) as (_, lines):
        assert lines == ["denied"]
