"""Who looks at a node sees the mesh's processes there; single tasks are paused, and the owner comes first."""

from __future__ import annotations

import itertools
import os
import time
from pathlib import Path
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import HarvestState
from computemesh.node_agent.monitor.accounting import TrackedProcess
from computemesh.node_agent.monitor.processes import ProcessDetails, build_process_list
from computemesh.node_agent.platforms.processes import ProcessUsage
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
from tests.node_agent.availability.test_owner import descendants, node_state, cli_output
from tests.node_agent.real_agent import AgentProcess, Mesh

NUMBERS = itertools.count(1)


def counts_up(file: str) -> None:
    """Count in a file as fast as it can, for ten minutes at most."""
    end, number = time.monotonic() + 600, 0
    while time.monotonic() < end:
        number += 1
        with Path(file).open("w") as written:
            written.write(str(number))


def seen(mesh: Mesh) -> tuple[ProcessInfo, ...]:
    told = mesh.driver.received(ProcessList)
    return told[-1].processes if told else ()


async def ordered(mesh: Mesh, make: Any, **about: Any) -> str:
    """Give an order and return what the agent says is wrong with it."""
    number = next(NUMBERS)

    def answered() -> list[CommandAck]:
        # As the driver does: the agent may just be connecting anew.
        mesh.driver.send(make(request_id=number, **about))
        return [each for each in mesh.driver.received(CommandAck) if each.request_id == number]

    return str((await async_wait_for(answered, f"an answer to {make.__name__}"))[0].error)


def stopped(process: int) -> bool:
    return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] == "T"


async def test_a_tasks_processes_are_shown_while_somebody_looks_and_stand_still_when_somebody_says_so(
    mesh: Mesh, tmp_path: Path
) -> None:
    mesh.policy("n1", idle_after="0 s", evict_after="0.2 s")
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", "--threads", "2")
    await mesh.wait_for_worker(agent)
    task = mesh.submit(counts_up, str(tmp_path / "count"))
    await async_wait_for((tmp_path / "count").exists, "it counts")
    assert mesh.driver.received(ProcessList) == [], "nobody looks"

    mesh.driver.send(WatchProcesses(seconds=600))
    mine = await async_wait_for(
        lambda: [each for each in seen(mesh) if each.task == task.key and each.cpu], "it is shown"
    )
    assert (mine[0].role, mine[0].duty_cycle, mine[0].memory > 10**6) == ("task", 1.0, True)
    assert [each.role for each in seen(mesh)].count("worker") == 1
    assert {each.pid for each in seen(mesh)} <= set(descendants(agent))

    process = mine[0].pid
    assert await ordered(mesh, ThrottleTask, key=task.key, duty_cycle=0.0) == ""
    await async_wait_for(lambda: stopped(process), "it stands still")
    await async_wait_for(lambda: any(each.duty_cycle == 0 for each in seen(mesh)), "that is shown")
    await one_that_may_travel_is_paused_too(mesh, tmp_path)
    await an_owners_pause_by_the_driver(mesh, agent)
    assert await ordered(mesh, ThrottleTask, key="gone", duty_cycle=0.0) == "gone does not run here any more"


async def one_that_may_travel_is_paused_too(mesh: Mesh, tmp_path: Path) -> None:
    mesh.scheduler.stream_handlers[PROCESS_STARTED_OP] = lambda **_: None  # the plugin's, which is not here
    task = mesh.submit(counts_up, str(tmp_path / "other"), migrate=True)
    (first, *_) = await async_wait_for(lambda: [each for each in seen(mesh) if each.task == task.key], "it is shown")
    await async_wait_for((tmp_path / "other").exists, "it counts")
    assert await ordered(mesh, ThrottleTask, key=task.key, duty_cycle=0.0) == ""
    await async_wait_for(lambda: stopped(first.pid), "it stands still")
    assert await ordered(mesh, ThrottleTask, key=task.key, duty_cycle=1.0) == ""
    await async_wait_for(lambda: not stopped(first.pid), "it goes on")


async def an_owners_pause_by_the_driver(mesh: Mesh, agent: AgentProcess) -> None:
    assert await ordered(mesh, OwnerCommand, pause=True) == ""
    await async_wait_for(
        lambda: node_state(mesh) is HarvestState.BLOCKED_BY_POLICY and not descendants(agent), "all is given back"
    )
    assert await ordered(mesh, OwnerCommand, pause=False) == ""
    await async_wait_for(lambda: node_state(mesh) is HarvestState.AVAILABLE, "it is lent again")
    await cli_output(agent.home, "pause")
    assert "only `mesh resume` there" in await ordered(mesh, OwnerCommand, pause=False)
    await async_wait_for(lambda: "paused" in mesh.driver.received(Heartbeat)[-1].reason, "the pause in a heartbeat")
    await cli_output(agent.home, "resume")
    await mesh.wait_for_worker(agent)


def member(process: int) -> TrackedProcess:
    return TrackedProcess(process, ProcessUsage(0.0, 10, process))


def test_a_task_is_all_that_it_has_started_and_one_process_is_the_worker() -> None:
    looks = {
        1: ProcessDetails(0, "bwrap", 0.0, 90.0),
        2: ProcessDetails(1, "python3", 5.0, 90.0),
        3: ProcessDetails(2, "python3", 1.0, 95.0),
        4: ProcessDetails(3, "ffmpeg", 8.0, 99.0),
        5: ProcessDetails(2, "python3", 0.0, 99.0),
    }
    members, tasks, own = map(member, (1, 2, 3, 4, 5, 6)), {3: "sum-1", 5: ""}, frozenset({1, 2})
    found = build_process_list(members, looks, {2: 4.0, 4: 7.5}, 2.0, 100.0, tasks, own, {3: 0.25})
    assert [(each.pid, each.parent, each.role, each.task, each.duty_cycle) for each in found] == [
        (2, 0, "worker", "", 1.0),
        (3, 2, "task", "sum-1", 0.25),
        (4, 3, "", "sum-1", 0.25),
        (5, 2, "warm", "", 1.0),
    ]
    assert [each.cpu for each in found] == [50.0, 0.0, 25.0, 0.0]
    assert found[2].seconds == 1.0


@given(st.dictionaries(st.integers(1, 9), st.integers(0, 9), min_size=1))
def test_whatever_the_system_says_all_are_told_of_and_parents_are_there(parents: dict[int, int]) -> None:
    looks = {process: ProcessDetails(parent, "x", 0.0, 0.0) for process, parent in parents.items()}
    found = build_process_list(map(member, parents), looks, {}, 0.0, float(os.getpid()), {}, frozenset(), {})
    assert {each.pid for each in found} == set(parents)
    assert {each.parent for each in found} <= {0, *parents}
