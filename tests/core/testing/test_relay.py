"""A cable with weather: what passes it, when, and what does not; real TCP between two hosts."""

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
from computemesh.testing.relay import Weather, arrival, concerns
from tests.system.hosts import wired

SERVER, CLIENT = "10.55.0.1", "10.55.0.2"


def frame(source: str, target: str, ports: tuple[int, int], protocol: int = 6) -> bytes:
    head = bytes([0x45, *bytes(8), protocol, 0, 0])
    addresses = ip_address(source).packed + ip_address(target).packed
    return bytes(12) + b"\x08\x00" + head + addresses + struct.pack("!HH", *ports) + bytes(16)


SENT = frame(CLIENT, SERVER, (40_000, 8791))


@pytest.mark.parametrize(
    ("found", "port", "host"),
    [
        (True, 8791, ""), (True, 40_000, ""), (False, 8790, ""), (False, 0, ""),
        (True, 0, SERVER), (True, 0, CLIENT), (False, 0, "10.55.0.3"), (True, 8790, SERVER),
    ],
)  # fmt: skip
def test_who_is_cut_off(found, port, host):
    assert concerns(SENT, port, host) is found


def test_what_is_no_tcp_is_never_cut_off_by_its_port():
    assert not concerns(frame(CLIENT, SERVER, (40_000, 8791), protocol=17), 8791, "")
    assert not concerns(bytes(12) + b"\x08\x06" + bytes(28), 8791, SERVER)


def test_weather():
    luck = Random(1)
    assert arrival(Weather(), SENT, 5, luck) == 0
    assert arrival(Weather(delay=0.1), SENT, 5, luck) == 0.1
    assert arrival(Weather(loss=1.0), SENT, 5, luck) is None
    assert arrival(Weather(without_port=8791), SENT, 5, luck) is None
    assert [arrival(Weather(stall=3), SENT, age, luck) for age in (0, 1, 3, 3.5, 4, 6)] == [3, 2, 0, 0, 3, 1]


@pytest.fixture(scope="module")
def talk() -> Iterator[tuple[Host, socket.socket]]:
    """A connection from a host to another one that says back what it hears."""
    with wired() as wiring:
        switch = wiring.switch()
        one, other = wiring.host(switch, f"{SERVER}/24"), wiring.host(switch, f"{CLIENT}/24")
        with one.does(lambda: socket.create_server((SERVER, 8791))) as server:
            threading.Thread(target=echo, args=(server,), daemon=True).start()
            with other.does(lambda: socket.create_connection((SERVER, 8791), timeout=30)) as connection:
                yield other, connection


def echo(server: socket.socket) -> None:
    connection, _ = server.accept()
    with connection:
        while heard := connection.recv(1 << 16):
            connection.sendall(heard)


def there_and_back(connection: socket.socket, size: int = 1) -> float:
    """Return how long that took; what comes back is what went."""
    sent, began = Random(size).randbytes(size), time.monotonic()
    threading.Thread(target=connection.sendall, args=(sent,), daemon=True).start()
    heard = b""
    while len(heard) < size:
        heard += connection.recv(1 << 16)
    assert heard == sent
    return time.monotonic() - began


@pytest.mark.netns
def test_a_slow_cable_delays_both_ways_and_is_itself_again_afterwards(talk):
    host, connection = talk
    with host.through(Weather(delay=0.2)):
        assert there_and_back(connection) >= 0.4
    wait_for(lambda: there_and_back(connection) < 0.2, "a round trip without the delay")


@pytest.mark.netns
def test_what_a_bad_cable_loses_is_sent_again(talk):
    host, connection = talk
    with host.through(Weather(loss=0.05), seed=3):
        there_and_back(connection, 300_000)


@pytest.mark.netns
def test_nothing_passes_a_stalled_cable_and_then_all(talk):
    host, connection = talk
    began = time.monotonic()
    with host.through(Weather(stall=1.5)):
        there_and_back(connection, 100_000)
        assert time.monotonic() - began >= 1.5


@pytest.mark.netns
def test_one_port_is_cut_off_and_open_again_afterwards(talk):
    host, connection = talk
    connection.sendall(b"before")
    assert connection.recv(10) == b"before"
    with host.through(Weather(without_port=8791)):
        connection.sendall(b"x")
        connection.settimeout(1)
        with pytest.raises(TimeoutError):
            connection.recv(1)
    connection.settimeout(60)
    assert connection.recv(1) == b"x"
