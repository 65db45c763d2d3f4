"""A task that a node cannot read harms nobody else's."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from computemesh.testing import async_wait_for
from tests.node_agent.real_agent import Mesh


def waits(folder: str) -> str:
    """Wait for the gate."""
    import time

    Path(folder, "started").touch()
    while not Path(folder, "gate").exists():
        time.sleep(0.01)
    return "whole"


@pytest.mark.parametrize("executor", ["process", "default"])
async def test_a_function_of_a_package_that_a_node_lacks_fails_alone(mesh: Mesh, tmp_path: Path, executor: str) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "2")
    await mesh.worker_of(agent)
    others = mesh.submit(waits, str(tmp_path), executor=executor)
    await async_wait_for((tmp_path / "started").exists, "somebody else's task runs")
    (worker,) = mesh.scheduler.workers

    lonely = sys.modules["lonely"] = ModuleType("lonely")
    exec("def alone(x): return x", vars(lonely))
    try:
        task = mesh.submit(lonely.alone, 1, executor=executor)
        with pytest.raises(ModuleNotFoundError, match="No module named 'lonely' on node n1"):
            await task
    finally:
        del sys.modules["lonely"]
    (tmp_path / "gate").touch()
    assert await others == "whole"
    assert list(mesh.scheduler.workers) == [worker], "the worker went on"
