"""Network namespaces as hosts on one or several local networks: real interfaces, addresses, cables and multicast."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_interface
from pathlib import Path
from typing import TypeVar

from computemesh.testing.relay import FrameRelay, LinkConditions, create_tap

T = TypeVar("T")
CLONE_NEWNET, CLONE_NEWNS = 0x40000000, 0x00020000
MS_REC, MS_PRIVATE = 0x4000, 0x40000
PROGRAMS = ("ip", "nsenter")
"""What hosts are made with: iproute2 and util-linux."""


def ip(*arguments: str, check: bool = True) -> None:
    """Run one command of iproute2's."""
    subprocess.run(["ip", *arguments], check=check, capture_output=True, text=True, timeout=20)  # noqa: S607


def unavailable_reason() -> str:
    """Return what this machine lacks to make hosts; empty where it can."""
    if sys.platform != "linux":
        return f"network namespaces are Linux's, and this is {sys.platform}"
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        return f"{' and '.join(missing)} must be installed (iproute2, util-linux)"
    return "" if os.geteuid() == 0 else "only root can make network namespaces"


def unshare_mounts() -> None:
    """Give this process mounts of its own: what it mounts from now on is seen below it only, and gone with it.

    Call it before there are threads, which would keep the machine's.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNS) or libc.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None):
        raise OSError(ctypes.get_errno(), "this process cannot have mounts of its own")


def call_in_namespace(name: str, function: Callable[[], T]) -> T:
    """Call `act` in this process with the network of the namespace `name`; threads that it starts have it too."""

    def enter_and_call() -> T:
        with Path("/run/netns", name).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"setns to {name}")
        return function()

    # The kernel keeps a network for each thread, so this one's ends with it.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(enter_and_call).result()


@dataclass
class Host:
    """A machine: a namespace with one interface, ``e0``, whose cable ends at a switch."""

    name: str
    switch: str
    port: str
    address: str

    @property
    def command(self) -> list[str]:
        """What runs a program on this host; the process that it starts is the program itself."""
        # Not `ip netns exec`, which hides the control groups.
        return ["nsenter", f"--net=/run/netns/{self.name}", "--"]

    @property
    def namespace_inode(self) -> int:
        """The kernel's number of its namespace, which ``/proc/PID/ns/net`` of all its processes shows."""
        return Path("/run/netns", self.name).stat().st_ino

    def call(self, function: Callable[[], T]) -> T:
        """Call `act` in this process, with this host's network; threads that it starts have it too."""
        return call_in_namespace(self.name, function)

    def bytes_sent(self) -> int:
        """Return how many bytes have left it."""
        # The ninth figure of the kernel's table; psutil reads the process's, and a network is the thread's.
        table = self.call(lambda: Path("/proc/thread-self/net/dev").read_text())
        return int(table.partition("e0:")[2].split()[8])

    def set_address(self, address: str) -> None:
        """Give it another address, such as 10.55.0.9/24, as another Wi-Fi or an expired lease does."""
        ip("-n", self.name, "addr", "flush", "dev", "e0", "scope", "global")
        ip("-n", self.name, "addr", "add", address, "brd", "+", "dev", "e0")
        # The kernel takes the routes of an address away with it.
        ip("-n", self.name, "route", "replace", "default", "dev", "e0")
        self.address = address.partition("/")[0]

    def add_address(self, address: str) -> None:
        """Give it a second address, and let it speak from that one, as docking a laptop does."""
        ip("-n", self.name, "addr", "add", address, "dev", "e0")
        host, _, _ = address.partition("/")
        ip("-n", self.name, "route", "replace", str(ip_interface(address).network), "dev", "e0", "src", host)

    def unplug(self) -> None:
        """Pull its cable at the switch: it keeps its address and loses its carrier."""
        ip("-n", self.switch, "link", "set", self.port, "down")

    def plug_in(self) -> None:
        """Put the cable back."""
        ip("-n", self.switch, "link", "set", self.port, "up")

    @contextmanager
    def degraded_link(self, conditions: LinkConditions, seed: int = 0) -> Iterator[None]:
        """Lead its cable through a relay with this weather for as long as the context is open."""
        # The port leaves the switch for a bridge of its own, and the relay carries frames between the two.
        host_bridge, near, far = f"{self.port}b", f"{self.port}n", f"{self.port}f"
        taps = call_in_namespace(self.switch, lambda: (create_tap(near), create_tap(far)))
        relay = FrameRelay(*taps, conditions, seed)
        try:
            ip("-n", self.switch, "link", "add", host_bridge, "type", "bridge", "mcast_snooping", "0")
            for link, bridge in ((host_bridge, ""), (near, host_bridge), (far, "br0"), (self.port, host_bridge)):
                ip("-n", self.switch, "link", "set", link, *(("master", bridge) if bridge else ()), "up")
            relay.start()
            yield
        finally:
            ip("-n", self.switch, "link", "set", self.port, "master", "br0")
            # With its devices the switch forgets that this host was behind them.
            relay.close()
            ip("-n", self.switch, "link", "del", host_bridge, check=False)


@dataclass
class VirtualNetwork:
    """All switches and hosts of one house."""

    hosts: list[Host] = field(default_factory=list)
    switches: list[str] = field(default_factory=list)

    def add_switch(self) -> str:
        """Return a new network that ends at its own switch."""
        name = f"mesh{os.getpid()}s{len(self.switches)}"
        ip("netns", "add", name)
        self.switches.append(name)
        ip("-n", name, "link", "add", "br0", "type", "bridge", "mcast_snooping", "0")
        ip("-n", name, "link", "set", "br0", "up")
        return name

    def add_host(self, switch: str, address: str) -> Host:
        """Return a new host at `switch` with an address such as 10.55.0.1/24."""
        number = len(self.hosts)
        host = Host(f"mesh{os.getpid()}h{number}", switch, f"p{number}", "")
        ip("netns", "add", host.name)
        self.hosts.append(host)
        ip("link", "add", "e0", "netns", host.name, "type", "veth", "peer", "name", host.port, "netns", switch)
        ip("-n", switch, "link", "set", host.port, "master", "br0", "up")
        ip("-n", host.name, "link", "set", "lo", "up")
        ip("-n", host.name, "link", "set", "e0", "up")
        host.set_address(address)
        return host

    def add_lan(self, *names: str) -> dict[str, Host]:
        """Return one new host per name, on a new switch, with addresses from 10.55.0.1 upwards."""
        switch = self.add_switch()
        return {name: self.add_host(switch, f"10.55.0.{number}/24") for number, name in enumerate(names, 1)}

    def remove(self) -> None:
        """Take all of it away."""
        for name in [*(host.name for host in self.hosts), *self.switches]:
            ip("netns", "del", name, check=False)


@contextmanager
def virtual_network() -> Iterator[VirtualNetwork]:
    """Lay cables, and take them away at the end; `lacking` says whether that is possible here."""
    network = VirtualNetwork()
    try:
        yield network
    finally:
        network.remove()
