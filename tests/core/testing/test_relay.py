"""Link impairments, including real TCP between two virtual hosts."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Iterator
from ipaddress import ip_address
from random import Random

import pytest

from computemesh.testing import wait_for
from computemesh.testing.network import Host
from computemesh.testing.relay import LinkConditions, delivery_delay, frame_matches
from tests.system.hosts import require_virtual_network

SERVER, CLIENT = "10.55.0.1", "10.55.0.2"


def frame(source: str, target: str, ports: tuple[int, int], protocol: int = 6) -> bytes:
    head = bytes([0x45, *bytes(8), protocol, 0, 0])
    addresses = ip_address(source).packed + ip_address(target).packed
    return bytes(12) + b"\x08\x00" + head + addresses + struct.pack("!HH", *ports) + bytes(16)


SENT = frame(CLIENT, SERVER, (40_000, 8791))


@pytest.mark.parametrize(
    ("expected", "port", "host"),
    [
        (True, 8791, ""), (True, 40_000, ""), (False, 8790, ""), (False, 0, ""),
        (True, 0, SERVER), (True, 0, CLIENT), (False, 0, "10.55.0.3"), (True, 8790, SERVER),
    ],
)  # fmt: skip
def test_frame_matches(expected, port, host):
    assert frame_matches(SENT, port, host) is expected


def test_port_matches_only_tcp():
    assert not frame_matches(frame(CLIENT, SERVER, (40_000, 8791), protocol=17), 8791, "")
    assert not frame_matches(bytes(12) + b"\x08\x06" + bytes(28), 8791, SERVER)


def test_delivery_delay():
    random = Random(1)
    assert delivery_delay(LinkConditions(), SENT, 5, random) == 0
    assert delivery_delay(LinkConditions(delay=0.1), SENT, 5, random) == 0.1
    assert delivery_delay(LinkConditions(loss=1.0), SENT, 5, random) is None
    assert delivery_delay(LinkConditions(blocked_port=8791), SENT, 5, random) is None
    assert [delivery_delay(LinkConditions(stall=3), SENT, age, random) for age in (0, 1, 3, 3.5, 4, 6)] == [
        3,
        2,
        0,
        0,
        3,
        1,
    ]


@pytest.fixture(scope="module")
def echo_connection() -> Iterator[tuple[Host, socket.socket]]:
    """Yield a host and its connection to an echo server on another host."""
    with require_virtual_network() as network:
        switch = network.add_switch()
        one, other = network.add_host(switch, f"{SERVER}/24"), network.add_host(switch, f"{CLIENT}/24")
        with one.call(lambda: socket.create_server((SERVER, 8791))) as server:
            threading.Thread(target=echo, args=(server,), daemon=True).start()
            with other.call(lambda: socket.create_connection((SERVER, 8791), timeout=30)) as connection:
                yield other, connection


def echo(server: socket.socket) -> None:
    connection, _ = server.accept()
    with connection:
        while received := connection.recv(1 << 16):
            connection.sendall(received)


def round_trip(connection: socket.socket, size: int = 1) -> float:
    """Send `size` bytes, verify the echo, and return the elapsed seconds."""
    sent, start = Random(size).randbytes(size), time.monotonic()
    threading.Thread(target=connection.sendall, args=(sent,), daemon=True).start()
    received = b""
    while len(received) < size:
        received += connection.recv(1 << 16)
    assert received == sent
    return time.monotonic() - start


@pytest.mark.netns
def test_delay_applied_and_removed(echo_connection):
    host, connection = echo_connection
    with host.degraded_link(LinkConditions(delay=0.2)):
        assert round_trip(connection) >= 0.4
    wait_for(lambda: round_trip(connection) < 0.2, "a round trip without the delay")


@pytest.mark.netns
def test_lost_frames_retransmitted(echo_connection):
    host, connection = echo_connection
    with host.degraded_link(LinkConditions(loss=0.05), seed=3):
        round_trip(connection, 300_000)


@pytest.mark.netns
def test_stall_buffers_frames(echo_connection):
    host, connection = echo_connection
    start = time.monotonic()
    with host.degraded_link(LinkConditions(stall=1.5)):
        round_trip(connection, 100_000)
        assert time.monotonic() - start >= 1.5


@pytest.mark.netns
def test_port_blocked_and_reopened(echo_connection):
    host, connection = echo_connection
    connection.sendall(b"before")
    assert connection.recv(10) == b"before"
    with host.degraded_link(LinkConditions(blocked_port=8791)):
        connection.sendall(b"x")
        connection.settimeout(1)
        with pytest.raises(TimeoutError):
            connection.recv(1)
    connection.settimeout(60)
    assert connection.recv(1) == b"x"
