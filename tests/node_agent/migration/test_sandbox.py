"""Migratable tasks of a real agent are sandboxed, suspended for the owner and killed with the agent."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import psutil
import pytest

from computemesh.exceptions import TaskDiedError
from computemesh.node_agent.platforms.processes import is_stopped
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.dask_extensions import PROCESS_STARTED_OP
from computemesh.testing import async_wait_for
from computemesh.testing.processes import helper_processes
from tests.node_agent.availability.test_owner import cli_output
from tests.node_agent.real_agent import AgentProcess, Mesh

pytestmark = pytest.mark.criu


def wait_for_stop(directory: str) -> tuple[int, str]:
    """Import an uploaded module, wait for the stop file, and return the PID and working directory."""
    import_module("uploaded_for_all")
    Path(directory, "started").touch()
    while not Path(directory, "stop").exists():
        time.sleep(0.01)
    return os.getpid(), str(Path.cwd())


def list_task_processes(agent: AgentProcess) -> list[psutil.Process]:
    """Return the processes in the agent's containers, including the warm one."""
    processes = []
    for process in helper_processes(agent.process.pid):
        with suppress(psutil.Error):  # The process has exited.
            if "computemesh.node_agent.migration.container.init" in process.cmdline():
                processes.append(process)
    return processes


async def test_task_follows_agent_lifecycle(mesh: Mesh) -> None:
    mesh.scheduler.stream_handlers[PROCESS_STARTED_OP] = lambda **_message: None
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "1")
    await mesh.wait_for_worker(agent)
    await async_wait_for(
        lambda: any(heartbeat.migration_address for heartbeat in mesh.driver.received(Heartbeat)),
        "the migration address",
    )
    module = mesh.directory / "uploaded_for_all.py"
    module.touch()
    await mesh.client.upload_file(str(module))
    module.unlink()
    task = mesh.submit(wait_for_stop, str(mesh.directory), migrate=True)
    await async_wait_for((mesh.directory / "started").exists, "the task's start")
    await cli_output(agent.home, "pause")
    await async_wait_for(
        lambda: all(is_stopped(process.pid) for process in list_task_processes(agent)), "the suspension"
    )
    await async_wait_for(lambda: not mesh.driver.received(Heartbeat)[-1].migration_address, "an empty address")
    await cli_output(agent.home, "resume")
    (mesh.directory / "stop").touch()
    assert await task == (2, "/task/home")
    warm = await async_wait_for(lambda: list_task_processes(agent), "the warm process")
    agent.process.kill()
    await async_wait_for(lambda: not any(process.is_running() for process in warm), "all processes to exit")


def ask_scheduler() -> tuple[int, int]:
    """Connect to the task's cluster. Return the task's PID and the number of workers."""
    from distributed import Client

    from computemesh.runtime.cluster import get_task_security

    security = get_task_security()
    with Client(security.scheduler_address, security=security, name="worker-task") as client:
        return os.getpid(), len(client.nthreads())


def hold_memory() -> None:
    data = bytearray(b"x") * 900_000_000
    time.sleep(len(data))


async def test_task_belongs_to_allocation(mesh: Mesh) -> None:
    mesh.scheduler.stream_handlers[PROCESS_STARTED_OP] = lambda **_message: None
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "1", "--memory", "800MB")
    await mesh.wait_for_worker(agent)
    assert await mesh.submit(ask_scheduler, migrate=True) == (2, 1)
    with pytest.raises(TaskDiedError):
        await mesh.submit(hold_memory, migrate=True)
    warm = await async_wait_for(lambda: list_task_processes(agent), "the warm process")
    stopped, mesh.driver.clusters = tuple(mesh.driver.clusters), {}
    mesh.driver.allocate(stopped)
    await async_wait_for(lambda: not any(process.is_running() for process in warm), "all processes to exit")
    await async_wait_for(lambda: not list(agent.home.glob("node/migration/*")), "the credentials to be deleted")
