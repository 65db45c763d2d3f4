"""Real agents react to the owner's commands and to input on a real X server."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import HarvestState
from computemesh.node_agent.platforms.processes import is_stopped, select_task_cores
from computemesh.protocol.agent import Heartbeat, Hello, Leaving, PolicyUpdate
from computemesh.protocol.base import NodeEvent
from computemesh.testing import async_wait_for
from tests.node_agent.real_agent import AgentProcess, Mesh


def press_key(display: str) -> None:
    subprocess.run(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": display}, check=True)


async def use_keyboard(display: str, until: Callable[[], object]) -> None:
    """Type until a condition holds. With an idle time of 1 s, an agent that is scheduled late would miss one key."""
    await async_wait_for(lambda: until() or press_key(display), "the agent to react to the keyboard")


def node_state(mesh: Mesh) -> HarvestState | None:
    heartbeats = mesh.driver.received(Heartbeat)
    return heartbeats[-1].harvest if heartbeats else None


def descendants(agent: AgentProcess) -> list[int]:
    return [process.pid for process in psutil.Process(agent.process.pid).children(recursive=True)]


def all_suspended(agent: AgentProcess) -> bool:
    processes = descendants(agent)
    return bool(processes) and all(map(is_stopped, processes))


def count_until_released(directory: str) -> int:
    """Record the start, then increment a counter file until the file ``gate`` exists."""
    append_text(Path(directory, "starts"), "s")
    child = subprocess.Popen(["sleep", "1000"])
    number = 0
    while not Path(directory, "gate").exists():
        number += 1
        Path(directory, "count.new").write_text(str(number))
        Path(directory, "count.new").replace(Path(directory, "count"))
        time.sleep(0.01)
    child.kill()
    return number


def hold_gil(directory: str) -> int:
    """Run C calls that hold the GIL until the file ``gate`` exists."""
    number = 0
    while not Path(directory, "gate").exists():
        number += sum(range(3_000_000)) and 1
        Path(directory, "holding").touch()
    return number


def append_text(file: Path, text: str) -> None:
    """Append to a world-writable file, because each node's sandbox runs as a different user."""
    before = os.umask(0)
    try:
        with file.open("a") as stream:
            stream.write(text)
    finally:
        os.umask(before)


def record_run(directory: str, name: int) -> int:

    append_text(Path(directory, "ran"), f"{name}\n")
    return name


def wait_for_release(directory: str) -> str:
    """Record the start, wait for the file ``gate``, and return the node's name."""
    append_text(Path(directory, "starts"), "s")
    while not Path(directory, "gate").exists():
        time.sleep(0.01)
    return os.environ["COMPUTEMESH_NODE"]


def read_count(file: Path) -> int:
    return int(file.read_text()) if file.exists() else 0


async def test_input_suspends_and_idle_resumes(mesh: Mesh, display: str, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="10 min")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    task = mesh.submit(count_until_released, str(tmp_path))
    await async_wait_for(lambda: read_count(tmp_path / "count") > 5, "the task to make progress")
    thread_task = mesh.submit(hold_gil, str(tmp_path), executor="default")
    await async_wait_for((tmp_path / "holding").exists, "the thread task to start")
    (worker,) = mesh.scheduler.workers.values()

    await use_keyboard(display, until=lambda: all_suspended(agent))
    assert len(descendants(agent)) >= 4
    count_at_suspend, heartbeats = read_count(tmp_path / "count"), len(mesh.driver.received(Heartbeat))
    await async_wait_for(lambda: node_state(mesh) is HarvestState.SUSPENDED, "the driver to receive the update")
    await async_wait_for(lambda: len(mesh.driver.received(Heartbeat)) > heartbeats, "another heartbeat")
    assert read_count(tmp_path / "count") == count_at_suspend

    mesh.policy("n1", idle_after="1 s", resume_after="1 s", evict_after="10 min")
    await async_wait_for(lambda: read_count(tmp_path / "count") > count_at_suspend, "the task to resume")
    (tmp_path / "gate").touch()
    assert await task > count_at_suspend
    assert (tmp_path / "starts").read_text() == "s", "the task did not restart"
    assert await thread_task >= 1
    await async_wait_for(lambda: node_state(mesh) is HarvestState.AVAILABLE, "the driver to receive the update")
    assert mesh.scheduler.workers == {worker.address: worker}
    assert await mesh.submit(lambda: 7) == 7


