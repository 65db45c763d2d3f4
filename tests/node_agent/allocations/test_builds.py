"""Builds run in their user's sandbox, and are suspended for the owner."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from computemesh.node_agent.allocations.builds import BuildRunner
from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.platforms.processes import is_stopped
from computemesh.node_agent.resources.capacity import Capacity, CpuShare
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.testing import async_wait_for
from tests.directories import make_accessible


@pytest.mark.sandbox
async def test_build_is_sandboxed_and_suspended(tmp_path: Path) -> None:
    make_accessible(tmp_path)
    own, other = tmp_path / "ada", tmp_path / "bob"
    for directory in (own, other):
        directory.mkdir()
        (directory / "file").write_text(f"{directory.name}\n")
    template, accounting = select_sandbox(tmp_path / "home", 1 << 30), ProcessAccounting()
    capacity = Capacity(CpuShare(1, 1.0, threads=1), 1 << 30)
    resources = ResourceManager("n1", f"computemesh-test-{os.getpid()}", template, capacity, True, accounting, print)
    resources.resume()
    run = BuildRunner(resources, SandboxFactory(template, tmp_path / "ids.json"), lambda user: 0)
    script = f"cat {own}/file {other}/file 2>/dev/null; until [ -e {own}/go ]; do sleep 0.01; done; echo $A >{own}/file"
    lines: list[str] = []
    build = asyncio.create_task(
        run("ada", ["sh", "-c", script], writable=[own], readable=[], variables={"A": "built"}, on_output=lines.append)
    )
    await async_wait_for(lambda: lines or build.done())
    resources.suspend()
    assert accounting.sample()[1]
    await async_wait_for(lambda: all(is_stopped(member.pid) for member in accounting.sample()[1]))
    (own / "go").touch()
    resources.resume()
    assert await build == 0
    assert (lines, (own / "file").read_text()) == (["ada"], "built\n")
    assert list(template.work.glob("*/")) == []
