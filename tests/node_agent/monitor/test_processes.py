"""The process explorer: listing processes and pausing tasks."""

from __future__ import annotations

import itertools
import os
import time
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import HarvestState
from computemesh.node_agent.monitor.accounting import TrackedProcess
from computemesh.node_agent.monitor.processes import ProcessDetails, build_process_list
from computemesh.node_agent.platforms.base import ProcessStats
from computemesh.protocol.agent import (
    CommandAck,
    Heartbeat,
    OwnerCommand,
    ProcessInfo,
    ProcessList,
    ThrottleTask,
    WatchProcesses,
)
from computemesh.protocol.dask_extensions import PROCESS_STARTED_OP
from computemesh.testing import async_wait_for
from tests.node_agent.availability.test_owner import cli_output, descendants, node_state
from tests.node_agent.real_agent import AgentProcess, Mesh

REQUEST_IDS = itertools.count(1)


def count_up(file: str) -> None:
    """Write a counter to a file in a busy loop, for up to ten minutes."""
    end, number = time.monotonic() + 600, 0
    while time.monotonic() < end:
        number += 1
        with Path(file).open("w") as stream:
            stream.write(str(number))


def reported_processes(mesh: Mesh) -> tuple[ProcessInfo, ...]:
    reports = mesh.driver.received(ProcessList)
    return reports[-1].processes if reports else ()


async def send_command(mesh: Mesh, command_type: Any, **fields: Any) -> str:
    """Send a command and return the error from its acknowledgment."""
    number = next(REQUEST_IDS)

    def poll_acks() -> list[CommandAck]:
        # Resend like the real driver, because the agent may be reconnecting.
        mesh.driver.send(command_type(request_id=number, **fields))
        return [item for item in mesh.driver.received(CommandAck) if item.request_id == number]

    return str((await async_wait_for(poll_acks, f"an acknowledgment of {command_type.__name__}"))[0].error)


def stopped(process: int) -> bool:
    return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@pytest.mark.e2e
async def test_watch_and_pause_tasks(mesh: Mesh, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="0 s", evict_after="0.2 s")
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "2")
    await mesh.wait_for_worker(agent)
    task = mesh.submit(count_up, str(tmp_path / "count"))
    await async_wait_for((tmp_path / "count").exists, "the task to start")
    assert mesh.driver.received(ProcessList) == [], "no client is watching"

    mesh.driver.send(WatchProcesses(seconds=600))
    task_processes = await async_wait_for(
        lambda: [item for item in reported_processes(mesh) if item.task == task.key and item.cpu],
        "the task to be listed",
    )
    assert (task_processes[0].role, task_processes[0].duty_cycle, task_processes[0].memory > 10**6) == (
        "task",
        1.0,
        True,
    )
    assert [item.role for item in reported_processes(mesh)].count("worker") == 1
    assert {item.pid for item in reported_processes(mesh)} <= set(descendants(agent))

    process = task_processes[0].pid
    assert await send_command(mesh, ThrottleTask, cluster="ada", key=task.key, duty_cycle=0.0) == ""
    await async_wait_for(lambda: stopped(process), "the process to stop")
    await async_wait_for(
        lambda: any(item.duty_cycle == 0 for item in reported_processes(mesh)), "the pause to be reported"
    )
    await check_migratable_pause(mesh, tmp_path)
    await check_remote_pause(mesh, agent)
    assert (
        await send_command(mesh, ThrottleTask, cluster="ada", key="gone", duty_cycle=0.0)
        == "Task gone is no longer running on this node."
    )


async def check_migratable_pause(mesh: Mesh, tmp_path: Path) -> None:
    mesh.scheduler.stream_handlers[PROCESS_STARTED_OP] = lambda **_: None  # normally handled by the plugin
    task = mesh.submit(count_up, str(tmp_path / "other"), migrate=True)
    (first, *_) = await async_wait_for(
        lambda: [item for item in reported_processes(mesh) if item.task == task.key], "the task to be listed"
    )
    await async_wait_for((tmp_path / "other").exists, "the task to start")
    assert await send_command(mesh, ThrottleTask, cluster="ada", key=task.key, duty_cycle=0.0) == ""
    await async_wait_for(lambda: stopped(first.pid), "the process to stop")
    assert await send_command(mesh, ThrottleTask, cluster="ada", key=task.key, duty_cycle=1.0) == ""
    await async_wait_for(lambda: not stopped(first.pid), "the process to resume")


async def check_remote_pause(mesh: Mesh, agent: AgentProcess) -> None:
    assert await send_command(mesh, OwnerCommand, pause=True) == ""
    await async_wait_for(
        lambda: node_state(mesh) is HarvestState.BLOCKED_BY_POLICY and not descendants(agent), "the eviction"
    )
    assert await send_command(mesh, OwnerCommand, pause=False) == ""
    await async_wait_for(lambda: node_state(mesh) is HarvestState.AVAILABLE, "the node to be available")
    await cli_output(agent.home, "pause")
    assert "Run `mesh resume` on the node itself" in await send_command(mesh, OwnerCommand, pause=False)
    await async_wait_for(lambda: "paused" in mesh.driver.received(Heartbeat)[-1].reason, "the pause in a heartbeat")
    await cli_output(agent.home, "resume")
    await mesh.wait_for_worker(agent)


def member(process: int) -> TrackedProcess:
    return TrackedProcess(process, ProcessStats(0.0, 10, process))


def test_process_roles() -> None:
    details = {
        1: ProcessDetails(0, "bwrap", 0.0, 90.0),
        2: ProcessDetails(1, "python3", 5.0, 90.0),
        3: ProcessDetails(2, "python3", 1.0, 95.0),
        4: ProcessDetails(3, "ffmpeg", 8.0, 99.0),
        5: ProcessDetails(2, "python3", 0.0, 99.0),
    }
    members, tasks, worker_pids = map(member, (1, 2, 3, 4, 5, 6)), {3: "sum-1", 5: ""}, frozenset({1, 2})
    rows = build_process_list(members, details, {2: 4.0, 4: 7.5}, 2.0, 100.0, tasks, worker_pids, {3: 0.25})
    assert [(item.pid, item.parent, item.role, item.task, item.duty_cycle) for item in rows] == [
        (2, 0, "worker", "", 1.0),
        (3, 2, "task", "sum-1", 0.25),
        (4, 3, "", "sum-1", 0.25),
        (5, 2, "warm", "", 1.0),
    ]
    assert [item.cpu for item in rows] == [50.0, 0.0, 25.0, 0.0]
    assert rows[2].seconds == 1.0


@given(st.dictionaries(st.integers(1, 9), st.integers(0, 9), min_size=1))
def test_process_list_is_complete(parents: dict[int, int]) -> None:
    details = {process: ProcessDetails(parent, "x", 0.0, 0.0) for process, parent in parents.items()}
    rows = build_process_list(map(member, parents), details, {}, 0.0, float(os.getpid()), {}, frozenset(), {})
    assert {item.pid for item in rows} == set(parents)
    assert {item.parent for item in rows} <= {0, *parents}
