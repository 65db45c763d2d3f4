"""The bandwidth limit without root, which uses duty cycling and counts the whole machine's traffic."""

from __future__ import annotations

import asyncio
import sys

import pytest

from computemesh.node_agent.resources import bandwidth
from computemesh.node_agent.resources.bandwidth import OWNER_TRAFFIC_DELAY, BandwidthLimiter, update_debt
from computemesh.node_agent.resources.cpu import duty_cycle
from computemesh.testing import async_wait_for
from tests.system.hosts import require_virtual_network

FLOOD = """
import socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
    while True:
        sender.sendto(bytes(1400), ("10.55.0.2", 9999))
"""


def test_token_bucket():
    debt = update_debt(0, bits=30e6, seconds=1, rate=10e6)
    assert debt == 20e6
    assert update_debt(debt, 0, 1.9, 10e6) > 0
    assert update_debt(debt, 0, 2, 10e6) == 0
    assert update_debt(debt, 0, 3600, 10e6) == -5e6


class Machine:
    """A simulated byte counter and clock."""

    def __init__(self) -> None:
        self.bytes, self.time = 0, 100.0
        self.limiter = BandwidthLimiter(lambda: self.bytes, lambda: self.time)

    def advance(self, seconds: float, rate: float) -> bool:
        """Transfer `rate` bits per second for `seconds`, and return whether the limit is then exceeded."""
        stopped = False
        for _ in range(round(seconds)):
            self.time += 1
            self.bytes += round(rate / 8)
            stopped = self.limiter.is_exceeded()
        return stopped


def test_owner_traffic_counts_as_activity():
    machine = Machine()
    limiter = machine.limiter
    assert not machine.advance(5, 1e9), "no limit is set"
    assert limiter.set_rate(10e6)
    limiter.reset()
    assert not machine.advance(5, 9e6)
    assert machine.advance(5, 50e6)
    assert limiter.detect_owner_traffic() == "", "the tasks' traffic may still be in flight"
    machine.advance(OWNER_TRAFFIC_DELAY, 50e6)
    assert limiter.detect_owner_traffic() == "the owner's programs are using the network"
    machine.advance(5, 50e6)
    assert limiter.detect_owner_traffic(), "stopped tasks cannot cause this traffic"
    machine.advance(5, 1e6)
    assert limiter.detect_owner_traffic() == ""


@pytest.mark.netns
async def test_udp_flood_is_limited():
    rate = 40e6
    with require_virtual_network() as network:
        switch = network.add_switch()
        host, _ = network.add_host(switch, "10.55.0.1/24"), network.add_host(switch, "10.55.0.2/24")
        flood = await asyncio.create_subprocess_exec(*host.command, sys.executable, "-c", FLOOD)
        limiter = BandwidthLimiter(host.bytes_sent)
        limiter.set_rate(rate)
        limiter.reset()
        start, before = limiter._last_reading
        permitted = []

        def is_exceeded():
            """Record the bits sent and the seconds passed each time the process may run."""
            if limiter.is_exceeded():
                return True
            now, total = limiter._last_reading
            permitted.append((8 * (total - before), now - start))
            return False

        throttle = asyncio.create_task(duty_cycle(flood.pid, 1.0, is_exceeded))
        try:
            await async_wait_for(lambda: permitted and permitted[-1][0] > 2 * rate, "two seconds' worth of traffic")
            earlier, _ = permitted[-1]
            await async_wait_for(lambda: permitted[-1][0] > earlier + rate / 10, "the process to resume")
            sent, elapsed = permitted[-1]
        finally:
            throttle.cancel()
            await asyncio.gather(throttle, return_exceptions=True)
            flood.kill()
            await flood.wait()
    assert sent / elapsed < 1.3 * rate


def test_traffic_cgroup_without_v2(tmp_path, monkeypatch):
    (tmp_path / "cgroup").write_text("4:cpu,cpuacct:/user\n")
    monkeypatch.setattr(bandwidth, "PROC_CGROUP", tmp_path / "cgroup")
    with pytest.raises(FileNotFoundError, match="cgroup v2"):
        bandwidth._create_traffic_cgroup()
