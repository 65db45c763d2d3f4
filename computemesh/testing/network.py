"""Virtual LANs built from network namespaces, veth pairs and bridges. Requires Linux and root."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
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
UNUSED_MAC_ADDRESS = "02:00:00:00:00:00"


def ip(*arguments: str, check: bool = True) -> None:
    """Run the ``ip`` command of iproute2."""
    subprocess.run(["ip", *arguments], check=check, capture_output=True, text=True, timeout=20)  # noqa: S607


def unavailable_reason() -> str:
    """Return why this process cannot create virtual networks, or an empty string if it can."""
    if sys.platform != "linux":
        return f"network namespaces are not available on {sys.platform}"
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        return f"{' and '.join(missing)} must be installed (iproute2, util-linux)"
    return "" if os.geteuid() == 0 else "creating network namespaces requires root"


def unshare_mounts() -> None:
    """Enter a private mount namespace, so that later mounts disappear with this process and its children.

    Call this before starting threads. Existing threads stay in the original namespace.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNS) or libc.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None):
        raise OSError(ctypes.get_errno(), "Cannot create a private mount namespace")


def call_in_namespace(name: str, function: Callable[[], T]) -> T:
    """Call `function` in the network namespace `name`. Threads that it starts inherit the namespace."""

    def enter_and_call() -> T:
        with Path("/run/netns", name).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"Cannot enter the network namespace {name}")
        return function()

    # setns affects only the calling thread, so use a temporary one.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(enter_and_call).result()


@dataclass
class Host:
    """A virtual host: a network namespace whose interface ``e0`` is connected to a port of a switch."""

    name: str
    switch: str  # Name of the switch's network namespace.
    port: str  # Name of the interface on the switch's side.
    address: str

    @property
    def command(self) -> list[str]:
        """The command prefix that runs a program on this host, without an intermediate process."""
        # `ip netns exec` would hide the cgroup file system.
        return ["nsenter", f"--net=/run/netns/{self.name}", "--"]

    @property
    def namespace_inode(self) -> int:
        """The inode of the namespace, as shown by ``/proc/PID/ns/net``."""
        return Path("/run/netns", self.name).stat().st_ino

    def call(self, function: Callable[[], T]) -> T:
        """Call `function` in this host's network namespace."""
        return call_in_namespace(self.name, function)

    def bytes_sent(self) -> int:
        """Return the number of bytes that the host has transmitted."""
        # psutil would read the namespace of the main thread. The ninth column is the transmitted bytes.
        table = self.call(lambda: Path("/proc/thread-self/net/dev").read_text())
        return int(table.partition("e0:")[2].split()[8])

    def set_address(self, address: str) -> None:
        """Replace the host's address, as a new DHCP lease would. `address` has the form 10.55.0.9/24."""
        ip("-n", self.name, "addr", "flush", "dev", "e0", "scope", "global")
        ip("-n", self.name, "addr", "add", address, "brd", "+", "dev", "e0")
        # Removing the old address also removed its routes.
        ip("-n", self.name, "route", "replace", "default", "dev", "e0")
        self.address = address.partition("/")[0]

    def add_address(self, address: str) -> None:
        """Add an address and make it the preferred source address, as docking a laptop would."""
        ip("-n", self.name, "addr", "add", address, "dev", "e0")
        host, _, _ = address.partition("/")
        ip("-n", self.name, "route", "replace", str(ip_interface(address).network), "dev", "e0", "src", host)

    def unplug(self) -> None:
        """Take the switch port down. The host loses its carrier but keeps its address."""
        ip("-n", self.switch, "link", "set", self.port, "down")

    def plug_in(self) -> None:
        """Bring the switch port up."""
        ip("-n", self.switch, "link", "set", self.port, "up")

    @contextmanager
    def partitioned(self, others: Iterable[Host]) -> Iterator[None]:
        """Silently drop all packets between this host and `others` until the context exits."""
        directions = [pair for other in others for pair in ((self, other), (other, self))]
        try:
            # Unlike a blackhole route, a wrong ARP entry gives the sender no error.
            for source, target in directions:
                ip("-n", source.name, "neigh", "replace", target.address, "lladdr", UNUSED_MAC_ADDRESS, "dev", "e0")
            yield
        finally:
            for source, target in directions:
                ip("-n", source.name, "neigh", "del", target.address, "dev", "e0", check=False)

    @contextmanager
    def degraded_link(self, conditions: LinkConditions, seed: int = 0) -> Iterator[None]:
        """Apply `conditions` to the host's link until the context exits."""
        # Move the port to a separate bridge, and relay frames between that bridge and the switch.
        host_bridge, host_tap, switch_tap = f"{self.port}b", f"{self.port}n", f"{self.port}f"
        taps = call_in_namespace(self.switch, lambda: (create_tap(host_tap), create_tap(switch_tap)))
        relay = FrameRelay(*taps, conditions, seed)
        try:
            ip("-n", self.switch, "link", "add", host_bridge, "type", "bridge", "mcast_snooping", "0")
            ip("-n", self.switch, "link", "set", host_bridge, "up")
            for link, bridge in ((host_tap, host_bridge), (switch_tap, "br0"), (self.port, host_bridge)):
                ip("-n", self.switch, "link", "set", link, "master", bridge, "up")
            relay.start()
            yield
        finally:
            ip("-n", self.switch, "link", "set", self.port, "master", "br0")
            # Removing the TAP devices also clears their entries in the switch's forwarding table.
            relay.close()
            ip("-n", self.switch, "link", "del", host_bridge, check=False)


@dataclass
class VirtualNetwork:
    """A set of virtual switches and hosts."""

    hosts: list[Host] = field(default_factory=list)
    switches: list[str] = field(default_factory=list)

    def add_switch(self) -> str:
        """Create an isolated switch and return its name. It floods multicast to all ports, so that mDNS works."""
        name = f"mesh{os.getpid()}s{len(self.switches)}"
        ip("netns", "add", name)
        self.switches.append(name)
        ip("-n", name, "link", "add", "br0", "type", "bridge", "mcast_snooping", "0")
        ip("-n", name, "link", "set", "br0", "up")
        return name

    def add_host(self, switch: str, address: str) -> Host:
        """Create a host on `switch` with an address such as 10.55.0.1/24."""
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
        """Delete all hosts and switches."""
        for name in [*(host.name for host in self.hosts), *self.switches]:
            ip("netns", "del", name, check=False)


@contextmanager
def virtual_network() -> Iterator[VirtualNetwork]:
    """Yield an empty network and delete it on exit. Check `unavailable_reason` first."""
    network = VirtualNetwork()
    try:
        yield network
    finally:
        network.remove()
