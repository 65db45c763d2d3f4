"""Recovery from system suspends and wall-clock jumps."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from computemesh.node_agent.connection.reconnect import MAX_POLL_DELAY, Clocks, SleepDetector, compute_sleep_time
from computemesh.node_agent.platforms.processes import is_stopped, resume_tree, suspend_trees
from computemesh.protocol.agent import Heartbeat, Hello
from computemesh.testing import async_wait_for
from computemesh.testing.clock import OffsetClock
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.real_agent import Mesh


@pytest.mark.parametrize(
    ("before", "after", "seconds"),
    [
        (Clocks(10, 10), Clocks(11, 11), 0),
        (Clocks(10, 10), Clocks(14, 14), 0),  # a busy machine
        (Clocks(10, 10), Clocks(11, 3611), 3600),  # suspended
        (Clocks(10, 500), Clocks(11, 501), 0),  # an earlier suspend
        (Clocks(10, 10), Clocks(31, 31), 20),  # the process was stopped
        (Clocks(10, None), Clocks(31, None), 20),  # no CLOCK_BOOTTIME
        (Clocks(10, None), Clocks(11, None), 0),
    ],
)
def test_compute_sleep_time(before, after, seconds):
    assert compute_sleep_time(before, after, 1.0) == seconds


def test_suspend_is_reported_once():
    readings = iter([Clocks(0, 0), Clocks(1, 1), Clocks(2, 102), Clocks(3, 103)])
    detector = SleepDetector(1.0, lambda: next(readings))
    assert [detector.poll() for _ in range(3)] == [0, 100, 0]


@pytest.mark.e2e
async def test_reconnect_after_suspend(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", "--dedicated")
    await mesh.wait_for_worker(agent)
    stopped = suspend_trees([agent.process.pid])
    await async_wait_for(lambda: all(map(is_stopped, stopped)), "all processes to stop")
    await asyncio.sleep(MAX_POLL_DELAY + 1.1)  # A minimum, including one sample period. Any longer stop also counts.
    hellos = len(mesh.driver.received(Hello))
    resume_tree(agent.process.pid)
    await async_wait_for(lambda: "slept for" in agent.log(), "the agent to detect the stop")
    await async_wait_for(lambda: len(mesh.driver.received(Hello)) > hellos, "a new connection")
    heartbeats = len(mesh.driver.received(Heartbeat))
    await async_wait_for(lambda: len(mesh.driver.received(Heartbeat)) > heartbeats, "a heartbeat")
    assert await mesh.submit(lambda: 7) == 7


@pytest.mark.parametrize("executor", ["default", "process"])
@pytest.mark.e2e
async def test_task_duration_ignores_clock_jump(mesh: Mesh, tmp_path: Path, executor: str) -> None:
    clock = OffsetClock(tmp_path / "clock")
    await mesh.join("n1", "--plain-logs", "--dedicated", **clock.environment)
    await async_wait_for(lambda: mesh.scheduler.workers, "a worker")
    task = mesh.submit(measure, str(tmp_path), executor=executor)
    await async_wait_for((tmp_path / "runs").exists, "the task to start")
    clock.set(3600)
    (tmp_path / "go").touch()
    assert await task > 3000, "the worker's clock jumped"
    assert 0 < mesh.scheduler.task_prefixes["measure"].all_durations["compute"] < 3000, "the duration excludes the jump"

    (worker,) = mesh.scheduler.workers.values()

    async def heartbeats() -> None:
        # The first one may already be in transit.
        for _ in range(3):
            await async_wait_for(lambda seen=worker.last_seen: worker.last_seen > seen, "a heartbeat")

    # A timer that is set by the wall clock now would be an hour late after the next jump.
    await heartbeats()
    clock.set(0)
    async with asyncio.timeout(DEFAULT_TIMEOUT):
        assert await mesh.submit(lambda: 7, executor=executor) == 7
    await heartbeats()


def measure(directory: str) -> float:
    """Wait for the file ``go``, and return how far the wall clock jumped."""
    wall, running = time.time(), time.monotonic()
    Path(directory, "runs").touch()
    while not Path(directory, "go").exists():
        time.sleep(0.01)
    return time.time() - wall - (time.monotonic() - running)