@pytest.mark.e2e
async def test_suspend_requeues_pending_tasks(mesh: Mesh, display: str, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="10 min")
    mesh.scheduler.WORKER_SATURATION = math.inf
    # On a busy machine, the worker may need more than the usual 0.1 s to return its queue.
    setup = "from computemesh.node_agent.worker import supervisor; supervisor.REQUEUE_TIMEOUT = 3600"
    agent = await mesh.join("n1", "--plain-logs", "--threads", "1", setup=setup, DISPLAY=display)
    await mesh.wait_for_worker(agent)
    first = mesh.submit(wait_for_release, str(tmp_path))
    await async_wait_for((tmp_path / "starts").exists, "the first task to start")
    queued = [mesh.submit(record_run, str(tmp_path), number, executor="default") for number in range(5)]
    (worker,) = mesh.scheduler.workers.values()
    await async_wait_for(lambda: len(worker.processing) == 6, "all tasks to be assigned")
    await mesh.scheduler.extensions["stealing"].stop()
    await mesh.join("n2", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: len(mesh.scheduler.workers) == 2, "another node")

    await use_keyboard(display, until=lambda: all_suspended(agent))
    assert await mesh.client.gather(queued) == list(range(5))
    assert sorted((tmp_path / "ran").read_text().split()) == list("01234")
    assert all_suspended(agent)
    assert set(worker.processing) == {mesh.scheduler.tasks[first.key]}
    assert not any(task.suspicious for task in mesh.scheduler.tasks.values())


async def test_eviction_reschedules_task(mesh: Mesh, display: str, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="1 s")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "1", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    task = mesh.submit(wait_for_release, str(tmp_path))
    await async_wait_for((tmp_path / "starts").exists, "the task to start")
    tree = agent.scan_tree()
    await mesh.join("n2", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: len(mesh.scheduler.workers) == 2, "another node")

    await use_keyboard(display, until=lambda: all_suspended(agent) or not tree[0].is_running())
    await async_wait_for(lambda: not any(process.is_running() for process in tree), "all processes to exit")
    (tmp_path / "gate").touch()
    assert await task == "n2"
    assert (tmp_path / "starts").read_text() == "ss"
    evicting = [
        heartbeat for heartbeat in mesh.driver.received(Heartbeat) if heartbeat.harvest is HarvestState.EVICTING
    ]
    assert evicting
    assert evicting[-1].allocations == (), "the driver was notified before the worker exited"
    # After one idle second, the node starts a new worker.
    await async_wait_for(lambda: node_state(mesh) is HarvestState.AVAILABLE, "the node to be available")
    await async_wait_for(lambda: len(mesh.scheduler.workers) == 2, "a new worker")


