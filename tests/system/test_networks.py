"""A mesh of several hosts on real networks: joining without an address, other addresses, pulled cables, a driver that
moves."""

from __future__ import annotations

import ctypes
import os
import re
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from computemesh.net.api_client import DriverClient, enroll
from computemesh.node_agent.platforms.linux import ebpf_rate_limit as rate_program
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.network import VirtualNetwork
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.system.conftest import new_cluster, restore_nodes, waiting_for
from tests.system.hosts import wired

pytestmark = pytest.mark.netns

DRIVER_SETTINGS = {
    "DASK_COMPUTEMESH__DRIVER__ANNOUNCE": "True",
    # An unplugged node stays suspected until the test reconnects it.
    "DASK_COMPUTEMESH__DRIVER__DEAD_AFTER": "1000",
}


@pytest.fixture(scope="module")
def wiring() -> Iterator[VirtualNetwork]:
    with wired() as wiring:
        yield wiring


@pytest.fixture(scope="module")
def lan(wiring: VirtualNetwork, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("lan"), hosts=wiring.add_lan("driver", "laptop")) as lan:
        lan.start_driver(**DRIVER_SETTINGS)
        command = wait_for(lambda: re.findall(r"mesh join \S+ (--token \S+ --ca \S+)", lan.log("driver")))[0].split()
        home = lan.get_home("laptop")
        home.mkdir()
        (home / "policy.toml").write_text('wake-on-lan = "yes"\n')
        lan.start_cli(
            "laptop", "join", *command, "--name", "laptop", *lan.node_options, "--plain-logs", "--home", str(home)
        )
        lan.wait_for_nodes("laptop")
        yield lan


@pytest.fixture(autouse=True)
def running_laptop(lan: MeshHarness) -> None:
    restore_nodes(lan, "laptop")


def test_a_machine_joins_without_knowing_the_drivers_address(lan: MeshHarness):
    assert lan.wait_for_nodes("laptop")[0].startswith(f"tls://{lan.hosts['laptop'].address}:")


def test_a_laptop_whose_address_changes_while_it_lends_is_back_and_its_task_ends(lan: MeshHarness):
    go = lan.shared / "go"

    def work() -> str:
        with lan.dask_client() as client:
            task = client.submit(waiting_for, str(go))
            wait_for(lambda: any(client.processing().values()), "the task's start")
            lan.hosts["laptop"].add_address("10.55.0.8/24")
            wait_for(lambda: "the worker stays at" in lan.log("laptop"), "nothing done about a second address")
            lan.hosts["laptop"].set_address("10.55.0.9/24")
            wait_for(lambda: "10.55.0.9" in lan.node("laptop")["worker"], "its worker at the other address")
            go.touch()
            return str(task.result(timeout=DEFAULT_TIMEOUT))

    assert lan.hosts["driver"].call(work) == str(go)
    assert lan.wait_for_nodes("laptop")[0].startswith("tls://10.55.0.9:")


def test_a_pulled_cable_ends_nothing_and_the_node_is_back_when_it_is_plugged_in(lan: MeshHarness):
    before = lan.wait_for_nodes("laptop")[0]
    suspected = len(lan.events("node-suspected"))
    lan.hosts["laptop"].unplug()
    wait_for(lambda: len(lan.events("node-suspected")) > suspected, "suspicion")
    lan.hosts["laptop"].plug_in()
    assert lan.wait_for_nodes("laptop")[0] == before, "the worker went on"


def test_a_driver_that_moved_is_found_by_nodes_and_people_but_not_an_impostor_in_its_place(
    lan: MeshHarness, wiring: VirtualNetwork
):
    made = lan.api.post("/v1/tokens", {"role": "user", "name": "ada", "lifetime": 600})
    switch, old = lan.hosts["driver"].switch, lan.hosts["driver"]
    desk = lan.hosts["desk"] = wiring.add_host(switch, "10.55.0.20/24")
    pin = lan.api.status().mesh
    ada = desk.call(lambda: enroll("10.55.0.1:8790", pin, made["token"], lan.directory / "desk" / "user"))
    assert lan.stop("driver") == 0

    # Another mesh's driver at the old address, which announces this mesh as its own.
    lan.hosts["impostor"] = old
    home = str(lan.directory / "impostor")
    lan.start_cli("impostor", "up", "--home", home)
    lan.hosts["driver"] = wiring.add_host(switch, "10.55.0.30/24")
    lan.start_driver(**DRIVER_SETTINGS)
    wait_for(lambda: lan.node("laptop")["health"] == "alive", "the laptop at the driver's new address")
    lan.wait_for_nodes("laptop")
    assert load_identity(lan.directory / "laptop" / "node").driver == "10.55.0.30:8790"

    asked = DriverClient(ada)
    assert [node["info"]["name"] for node in desk.call(asked.nodes)] == ["laptop"]
    assert load_identity(ada.directory).driver == "10.55.0.30:8790"


