"""A task that cannot be deserialized does not affect other tasks."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from computemesh.testing import async_wait_for
from tests.node_agent.real_agent import Mesh


def wait_for_release(directory: str) -> str:
    import time

    Path(directory, "started").touch()
    while not Path(directory, "release").exists():
        time.sleep(0.01)
    return "done"


@pytest.mark.parametrize("executor", ["process", "default"])
async def test_missing_module_fails_only_its_task(mesh: Mesh, tmp_path: Path, executor: str) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "2")
    await mesh.wait_for_worker(agent)
    other_task = mesh.submit(wait_for_release, str(tmp_path), executor=executor)
    await async_wait_for((tmp_path / "started").exists, "the other task to start")
    (worker,) = mesh.scheduler.workers

    client_only = sys.modules["client_only"] = ModuleType("client_only")
    exec("def identity(x): return x", vars(client_only))
    try:
        task = mesh.submit(client_only.identity, 1, executor=executor)
        with pytest.raises(ModuleNotFoundError, match="No module named 'client_only' on node n1"):
            await task
    finally:
        del sys.modules["client_only"]
    (tmp_path / "release").touch()
    assert await other_task == "done"
    assert list(mesh.scheduler.workers) == [worker], "the worker was restarted"
