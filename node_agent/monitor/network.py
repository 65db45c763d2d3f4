"""Which networks the machine is on, and whether they are metered, as far as the platform tells."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from computemesh.models.node import enclosing_sites
from computemesh.policy.values import is_subnet

NM = "org.freedesktop.NetworkManager"
METERED = {1: True, 3: True, 2: False, 4: False}
"""NMMetered: 1 and 3 are yes and a guess of yes, 2 and 4 no and a guess of no; 0 is unknown."""


@dataclass(frozen=True, slots=True)
class NetworkState:
    """The networks of this machine at one moment."""

    addresses: frozenset[str] = frozenset()
    names: frozenset[str] = frozenset()
    """Of connections, such as Wi-Fis; empty where nobody tells."""
    metered: bool | None = None


def is_network_allowed(
    networks: NetworkState, allowlist: frozenset[str] | None, sites: Mapping[str, Sequence[str]] = MappingProxyType({})
) -> bool:
    """Return whether the machine is on a network that `wanted` names: by subnet, by name or by site; None allows all.

    `sites` has the subnets of the mesh's sites; a site such as london has all of london/floor2.
    """
    if allowlist is None or allowlist & networks.names:
        return True
    subnets = [entry for entry in allowlist if is_subnet(entry)]
    subnets += [subnet for site, site_subnets in sites.items() if allowlist.intersection(enclosing_sites(site)) for subnet in site_subnets]
    ranges = [ipaddress.ip_network(entry, strict=False) for entry in subnets]
    return any(ipaddress.ip_address(address) in subnet for address in networks.addresses for subnet in ranges)


def read_network_state(bus: str = "SYSTEM") -> NetworkState:
    """Look at this machine; on Linux NetworkManager is asked too, where there is one."""
    addresses = frozenset(_list_addresses())
    if sys.platform == "linux":
        with contextlib.suppress(OSError, ImportError, KeyError, ValueError):
            metered, names = _query_network_manager(bus)
            return NetworkState(addresses, frozenset(names), metered)
    if sys.platform == "win32":
        with contextlib.suppress(OSError, AttributeError):
            return NetworkState(addresses, frozenset(), _is_metered_on_windows())
    return NetworkState(addresses)


def _list_addresses() -> Iterable[str]:
    import psutil

    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                address = entry.address.partition("%")[0]
                if not ipaddress.ip_address(address).is_loopback:
                    yield address


def _query_network_manager(bus: str) -> tuple[bool | None, list[str]]:
    """Return its property ``Metered`` and the names of its active connections (NetworkManager's D-Bus API)."""
    from jeepney import DBusAddress, new_method_call
    from jeepney.io.blocking import open_dbus_connection
    from jeepney.low_level import MessageType

    connection = open_dbus_connection(bus)

    def ask(path: str, interface: str, name: str) -> Any:
        address = DBusAddress(path, bus_name=NM, interface="org.freedesktop.DBus.Properties")
        reply = connection.send_and_get_reply(new_method_call(address, "Get", "ss", (interface, name)), timeout=1)
        if reply.header.message_type is not MessageType.method_return:
            raise OSError(f"NetworkManager: {reply.body[0] if reply.body else 'error'}")
        return reply.body[0][1]

    try:
        metered = METERED.get(ask("/org/freedesktop/NetworkManager", NM, "Metered"))
        active = ask("/org/freedesktop/NetworkManager", NM, "ActiveConnections")
        return metered, [str(ask(path, f"{NM}.Connection.Active", "Id")) for path in active]
    finally:
        connection.close()


def _is_metered_on_windows() -> bool | None:
    """Return what INetworkCostManager says (netlistmgr.h): bits 2 and 4 are fixed and variable cost, 0x40000 roaming.

    Through PowerShell's WinRT projection, since COM from ctypes would be a page of its own.
    """
    import subprocess

    script = (
        "[Windows.Networking.Connectivity.NetworkInformation,Windows,ContentType=WindowsRuntime] > $null;"
        "$p=[Windows.Networking.Connectivity.NetworkInformation]::GetInternetConnectionProfile();"
        'if($p){$c=$p.GetConnectionCost(); "$($c.NetworkCostType) $($c.Roaming)"}'
    )
    command = ["powershell", "-NoProfile", "-NonInteractive", "-Command", script]
    try:
        fields = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout.split()
    except (OSError, subprocess.SubprocessError):
        return None
    return cost_is_metered(fields)


def cost_is_metered(fields: list[str]) -> bool | None:
    """Return whether a connection's cost type and roaming, as PowerShell prints them, mean that it is metered."""
    if len(fields) != 2:
        return None
    return fields[0] in ("Fixed", "Variable") or fields[1] == "True"