@pytest.mark.e2e
async def test_suspend_without_driver(mesh: Mesh, display: str, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h")
    agent = await mesh.join("n1", "--plain-logs", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    task = mesh.submit(count_until_released, str(tmp_path))
    await async_wait_for(lambda: read_count(tmp_path / "count") > 5, "the task to make progress")
    await mesh.driver.close()
    await use_keyboard(display, until=lambda: all_suspended(agent))

    tree = agent.scan_tree()
    agent.process.kill()
    await agent.wait()
    await async_wait_for(lambda: not any(process.is_running() for process in tree), "the suspended processes to exit")
    mesh.driver.open()
    task.release()


def get_affinities(processes: list[int]) -> set[frozenset[int]]:
    affinities = set()
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            affinities.add(frozenset(os.sched_getaffinity(process)))
    return affinities


@given(st.frozensets(st.integers(0, 255), min_size=1))
def test_select_task_cores(cores: frozenset[int]) -> None:
    assert select_task_cores(cores, owner_present=False) == cores
    assert len(select_task_cores(cores, owner_present=True)) == max(1, len(cores) - 1)
    assert select_task_cores(cores, owner_present=True) <= cores


@pytest.mark.e2e
async def test_free_core_survives_worker_restart(mesh: Mesh, display: str) -> None:
    all_cores = frozenset(os.sched_getaffinity(0))
    assert len(all_cores) > 1, "this test needs two cores"
    mesh.policy("n1", idle_after="1 s")
    press_key(display)
    # The owner must count as present however long two workers take to start.
    setup = "from computemesh.node_agent import agent; agent.PRESENCE_TIMEOUT = 3600"
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", setup=setup, DISPLAY=display)
    process = await mesh.wait_for_worker(agent)
    (worker,) = mesh.scheduler.workers
    expected = {all_cores - {max(all_cores)}}
    await async_wait_for(lambda: get_affinities(descendants(agent)) == expected, "a free core")
    process.kill()
    await async_wait_for(lambda: mesh.scheduler.workers and worker not in mesh.scheduler.workers, "a new worker")
    await async_wait_for(lambda: get_affinities(descendants(agent)) == expected, "a free core after the restart")


@pytest.mark.e2e
async def test_no_worker_restart_while_suspended(mesh: Mesh, display: str) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="1 h")
    agent = await mesh.join("n1", "--plain-logs", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    await use_keyboard(display, until=lambda: all_suspended(agent))
    # Kill the direct child, because a suspended parent would not report its own child's exit.
    psutil.Process(agent.process.pid).children()[0].kill()
    await async_wait_for(lambda: not descendants(agent), "all processes to exit")
    before = len(mesh.driver.received(Heartbeat))
    await async_wait_for(
        lambda: len(mesh.driver.received(Heartbeat)) > before + 2 or descendants(agent), "more heartbeats"
    )
    assert node_state(mesh) is not HarvestState.SUSPENDED or not descendants(agent)
    mesh.policy("n1", idle_after="1 s", resume_after="1 s", evict_after="1 h")
    await async_wait_for(lambda: node_state(mesh) is HarvestState.AVAILABLE and descendants(agent), "a new worker")


def run_cli(home: Path, *arguments: str) -> tuple[int, str]:
    result = subprocess.run(
        [sys.executable, "-m", "computemesh", *arguments, "--home", str(home)],
        capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    return result.returncode, (result.stdout + result.stderr).strip()


async def cli_output(home: Path, *arguments: str) -> str:
    code, text = await asyncio.to_thread(run_cli, home, *arguments)
    assert code == 0, text
    return text


@pytest.mark.e2e
async def test_pause_persists_across_restart(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs")
    await mesh.wait_for_worker(agent)
    await mesh.driver.close()
    assert (await cli_output(agent.home, "pause")).endswith("paused by its owner until `mesh resume`.")
    await async_wait_for(lambda: not descendants(agent), "the eviction")
    assert "Unavailable: paused by its owner" in await cli_output(agent.home, "status")
    agent.process.terminate()
    await agent.wait()

    mesh.driver.open()
    restarted = await mesh.join("n1", "--plain-logs")
    await async_wait_for(lambda: node_state(mesh) is HarvestState.BLOCKED_BY_POLICY, "the driver to receive the update")
    assert "paused" in mesh.driver.received(Heartbeat)[-1].reason
    assert descendants(restarted) == []
    await cli_output(agent.home, "resume")
    await mesh.wait_for_worker(restarted)
    assert "Sharing was not paused" in await cli_output(agent.home, "resume")
    text = await cli_output(agent.home, "pause", "2", "h")
    assert "paused by its owner until" in text
    assert "has left the mesh" in await cli_output(agent.home, "leave", "--forget")
    assert restarted.process.returncode is not None or await restarted.wait()
    assert [leaving.reason for leaving in mesh.driver.received(Leaving)][-1] == "the owner removed it from the mesh"
    code, text = await asyncio.to_thread(run_cli, agent.home, "status")
    assert code == 1
    assert text.startswith("Error: No agent is running")


@pytest.mark.e2e
async def test_policy_reload(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs")
    await mesh.wait_for_worker(agent)
    assert await cli_output(agent.home, "policy", "set", "calendar", "never") == "calendar is now never."
    await async_wait_for(
        lambda: node_state(mesh) in (HarvestState.EVICTING, HarvestState.BLOCKED_BY_POLICY),
        "the node to be unavailable",
    )
    assert "outside the sharing calendar (never)" in await cli_output(agent.home, "policy", "explain")

    file = agent.home / "policy.toml"
    append_text(file, '\nbatery = "50 %"\n')
    events = await async_wait_for(
        lambda: [report for report in mesh.driver.received(NodeEvent) if report.kind == "policy-rejected"], "a report"
    )
    assert "line 7: Unknown policy field 'batery'" in events[0].text
    assert "Using the last valid policy" in await cli_output(agent.home, "status")
    code, text = await asyncio.to_thread(run_cli, agent.home, "policy", "check")
    assert (code, "line 7" in text) == (1, True)
    agent.process.terminate()
    await agent.wait()
    agent = await mesh.join("n1", "--plain-logs")

    async def uses_last_good_policy() -> bool:
        return "sharing calendar (never)" in (await asyncio.to_thread(run_cli, agent.home, "status"))[1]

    await async_wait_for(uses_last_good_policy, "the last good policy")
    assert descendants(agent) == [], "the last valid policy survives a restart"

    mesh.policy("n1", idle_after="0 s")
    await async_wait_for(lambda: node_state(mesh) is HarvestState.AVAILABLE, "the node to be available")
    mesh.driver.send(PolicyUpdate(rules={"default": {"evict-after": "9 s"}, "ceiling": {"calendar": "never"}}))
    await async_wait_for(lambda: node_state(mesh) is not HarvestState.AVAILABLE, "the ceiling to apply")
    rows = {
        line.split()[0]: line
        for line in (await cli_output(agent.home, "policy", "show")).splitlines()
        if line[:4].strip()  # skips the continuation lines of wrapped cells
    }
    assert "never" in rows["calendar"]
    assert "ceiling" in rows["calendar"]
    assert "default" in rows["evict-after"]
    assert "owner" in rows["idle-after"]


@pytest.mark.e2e
async def test_new_limits_apply_to_next_worker(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", "--memory", "2GB")
    await mesh.wait_for_worker(agent)
    total = psutil.virtual_memory().total
    await cli_output(agent.home, "policy", "set", "memory", f"{100e9 / total:.3f} %")
    await cli_output(agent.home, "pause")
    await async_wait_for(lambda: not mesh.scheduler.workers, "the worker to exit")
    await cli_output(agent.home, "resume")
    (worker,) = await async_wait_for(lambda: list(mesh.scheduler.workers.values()), "a new worker")
    assert worker.memory_limit <= 1.001e9
    await async_wait_for(
        lambda: mesh.driver.received(Hello)[-1].info.ram <= 1.001e9, "the driver to receive the update"
    )
