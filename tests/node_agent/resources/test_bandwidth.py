"""Tasks are held to the owner's network rate without root too: by turns, from the traffic of the whole machine."""

from __future__ import annotations

import asyncio
import sys

import pytest

from computemesh.node_agent.resources.bandwidth import OWNER_TRAFFIC_DELAY, BandwidthLimiter, update_debt
from computemesh.node_agent.resources.cpu import duty_cycle
from computemesh.testing import async_wait_for
from tests.system.hosts import wired

FLOOD = """
import socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
    while True:
        sender.sendto(bytes(1400), ("10.55.0.2", 9999))
"""


def test_what_is_sent_too_much_is_waited_for_and_little_is_saved():
    debt = update_debt(0, bits=30e6, seconds=1, rate=10e6)
    assert debt == 20e6
    assert update_debt(debt, 0, 1.9, 10e6) > 0
    assert update_debt(debt, 0, 2, 10e6) == 0
    assert update_debt(debt, 0, 3600, 10e6) == -5e6


class Machine:
    """A network counter and a clock in the test's hand."""

    def __init__(self) -> None:
        self.bytes, self.time = 0, 100.0
        self.traffic = BandwidthLimiter(lambda: self.bytes, lambda: self.time)

    def passes(self, seconds: float, rate: float) -> bool:
        """Let time pass at a rate, in looks of a second; return whether tasks are to stand still at the end."""
        stopped = False
        for _ in range(round(seconds)):
            self.time += 1
            self.bytes += round(rate / 8)
            stopped = self.traffic.is_exceeded()
        return stopped


def test_an_owner_whose_own_programs_fill_the_network_is_using_the_machine():
    machine = Machine()
    traffic = machine.traffic
    assert not machine.passes(5, 1e9), "no limit is set"
    assert traffic.set_rate(10e6)
    traffic.reset()
    assert not machine.passes(5, 9e6)
    assert machine.passes(5, 50e6)
    assert traffic.detect_owner_traffic() == "", "it may be the tasks' own, that is still on its way"
    machine.passes(OWNER_TRAFFIC_DELAY, 50e6)
    assert traffic.detect_owner_traffic() == "the owner's programs are using the network"
    machine.passes(5, 50e6)
    assert traffic.detect_owner_traffic(), "while the tasks stand still it is certain"
    machine.passes(5, 1e6)
    assert traffic.detect_owner_traffic() == ""


@pytest.mark.netns
async def test_a_process_that_floods_the_network_is_held_to_the_rate():
    rate = 40e6
    with wired() as wiring:
        switch = wiring.add_switch()
        host, _ = wiring.add_host(switch, "10.55.0.1/24"), wiring.add_host(switch, "10.55.0.2/24")
        flood = await asyncio.create_subprocess_exec(*host.command, sys.executable, "-c", FLOOD)
        traffic = BandwidthLimiter(host.bytes_sent)
        traffic.set_rate(rate)
        traffic.reset()
        began, before = traffic._last_reading
        permitted = []

        def is_exceeded():
            """Record the bits sent and the seconds passed each time the process may run."""
            if traffic.is_exceeded():
                return True
            now, total = traffic._last_reading
            permitted.append((8 * (total - before), now - began))
            return False

        turns = asyncio.create_task(duty_cycle(flood.pid, 1.0, is_exceeded))
        try:
            await async_wait_for(lambda: permitted and permitted[-1][0] > 2 * rate, "two seconds' worth of traffic")
            earlier, _ = permitted[-1]
            await async_wait_for(lambda: permitted[-1][0] > earlier + rate / 10, "the process to resume")
            sent, took = permitted[-1]
        finally:
            turns.cancel()
            await asyncio.gather(turns, return_exceptions=True)
            flood.kill()
            await flood.wait()
    assert sent / took < 1.3 * rate
