"""The owner of a machine is obeyed at once: real agents, workers and tasks, real input on a real X server."""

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
from typing import Any

import psutil
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import HarvestState
from computemesh.node_agent.platforms.processes import cores_for, stands_still
from computemesh.protocol.agent import Heartbeat, Hello, Leaving, PolicyUpdate
from computemesh.protocol.base import NodeEvent
from computemesh.testing import async_wait_for
from tests.node_agent.real_agent import AgentProcess, Mesh


def press(display: str) -> None:
    subprocess.run(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": display}, check=True)


async def use_keyboard(display: str, until: Callable[[], object]) -> None:
    """Type until a condition holds. With an idle time of 1 s, an agent that is scheduled late would miss one key."""
    await async_wait_for(lambda: until() or press(display), "the agent to react to the keyboard")


def harvest(mesh: Mesh) -> HarvestState | None:
    beats = mesh.driver.received(Heartbeat)
    return beats[-1].harvest if beats else None


def below(agent: AgentProcess) -> list[int]:
    return [process.pid for process in psutil.Process(agent.process.pid).children(recursive=True)]


def all_frozen(agent: AgentProcess) -> bool:
    processes = below(agent)
    return bool(processes) and all(map(stands_still, processes))


def counts(folder: str) -> int:
    """Count in a file until the gate exists; note each start."""
    add(Path(folder, "starts"), "s")
    child = subprocess.Popen(["sleep", "1000"])
    number = 0
    while not Path(folder, "gate").exists():
        number += 1
        Path(folder, "count.new").write_text(str(number))
        Path(folder, "count.new").replace(Path(folder, "count"))
        time.sleep(0.01)
    child.kill()
    return number


def holds_the_gil(folder: str) -> int:
    """Compute in C calls that let no other thread of the process run, until the gate exists."""
    number = 0
    while not Path(folder, "gate").exists():
        number += sum(range(3_000_000)) and 1
        Path(folder, "holding").touch()
    return number


def add(file: Path, text: str) -> None:
    """Write into a file of which the guests of several machines, who are several users, are to write."""
    before = os.umask(0)
    try:
        with file.open("a") as opened:
            opened.write(text)
    finally:
        os.umask(before)


def notes(folder: str, name: int) -> int:
    """Note that it has run."""
    add(Path(folder, "ran"), f"{name}\n")
    return name


def waits(folder: str) -> str:
    """Wait for the gate."""
    add(Path(folder, "starts"), "s")
    while not Path(folder, "gate").exists():
        time.sleep(0.01)
    return os.environ["COMPUTEMESH_NODE"]


def number_in(file: Path) -> int:
    return int(file.read_text()) if file.exists() else 0


async def test_a_key_freezes_all_of_it_and_a_short_absence_goes_on_in_place(
    mesh: Mesh, display: str, tmp_path: Path
) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="10 min")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    task = mesh.submit(counts, str(tmp_path))
    await async_wait_for(lambda: number_in(tmp_path / "count") > 5, "the task counts")
    held = mesh.submit(holds_the_gil, str(tmp_path), executor="default")
    await async_wait_for((tmp_path / "holding").exists, "the thread computes")
    (worker,) = mesh.scheduler.workers.values()

    await use_keyboard(display, until=lambda: all_frozen(agent))
    assert len(below(agent)) >= 4
    frozen_at, beats = number_in(tmp_path / "count"), len(mesh.driver.received(Heartbeat))
    await async_wait_for(lambda: harvest(mesh) is HarvestState.SUSPENDED, "the driver knows")
    await async_wait_for(lambda: len(mesh.driver.received(Heartbeat)) > beats, "another heartbeat")
    assert number_in(tmp_path / "count") == frozen_at

    mesh.policy("n1", idle_after="1 s", resume_after="1 s", evict_after="10 min")
    await async_wait_for(lambda: number_in(tmp_path / "count") > frozen_at, "the task to resume")
    (tmp_path / "gate").touch()
    assert await task > frozen_at
    assert (tmp_path / "starts").read_text() == "s", "it went on where it was"
    assert await held >= 1
    await async_wait_for(lambda: harvest(mesh) is HarvestState.AVAILABLE, "the driver knows")
    assert mesh.scheduler.workers == {worker.address: worker}
    assert await mesh.submit(lambda: 7) == 7


async def test_what_had_not_begun_runs_elsewhere_at_once_and_once(mesh: Mesh, display: str, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="10 min")
    mesh.scheduler.WORKER_SATURATION = math.inf
    # On a busy machine, the worker may need more than the usual 0.1 s to return its queue.
    setup = "from computemesh.node_agent.worker import supervisor; supervisor.REQUEUE_TIMEOUT = 3600"
    agent = await mesh.join("n1", "--plain-logs", "--threads", "1", setup=setup, DISPLAY=display)
    await mesh.wait_for_worker(agent)
    first = mesh.submit(waits, str(tmp_path))
    await async_wait_for((tmp_path / "starts").exists, "the first runs")
    queued = [mesh.submit(notes, str(tmp_path), number, executor="default") for number in range(5)]
    (home,) = mesh.scheduler.workers.values()
    await async_wait_for(lambda: len(home.processing) == 6, "all are sent there")
    await mesh.scheduler.extensions["stealing"].stop()
    await mesh.join("n2", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: len(mesh.scheduler.workers) == 2, "another node")

    await use_keyboard(display, until=lambda: all_frozen(agent))
    assert await mesh.client.gather(queued) == list(range(5))
    assert sorted((tmp_path / "ran").read_text().split()) == list("01234")
    assert all_frozen(agent)
    assert set(home.processing) == {mesh.scheduler.tasks[first.key]}
    assert not any(task.suspicious for task in mesh.scheduler.tasks.values())


