"""Discovery, address changes, link loss, bandwidth limits and Wake-on-LAN on a virtual network."""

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
from computemesh.node_agent.platforms.linux import ebpf_rate_limit
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.network import VirtualNetwork
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.system.conftest import new_cluster, restore_nodes, wait_for_file
from tests.system.hosts import require_virtual_network

pytestmark = pytest.mark.netns

DRIVER_SETTINGS = {
    "DASK_COMPUTEMESH__DRIVER__ANNOUNCE": "True",
    # An unplugged node stays suspected until the test reconnects it.
    "DASK_COMPUTEMESH__DRIVER__DEAD_AFTER": "1000",
}


@pytest.fixture(scope="module")
def network() -> Iterator[VirtualNetwork]:
    with require_virtual_network() as network:
        yield network


@pytest.fixture(scope="module")
def lan(network: VirtualNetwork, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("lan"), hosts=network.add_lan("driver", "laptop")) as lan:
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


def test_join_by_discovery(lan: MeshHarness):
    with lan.dask_client():
        assert lan.worker_address("laptop").startswith(f"tls://{lan.hosts['laptop'].address}:")


def test_node_address_change(lan: MeshHarness):
    release_file = lan.shared / "release"

    def run_task() -> str:
        with lan.dask_client() as client:
            task = client.submit(wait_for_file, str(release_file))
            wait_for(lambda: any(client.processing().values()), "the task to start")
            lan.hosts["laptop"].add_address("10.55.0.8/24")
            wait_for(lambda: "the worker stays at" in lan.log("laptop"), "the agent to ignore the second address")
            lan.hosts["laptop"].set_address("10.55.0.9/24")
            wait_for(lambda: "10.55.0.9" in lan.worker_address("laptop"), "a worker at the new address")
            release_file.touch()
            return str(task.result(timeout=DEFAULT_TIMEOUT))

    assert lan.hosts["driver"].call(run_task) == str(release_file)
    assert lan.wait_for_workers("laptop")[0].startswith("tls://10.55.0.9:")


def test_worker_survives_link_loss(lan: MeshHarness):
    lan.dask_client().close()
    before = lan.wait_for_workers("laptop")[0]
    suspected = len(lan.events("node-suspected"))
    lan.hosts["laptop"].unplug()
    wait_for(lambda: len(lan.events("node-suspected")) > suspected, "the node to be suspected")
    lan.hosts["laptop"].plug_in()
    assert lan.wait_for_workers("laptop")[0] == before, "the worker must not restart"


def test_rediscovery_ignores_impostor(lan: MeshHarness, network: VirtualNetwork):
    token = lan.api.post("/v1/tokens", {"role": "user", "name": "ada", "lifetime": 600})
    switch, old = lan.hosts["driver"].switch, lan.hosts["driver"]
    desk = lan.hosts["desk"] = network.add_host(switch, "10.55.0.20/24")
    pin = lan.api.status().mesh
    ada = desk.call(lambda: enroll("10.55.0.1:8790", pin, token["token"], lan.directory / "desk" / "user"))
    assert lan.stop("driver") == 0

    # Another mesh's driver at the old address, which announces this mesh as its own.
    lan.hosts["impostor"] = old
    home = str(lan.directory / "impostor")
    lan.start_cli("impostor", "up", "--home", home)
    lan.hosts["driver"] = network.add_host(switch, "10.55.0.30/24")
    lan.start_driver(**DRIVER_SETTINGS)
    wait_for(lambda: lan.node("laptop")["health"] == "alive", "the laptop at the driver's new address")
    lan.wait_for_nodes("laptop")
    assert load_identity(lan.directory / "laptop" / "node").driver == "10.55.0.30:8790"

    api = DriverClient(ada)
    assert [node["info"]["name"] for node in desk.call(api.nodes)] == ["laptop"]
    assert load_identity(ada.directory).driver == "10.55.0.30:8790"


