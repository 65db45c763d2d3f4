"""Tasks are held to the owner's network rate without root too: by turns, from the traffic of the whole machine."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from computemesh.node_agent.resources.bandwidth import CROWDED_SECONDS, Budget, Traffic
from computemesh.node_agent.resources.cpu import take_turns
from computemesh.testing import async_wait_for
from tests.system.hosts import wired

FLOOD = """
import socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
    while True:
        sender.sendto(bytes(1400), ("10.55.0.2", 9999))
"""


def test_what_is_sent_too_much_is_waited_for_and_little_is_saved():
    budget = Budget().after(bits=30e6, seconds=1, rate=10e6)
    assert budget.debt == 20e6
    assert budget.after(0, 1.9, 10e6).debt > 0
    assert budget.after(0, 2, 10e6).debt == 0
    assert budget.after(0, 3600, 10e6).debt == -5e6


class Machine:
    """A network counter and a clock in the test's hand."""

    def __init__(self) -> None:
        self.bytes, self.time = 0, 100.0
        self.traffic = Traffic(lambda: self.bytes, lambda: self.time, Path("/none"), Path("/none"))

    def passes(self, seconds: float, rate: float) -> bool:
        """Let time pass at a rate, in looks of a second; return whether tasks are to stand still at the end."""
        stopped = False
        for _ in range(round(seconds)):
            self.time += 1
            self.bytes += round(rate / 8)
            stopped = self.traffic.too_much()
        return stopped


def test_an_owner_whose_own_programs_fill_the_network_is_using_the_machine():
    machine = Machine()
    traffic = machine.traffic
    assert not machine.passes(5, 1e9), "no limit is set"
    assert traffic.allow(10e6)
    traffic.begin()
    assert not machine.passes(5, 9e6)
    assert machine.passes(5, 50e6)
    assert traffic.crowded() == "", "it may be the tasks' own, that is still on its way"
    machine.passes(CROWDED_SECONDS, 50e6)
    assert traffic.crowded() == "its own programs use its network"
    machine.passes(5, 50e6)
    assert traffic.crowded(), "while the tasks stand still it is certain"
    machine.passes(5, 1e6)
    assert traffic.crowded() == ""


@pytest.mark.netns
async def test_a_process_that_floods_the_network_is_held_to_the_rate():
    rate = 40e6
    with wired() as wiring:
        switch = wiring.add_switch()
        host, _ = wiring.add_host(switch, "10.55.0.1/24"), wiring.add_host(switch, "10.55.0.2/24")
        flood = await asyncio.create_subprocess_exec(*host.command, sys.executable, "-c", FLOOD)
        traffic = Traffic(host.bytes_sent)
        traffic.allow(rate)
        traffic.begin()
        began, before = traffic._looked
        permitted = []

        def too_much():
            """Record the bits sent and the seconds passed each time the process may run."""
            if traffic.too_much():
                return True
            now, total = traffic._looked
            permitted.append((8 * (total - before), now - began))
            return False

        turns = asyncio.create_task(take_turns(flood.pid, 1.0, too_much))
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
