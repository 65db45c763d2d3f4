"""Parse and format driver addresses."""

from __future__ import annotations

import ipaddress

from computemesh.exceptions import DriverError

DEFAULT_PORT = 8790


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