def flood(host: str, port: int, stop: str) -> None:
    """Send TCP and UDP traffic as fast as possible until the file `stop` exists."""
    stopped = threading.Event()
    data = bytes(1 << 20)

    def send_tcp() -> None:
        with socket.create_connection((host, port)) as sender:
            while not stopped.is_set():
                sender.send(data)

    def send_udp() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            while not stopped.is_set():
                with suppress(OSError):
                    sender.sendto(data[:1400], (host, port))

    threads = [threading.Thread(target=target, daemon=True) for target in (send_tcp, send_tcp, send_udp)]
    for thread in threads:
        thread.start()
    wait_for_file(stop)
    stopped.set()


def installed_rate(agent: int) -> float:
    """Read the limit, in bits per second, from the agent's BPF map in the kernel."""
    lookup, open_by_id = 1, 14
    fdinfo = ""
    for file in Path(f"/proc/{agent}/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            fdinfo += file.read_text()
    (identifier,) = re.findall(r"map_id:\s+(\d+)", fdinfo)
    key, value = ctypes.create_string_buffer(4), ctypes.create_string_buffer(ebpf_rate_limit.STATE.size)
    descriptor = ebpf_rate_limit._bpf(open_by_id, struct.pack("<I", int(identifier)))
    try:
        ebpf_rate_limit._bpf(
            lookup, struct.pack("<IIQQ", descriptor, 0, ctypes.addressof(key), ctypes.addressof(value))
        )
    finally:
        os.close(descriptor)
    nanoseconds_per_kibibyte = ebpf_rate_limit.STATE.unpack(value.raw)[1]
    return 8 * 1024 * 1e9 / nanoseconds_per_kibibyte


def test_bandwidth_limit(lan: MeshHarness):
    file = lan.directory / "laptop" / "policy.toml"
    file.write_text(file.read_text() + 'network-rate = "20 Mbit/s"\n')
    wait_for(lambda: "Limiting bandwidth to 20 Mbit/s" in lan.log("laptop"), "the limit to be applied")

    def run_task() -> float:
        with socket.create_server(("0.0.0.0", 0)) as sink, lan.dask_client() as client:
            threading.Thread(target=accept_connections, args=(sink,), daemon=True).start()
            before, start_time = lan.hosts["laptop"].bytes_sent(), time.monotonic()
            stop = lan.shared / "stop"
            task = client.submit(flood, lan.hosts["driver"].address, sink.getsockname()[1], str(stop))
            wait_for(lambda: lan.hosts["laptop"].bytes_sent() - before > 10e6, "four seconds' worth of traffic")
            rate = 8 * (lan.hosts["laptop"].bytes_sent() - before) / (time.monotonic() - start_time)
            stop.touch()
            task.result(timeout=DEFAULT_TIMEOUT)
            return rate

    rate = lan.hosts["driver"].call(run_task)
    assert rate < 25e6, f"{rate / 1e6:.1f} Mbit/s"
    # Other load lowers the measured rate, so the lower bound is checked on the installed limit.
    assert installed_rate(lan.processes["laptop"].pid) == pytest.approx(20e6)


def accept_connections(sink: socket.socket) -> None:
    with suppress(OSError):
        while True:
            connection, _ = sink.accept()
            threading.Thread(target=discard_input, args=(connection,), daemon=True).start()


def discard_input(connection: socket.socket) -> None:
    with suppress(OSError), connection:
        while connection.recv(1 << 20):
            pass


def test_wake_on_lan(lan: MeshHarness):
    laptop = lan.hosts["laptop"]
    assert lan.stop("laptop") == 0

    def receive_packet() -> bytes:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
            listener.bind(("", 9))
            listener.settimeout(DEFAULT_TIMEOUT)
            response = lan.api.post("/v1/nodes/laptop/wake")
            assert response["by"] == "the driver"
            return listener.recv(200)

    ((_, _, mac),) = [
        (name, entry.family, entry.address)
        for name, addresses in laptop.call(psutil.net_if_addrs).items()
        for entry in addresses
        if entry.family == psutil.AF_LINK and name == "e0"
    ]
    assert laptop.call(receive_packet) == b"\xff" * 6 + 16 * bytes.fromhex(mac.replace(":", ""))