async def test_an_owner_who_stays_has_the_machine_back_and_the_work_is_done_elsewhere(
    mesh: Mesh, display: str, tmp_path: Path
) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="1 s")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "1", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    task = mesh.submit(waits, str(tmp_path))
    await async_wait_for((tmp_path / "starts").exists, "it runs")
    tree = agent.scan_tree()
    await mesh.join("n2", "--plain-logs", "--dedicated")
    await async_wait_for(lambda: len(mesh.scheduler.workers) == 2, "another node")

    await use_keyboard(display, until=lambda: all_frozen(agent) or not tree[0].is_running())
    await async_wait_for(lambda: not any(process.is_running() for process in tree), "all of it is gone")
    (tmp_path / "gate").touch()
    assert await task == "n2"
    assert (tmp_path / "starts").read_text() == "ss"
    told = [beat for beat in mesh.driver.received(Heartbeat) if beat.harvest is HarvestState.EVICTING]
    assert told
    assert told[-1].worker == "", "the driver was told before the end"
    # Nobody has touched it for longer than its owner's second: it is lent again, with a new worker.
    await async_wait_for(lambda: harvest(mesh) is HarvestState.AVAILABLE, "lent again")
    await async_wait_for(lambda: len(mesh.scheduler.workers) == 2, "a new worker")


