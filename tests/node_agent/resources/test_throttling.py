"""CPU and network limits without a cgroup, on a simulated clock: tasks get neither more nor less than the limit."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from computemesh.node_agent.resources import cpu
from computemesh.node_agent.resources.bandwidth import BandwidthLimiter


@dataclass
class BusyProcess:
    """A simulated process that runs whenever it is not stopped. Times are in seconds."""

    now: float = 0.0
    ran: float = 0.0
    stopped: bool = False

    def handle_signal(self, pid: int, signum: int) -> None:
        self.stopped = signum == signal.SIGSTOP

    async def sleep(self, seconds: float) -> None:
        if self.now >= 300:
            raise asyncio.CancelledError
        self.now += seconds
        self.ran += 0 if self.stopped else seconds

    async def duty_cycle(self, share: float, is_exceeded: Callable[[], bool] = lambda: False) -> float:
        """Return the fraction of the time for which the process runs under these limits."""
        with patch.object(cpu, "asyncio", SimpleNamespace(sleep=self.sleep)), pytest.raises(asyncio.CancelledError):
            await cpu.duty_cycle(1, share, is_exceeded, tree=lambda root: [root], send=self.handle_signal)
        return self.ran / self.now


@pytest.mark.parametrize("share", [0.05, 0.4, 1.0])
async def test_cpu_share_is_reached(share: float) -> None:
    assert await BusyProcess().duty_cycle(share) == pytest.approx(share, rel=0.01)


@pytest.mark.parametrize(
    ("share", "offered", "expected"), [(1.0, 1e9, 40e6), (0.4, 1e9, 40e6), (1.0, 50e6, 40e6), (1.0, 30e6, 30e6)]
)
async def test_network_rate_is_reached(share: float, offered: float, expected: float) -> None:
    process = BusyProcess()
    limiter = BandwidthLimiter(lambda: round(process.ran * offered / 8), lambda: process.now)
    limiter.set_rate(40e6)
    assert offered * await process.duty_cycle(share, limiter.is_exceeded) == pytest.approx(expected, rel=0.01)
