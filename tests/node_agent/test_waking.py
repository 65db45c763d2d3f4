"""A machine that slept, or a process that was stopped, comes back by itself; a clock that is set disturbs nothing."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest

from computemesh import protocol
from computemesh.node_agent.waking import Clocks, Wakefulness, slept
from computemesh.testing import async_wait_for
from computemesh.testing.clock import Clock

from .real_agent import Mesh


@pytest.mark.parametrize(
    ("before", "after", "seconds"),
    [
        (Clocks(10, 10), Clocks(11, 11), 0),
        (Clocks(10, 10), Clocks(14, 14), 0),  # a busy machine
        (Clocks(10, 10), Clocks(11, 3611), 3600),  # suspended
        (Clocks(10, 500), Clocks(11, 501), 0),  # slept before
        (Clocks(10, 10), Clocks(31, 31), 20),  # the process was stopped
        (Clocks(10, None), Clocks(31, None), 20),  # a platform whose clock runs on
        (Clocks(10, None), Clocks(11, None), 0),
    ],
)
def test_sleep_is_told_from_waiting(before, after, seconds):
    assert slept(before, after, 1.0) == seconds


def test_each_sleep_is_noticed_once():
    read = iter([Clocks(0, 0), Clocks(1, 1), Clocks(2, 102), Clocks(3, 103)])
    wakefulness = Wakefulness(1.0, lambda: next(read))
    assert [wakefulness.look() for _ in range(3)] == [0, 100, 0]


async def test_a_stopped_machine_is_back_at_once_when_it_goes_on(mesh: Mesh) -> None:
    mesh.driver.beat_seconds = 0.2
    agent = await mesh.join("n1", "--service", "--dedicated")
    await mesh.worker_of(agent)
    processes = [agent.process.pid, *(process.pid for process in agent.see())]
    connections = mesh.driver.connections
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    await asyncio.sleep(7)  # that long it sleeps: there is nothing to wait for
    before = len(mesh.driver.of(protocol.Beat))
    for process in processes:
        os.kill(process, signal.SIGCONT)
    await async_wait_for(lambda: mesh.driver.connections > connections, "it connects anew")
    await async_wait_for(lambda: len(mesh.driver.of(protocol.Beat)) > before + 3, "it beats")
    assert await mesh.submit(lambda: 7) == 7
    assert "slept for" in agent.log()


@pytest.mark.parametrize("executor", ["default", "capsule"])
async def test_how_long_a_task_ran_is_right_though_the_clock_is_set_meanwhile(
    mesh: Mesh, tmp_path: Path, executor: str
) -> None:
    clock = Clock(tmp_path / "clock")
    await mesh.join("n1", "--service", "--dedicated", **clock.environment)
    await async_wait_for(lambda: mesh.scheduler.workers, "a worker")
    task = mesh.submit(takes, str(tmp_path), executor=executor)
    await async_wait_for((tmp_path / "runs").exists, "it runs")
    clock.set(3600)
    (tmp_path / "go").touch()
    assert await task > 3000, "the clock was set where it ran"
    assert 0 < mesh.scheduler.task_prefixes["takes"].all_durations["compute"] < 60

    # What is due now is due in an hour for whoever goes by the clock.
    await asyncio.sleep(2)
    clock.set(0)
    (worker,) = mesh.scheduler.workers.values()
    heard = worker.last_seen
    async with asyncio.timeout(60):
        assert await mesh.submit(lambda: 7, executor=executor) == 7
    await async_wait_for(lambda: worker.last_seen > heard + 2, "the worker's word, as ever")


def takes(folder: str) -> float:
    """Run until told; return by how much the wall clock was set meanwhile."""
    wall, running = time.time(), time.monotonic()
    Path(folder, "runs").touch()
    while not Path(folder, "go").exists():
        time.sleep(0.01)
    return time.time() - wall - (time.monotonic() - running)