def floods(host: str, port: int, stop: str) -> None:
    """A hostile task: sends as fast as it can, over several connections and without any."""
    stopped = threading.Event()
    data = bytes(1 << 20)

    def over_tcp() -> None:
        with socket.create_connection((host, port)) as sender:
            while not stopped.is_set():
                sender.send(data)

    def over_udp() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            while not stopped.is_set():
                with suppress(OSError):
                    sender.sendto(data[:1400], (host, port))

    threads = [threading.Thread(target=each, daemon=True) for each in (over_tcp, over_tcp, over_udp)]
    for thread in threads:
        thread.start()
    waiting_for(stop)
    stopped.set()


def installed_rate(agent: int) -> float:
    """Read the limit, in bits per second, from the agent's BPF map in the kernel."""
    lookup, open_by_id = 1, 14
    described = ""
    for file in Path(f"/proc/{agent}/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            described += file.read_text()
    (identifier,) = re.findall(r"map_id:\s+(\d+)", described)
    key, value = ctypes.create_string_buffer(4), ctypes.create_string_buffer(rate_program.STATE.size)
    descriptor = rate_program._bpf(open_by_id, struct.pack("<I", int(identifier)))
    try:
        rate_program._bpf(lookup, struct.pack("<IIQQ", descriptor, 0, ctypes.addressof(key), ctypes.addressof(value)))
    finally:
        os.close(descriptor)
    nanoseconds_per_kibibyte = rate_program.STATE.unpack(value.raw)[1]
    return 8 * 1024 * 1e9 / nanoseconds_per_kibibyte


def test_a_hostile_task_sends_no_more_than_the_owner_allows(lan: MeshHarness):
    file = lan.directory / "laptop" / "policy.toml"
    file.write_text(file.read_text() + 'network-rate = "20 Mbit/s"\n')
    wait_for(lambda: "Limiting bandwidth to 20 Mbit/s" in lan.log("laptop"), "the policy to count")

    def work() -> float:
        with socket.create_server(("0.0.0.0", 0)) as sink, lan.dask_client() as client:
            threading.Thread(target=swallow, args=(sink,), daemon=True).start()
            before, began = lan.hosts["laptop"].bytes_sent(), time.monotonic()
            stop = lan.shared / "stop"
            task = client.submit(floods, lan.hosts["driver"].address, sink.getsockname()[1], str(stop))
            wait_for(lambda: lan.hosts["laptop"].bytes_sent() - before > 10e6, "four seconds' worth of traffic")
            rate = 8 * (lan.hosts["laptop"].bytes_sent() - before) / (time.monotonic() - began)
            stop.touch()
            task.result(timeout=DEFAULT_TIMEOUT)
            return rate

    rate = lan.hosts["driver"].call(work)
    assert rate < 25e6, f"{rate / 1e6:.1f} Mbit/s"
    # Other load lowers the measured rate, so the lower bound is checked on the installed limit.
    assert installed_rate(lan.processes["laptop"].pid) == pytest.approx(20e6)


def swallow(sink: socket.socket) -> None:
    with suppress(OSError):
        while True:
            connection, _ = sink.accept()
            threading.Thread(target=empty, args=(connection,), daemon=True).start()


def empty(connection: socket.socket) -> None:
    with suppress(OSError), connection:
        while connection.recv(1 << 20):
            pass


def test_a_sleeping_machine_hears_the_packet_that_wakes_it(lan: MeshHarness):
    asleep = lan.hosts["laptop"]
    assert lan.stop("laptop") == 0

    def hears() -> bytes:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as card:
            card.bind(("", 9))
            card.settimeout(DEFAULT_TIMEOUT)
            answer = lan.api.post("/v1/nodes/laptop/wake")
            assert answer["by"] == "the driver"
            return card.recv(200)

    ((_, _, mac),) = [
        (name, each.family, each.address)
        for name, addresses in asleep.call(psutil.net_if_addrs).items()
        for each in addresses
        if each.family == psutil.AF_LINK and name == "e0"
    ]
    assert asleep.call(hears) == b"\xff" * 6 + 16 * bytes.fromhex(mac.replace(":", ""))
