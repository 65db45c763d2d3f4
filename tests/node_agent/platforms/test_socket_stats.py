"""Without root, too, what the owner's own programs send and receive is not counted as the tasks'."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from itertools import count

import pytest

from computemesh.node_agent.platforms.linux.socket_stats import LEAST_BYTES, Connection, OwnersTraffic, _ways_out
from computemesh.testing import wait_for
from computemesh.testing.network import Host
from tests.node_agent.waiting import BOUND
from tests.system.hosts import wired
from tests.system.test_networks import swallow

SENDS = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as sender:
    print("connected", flush=True)
    input()
    sender.sendall(bytes(int(sys.argv[3])))
    print("sent", flush=True)
    input()
"""
BELOW = "import subprocess, sys; subprocess.run([sys.executable, *sys.argv[1:]])"


class Program:
    """A program on a host that sends so many bytes when it is told to, and stays connected."""

    def __init__(self, host: Host, sink: tuple[str, int], size: int, *, below: bool = False) -> None:
        words = ["-c", SENDS, sink[0], str(sink[1]), str(size)]
        command = [*host.command, sys.executable, *(["-c", BELOW, *words] if below else words)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        self.hears("connected")

    def hears(self, word: str) -> None:
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == f"{word}\n"

    def goes_on(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")


@pytest.mark.netns
def test_what_the_owners_programs_send_is_known_and_what_tasks_send_is_not_taken_for_it() -> None:
    with wired() as wiring:
        switch = wiring.switch()
        host, far = wiring.host(switch, "10.55.0.1/24"), wiring.host(switch, "10.55.0.2/24")
        sink = far.does(lambda: socket.create_server(("0.0.0.0", 0)))
        threading.Thread(target=swallow, args=(sink,), daemon=True).start()
        there = far.address, sink.getsockname()[1]
        with sink:
            agent = Program(host, there, 3_000_000, below=True)
            browser = Program(host, there, 5_000_000)
            owners, passed = OwnersTraffic(agent.process.pid), count(0, LEAST_BYTES)

            def known() -> int:
                # Always enough for another look.
                host.does(lambda: owners(next(passed)))
                return owners.known

            assert known() == 0
            for program in (agent, browser):
                program.goes_on()
                program.hears("sent")
            late = Program(host, there, 1_000_000)
            late.goes_on()
            late.hears("sent")
            # The one that came later had its first packet, which counts as a byte, after the first look.
            wait_for(lambda: known() >= 6_000_000, "the owner's traffic to be counted")
            assert owners.known <= 6_000_001
            for program in (agent, browser, late):
                program.goes_on()
                program.process.communicate(timeout=BOUND)


def test_between_two_looks_the_owners_programs_go_on_as_they_did() -> None:
    """A download of the owner's at 10 MB/s: nothing of it is left to the tasks, whenever one asks."""
    now = [100.0]
    with socket.create_server(("127.0.0.1", 0)) as held:
        inode = os.fstat(held.fileno()).st_ino
        looks: list[float] = []

        def look() -> list[Connection]:
            looks.append(now[0])
            return [Connection(inode, 0, *ways, round(10e6 * now[0]))]

        ways = next(_ways_out()), b"far away"
        owners = OwnersTraffic(os.getpid(), look, lambda: now[0])
        left = []
        for _ in range(100):
            left.append(round(10e6 * (now[0] - 100)) - owners(round(10e6 * now[0])))
            now[0] += 0.1
    assert len(looks) <= 11
    assert max(map(abs, left[20:])) <= 1e6 + 1, "but for what passes between two questions"
