"""Detects which networks this machine is connected to and whether they are metered."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from computemesh.models.node import enclosing_sites
from computemesh.node_agent.platforms.linux.dbus import DBusClient
from computemesh.policy.values import is_subnet
from computemesh.utils.errors import log_and_suppress

NM = "org.freedesktop.NetworkManager"
METERED = {1: True, 3: True, 2: False, 4: False}
"""Values of NetworkManager's NMMetered enum. 3 and 4 are guesses, and 0 is unknown."""


@dataclass(frozen=True, slots=True)
class NetworkState:
    """This machine's current network connections."""

    addresses: frozenset[str] = frozenset()
    names: frozenset[str] = frozenset()
    """Connection names, such as Wi-Fi SSIDs. Empty without NetworkManager."""
    metered: bool | None = None


def is_network_allowed(
    networks: NetworkState, allowlist: frozenset[str] | None, sites: Mapping[str, Sequence[str]] = MappingProxyType({})
) -> bool:
    """Return whether the machine is on an allowed network.

    `allowlist` holds subnets, connection names and site names. None allows any network. `sites` maps site names to
    subnets. A site includes its nested sites: ``london`` covers ``london/floor2``.
    """
    if allowlist is None or allowlist & networks.names:
        return True
    subnets = [entry for entry in allowlist if is_subnet(entry)]
    subnets += [
        subnet
        for site, site_subnets in sites.items()
        if allowlist.intersection(enclosing_sites(site))
        for subnet in site_subnets
    ]
    ranges = [ipaddress.ip_network(entry, strict=False) for entry in subnets]
    return any(ipaddress.ip_address(address) in subnet for address in networks.addresses for subnet in ranges)


def read_network_state(bus: str = "SYSTEM") -> NetworkState:
    """Read the IP addresses and, where available, the connection names and the metered flag."""
    addresses = frozenset(_list_addresses())
    if sys.platform == "linux":
        with log_and_suppress(OSError, ImportError, KeyError, ValueError):
            metered, names = _query_network_manager(bus)
            return NetworkState(addresses, frozenset(names), metered)
    if sys.platform == "win32":
        with log_and_suppress(OSError, AttributeError, subprocess.SubprocessError):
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
    """Return the metered flag and the names of the active connections."""
    with contextlib.closing(DBusClient(bus, NM)) as client:
        metered = METERED.get(client.get_property("/org/freedesktop/NetworkManager", NM, "Metered"))
        active = client.get_property("/org/freedesktop/NetworkManager", NM, "ActiveConnections")
        return metered, [str(client.get_property(path, f"{NM}.Connection.Active", "Id")) for path in active]


def _is_metered_on_windows() -> bool | None:
    # PowerShell can call WinRT directly, whereas ctypes would need COM bindings.
    script = (
        "[Windows.Networking.Connectivity.NetworkInformation,Windows,ContentType=WindowsRuntime] > $null;"
        "$p=[Windows.Networking.Connectivity.NetworkInformation]::GetInternetConnectionProfile();"
        'if($p){$c=$p.GetConnectionCost(); "$($c.NetworkCostType) $($c.Roaming)"}'
    )
    command = ["powershell", "-NoProfile", "-NonInteractive", "-Command", script]
    fields = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout.split()
    if len(fields) != 2:
        return None
    return fields[0] in ("Fixed", "Variable") or fields[1] == "True"