async def test_the_owner_is_obeyed_while_the_driver_is_away(mesh: Mesh, display: str, tmp_path: Path) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h")
    agent = await mesh.join("n1", "--plain-logs", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    task = mesh.submit(counts, str(tmp_path))
    await async_wait_for(lambda: number_in(tmp_path / "count") > 5, "the task counts")
    await mesh.driver.close()
    await use_keyboard(display, until=lambda: all_frozen(agent))

    tree = agent.scan_tree()
    agent.process.kill()
    await agent.wait()
    await async_wait_for(lambda: not any(process.is_running() for process in tree), "nothing frozen is left behind")
    mesh.driver.open()
    task.release()


def cores_of(processes: list[int]) -> set[frozenset[int]]:
    found = set()
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            found.add(frozenset(os.sched_getaffinity(process)))
    return found


@given(st.frozensets(st.integers(0, 255), min_size=1))
def test_a_core_is_free_for_an_owner_who_is_there_if_there_are_two(cores: frozenset[int]) -> None:
    assert cores_for(cores, present=False) == cores
    assert len(cores_for(cores, present=True)) == max(1, len(cores) - 1)
    assert cores_for(cores, present=True) <= cores


async def test_a_core_stays_free_while_the_owner_is_present_for_each_worker_anew(mesh: Mesh, display: str) -> None:
    everywhere = frozenset(os.sched_getaffinity(0))
    assert len(everywhere) > 1, "this test needs two cores"
    mesh.policy("n1", idle_after="1 s")
    press(display)
    # The owner must count as present however long two workers take to start.
    setup = "from computemesh.node_agent import agent; agent.PRESENCE_TIMEOUT = 3600"
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", setup=setup, DISPLAY=display)
    process = await mesh.wait_for_worker(agent)
    (worker,) = mesh.scheduler.workers
    held = {everywhere - {max(everywhere)}}
    await async_wait_for(lambda: cores_of(below(agent)) == held, "a core is free")
    process.kill()
    await async_wait_for(
        lambda: mesh.scheduler.workers and worker not in mesh.scheduler.workers, "there is another worker"
    )
    await async_wait_for(lambda: cores_of(below(agent)) == held, "a core is free of it too")


async def test_a_worker_that_dies_while_its_owner_is_there_is_not_started_again(mesh: Mesh, display: str) -> None:
    mesh.policy("n1", idle_after="1 s", resume_after="1 h", evict_after="1 h")
    agent = await mesh.join("n1", "--plain-logs", DISPLAY=display)
    await mesh.wait_for_worker(agent)
    await use_keyboard(display, until=lambda: all_frozen(agent))
    # The first of its processes: below one that is frozen nobody would notice an end.
    psutil.Process(agent.process.pid).children()[0].kill()
    await async_wait_for(lambda: not below(agent), "nothing of it is left")
    before = len(mesh.driver.received(Heartbeat))
    await async_wait_for(lambda: len(mesh.driver.received(Heartbeat)) > before + 2 or below(agent), "some beats")
    assert harvest(mesh) is not HarvestState.SUSPENDED or not below(agent)
    mesh.policy("n1", idle_after="1 s", resume_after="1 s", evict_after="1 h")
    await async_wait_for(
        lambda: harvest(mesh) is HarvestState.AVAILABLE and below(agent), "lent again, with a new worker"
    )


# ---------------------------------------------------------------- the owner's word


def mesh_command(home: Path, *words: str) -> tuple[int, str]:
    ran = subprocess.run(
        [sys.executable, "-m", "computemesh", *words, "--home", str(home)],
        capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    return ran.returncode, (ran.stdout + ran.stderr).strip()


async def said(home: Path, *words: str) -> str:
    code, text = await asyncio.to_thread(mesh_command, home, *words)
    assert code == 0, text
    return text


async def test_a_pause_is_obeyed_at_once_kept_over_a_restart_and_ended_by_the_owner_alone(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs")
    await mesh.wait_for_worker(agent)
    await mesh.driver.close()
    assert (await said(agent.home, "pause")).endswith("paused by its owner until `mesh resume`.")
    await async_wait_for(lambda: not below(agent), "all is given back")
    assert "Not lent: paused by its owner" in await said(agent.home, "status")
    agent.process.terminate()
    await agent.wait()

    mesh.driver.open()
    again = await mesh.join("n1", "--plain-logs")
    await async_wait_for(lambda: harvest(mesh) is HarvestState.BLOCKED_BY_POLICY, "the driver knows")
    assert "paused" in mesh.driver.received(Heartbeat)[-1].reason
    assert below(again) == []
    await said(agent.home, "resume")
    await mesh.wait_for_worker(again)
    assert "It was not paused" in await said(agent.home, "resume")
    text = await said(agent.home, "pause", "2", "h")
    assert "paused by its owner until" in text
    assert "has left the mesh" in await said(agent.home, "leave", "--forget")
    assert again.process.returncode is not None or await again.wait()
    assert [leaving.reason for leaving in mesh.driver.received(Leaving)][-1] == "the owner removed it from the mesh"
    code, text = await asyncio.to_thread(mesh_command, agent.home, "status")
    assert code == 1
    assert text.startswith("Error: No agent is running")


async def test_a_changed_policy_counts_at_once_and_a_bad_one_changes_nothing(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs")
    await mesh.wait_for_worker(agent)
    assert await said(agent.home, "policy", "set", "calendar", "never") == "calendar is never now."
    await async_wait_for(
        lambda: harvest(mesh) in (HarvestState.EVICTING, HarvestState.BLOCKED_BY_POLICY), "it is not lent"
    )
    assert "its calendar lends it never" in await said(agent.home, "policy", "explain")

    file = agent.home / "policy.toml"
    add(file, '\nbatery = "50 %"\n')
    wrong = await async_wait_for(
        lambda: [report for report in mesh.driver.received(NodeEvent) if report.kind == "policy-rejected"], "a report"
    )
    assert "line 7: Unknown policy field 'batery'" in wrong[0].text
    assert "the last good one counts" in await said(agent.home, "status")
    code, text = await asyncio.to_thread(mesh_command, agent.home, "policy", "check")
    assert (code, "line 7" in text) == (1, True)
    agent.process.terminate()
    await agent.wait()
    agent = await mesh.join("n1", "--plain-logs")

    async def uses_last_good_policy() -> bool:
        return "lends it never" in (await asyncio.to_thread(mesh_command, agent.home, "status"))[1]

    await async_wait_for(uses_last_good_policy, "the last good policy")
    assert below(agent) == [], "over a restart too"

    mesh.policy("n1", idle_after="0 s")
    await async_wait_for(lambda: harvest(mesh) is HarvestState.AVAILABLE, "lent again")
    mesh.driver.send(PolicyUpdate(rules={"default": {"evict-after": "9 s"}, "ceiling": {"calendar": "never"}}))
    await async_wait_for(lambda: harvest(mesh) is not HarvestState.AVAILABLE, "the ceiling counts")
    shown: dict[str, Any] = {
        line.split()[0]: line
        for line in (await said(agent.home, "policy", "show")).splitlines()
        if line[:4].strip()  # skips the continuation lines of wrapped cells
    }
    assert "never" in shown["calendar"]
    assert "ceiling" in shown["calendar"]
    assert "default" in shown["evict-after"]
    assert "owner" in shown["idle-after"]


async def test_a_smaller_share_counts_from_the_next_loan(mesh: Mesh) -> None:
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join("n1", "--plain-logs", "--threads", "2", "--memory", "2GB")
    await mesh.wait_for_worker(agent)
    total = psutil.virtual_memory().total
    await said(agent.home, "policy", "set", "memory", f"{100e9 / total:.3f} %")
    await said(agent.home, "pause")
    await async_wait_for(lambda: not mesh.scheduler.workers, "the worker has gone")
    await said(agent.home, "resume")
    (worker,) = await async_wait_for(lambda: list(mesh.scheduler.workers.values()), "a new worker")
    assert worker.memory_limit <= 1.001e9
    await async_wait_for(lambda: mesh.driver.received(Hello)[-1].info.ram <= 1.001e9, "the driver knows")
