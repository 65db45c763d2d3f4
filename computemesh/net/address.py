"""Parse and format driver addresses, and match IP addresses against networks."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence

from computemesh.exceptions import DriverError

DEFAULT_PORT = 8790

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def parse_address(address: str) -> tuple[str, int]:
    """Parse ``host``, ``host:port`` or ``[IPv6]:port``. Raises `DriverError` if the address is invalid."""
    text = address.removeprefix("https://").rstrip("/")
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    else:
        host, port = text, ""
    if not host or (port and not (port.isdigit() and 0 < int(port) < 65536)):
        raise DriverError(f"Invalid driver address {address!r}. Use HOST or HOST:PORT, such as 10.0.0.5:8790.")
    return host, int(port or DEFAULT_PORT)


def driver_url(driver: str) -> str:
    """Return the base URL for a driver address."""
    return f"https://{format_address(*parse_address(driver))}"


def format_address(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(address: str) -> bool:
    """Return whether a driver address is ``localhost`` or a loopback IP address."""
    host, _ = parse_address(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def parse_networks(networks: Iterable[str]) -> tuple[Network, ...]:
    """Parse networks in CIDR notation, or single addresses. Raises `ValueError` if one is invalid."""
    parsed = []
    for network in networks:
        try:
            parsed.append(ipaddress.ip_network(network, strict=False))
        except ValueError:
            raise ValueError(f"Invalid network {network!r:.100}. Use CIDR notation such as 10.0.0.0/8.") from None
    return tuple(parsed)


def is_in_networks(address: str, networks: Iterable[Network]) -> bool:
    """Return whether an IP address is in one of `networks`."""
    ip = _parse_ip(address)
    return any(ip in network for network in networks)


def is_peer_allowed(connection: socket.socket, networks: Sequence[Network]) -> bool:
    """Return whether an accepted connection comes from this machine or from `networks`. No networks allow all."""
    if not networks:
        return True
    try:
        peer, local = connection.getpeername()[0], connection.getsockname()[0]
    except OSError:  # The peer has already closed the connection.
        return False
    return peer == local or _parse_ip(peer).is_loopback or is_in_networks(peer, networks)


def get_address_group(address: str) -> str:
    """Return one name for all source addresses that a single machine can choose from."""
    ip = _parse_ip(address)
    if ip.is_loopback:
        return "localhost"
    return str(ipaddress.ip_network((ip.packed, 64), strict=False) if ip.version == 6 else ip)


def _parse_ip(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    ip = ipaddress.ip_address(address.partition("%")[0])  # without the IPv6 zone, as in fe80::1%eth0
    return (ip.ipv4_mapped or ip) if isinstance(ip, ipaddress.IPv6Address) else ip
