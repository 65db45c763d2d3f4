"""Finds the driver of a mesh without its address: by multicast DNS on the local network, or among Tailscale's peers.

Both give candidates only. The pin of the CA decides who is the driver; `enrol` compares it before it sends the token.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from computemesh.exceptions import AuthenticationError, ConfigurationError, DriverUnreachableError
from computemesh.net.api_client import DEFAULT_PORT, parse_address
from computemesh.net.discovery import SERVICE_TYPE, Announcement, matching_addresses

T = TypeVar("T")
MDNS_TIMEOUT = 5.0
"""How long announcements are listened for; one that is there is heard within a tenth of a second."""
MDNS_GRACE_PERIOD = 0.3
"""How long further ones are waited for after the first that fits."""
DRIVER_TAG, DRIVER_HOSTNAMES = "tag:mesh-driver", ("mesh-driver", "computemesh-driver")
"""How Tailscale's administrator marks the driver: by this tag, else by one of these host names."""
PROBE_TIMEOUT, MAX_CONCURRENT_PROBES = 2.0, 64
"""How long a peer may take to accept a connection, and how many are tried at once."""


def mdns_drivers(pin: str, timeout: float = MDNS_TIMEOUT, interfaces: Sequence[str] | None = None) -> list[str]:
    """Return the addresses of drivers of the mesh of `pin` that announce themselves here.

    Raises:
        DriverUnreachableError: this machine has no network to listen on.
    """
    from zeroconf import InterfaceChoice, ServiceBrowser, ServiceListener, Zeroconf

    announcements: list[Announcement] = []
    matched = threading.Event()

    class Listener(ServiceListener):
        def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
            info = zc.get_service_info(type_, name, 2000)
            if info is None or info.port is None:
                return
            properties = {
                key.decode(): (value or b"").decode(errors="replace") for key, value in info.properties.items()
            }
            announcements.append(Announcement(tuple(info.parsed_addresses()), info.port, properties))
            if matching_addresses(announcements, pin):
                matched.set()

        def update_service(self, zc: Zeroconf, type_: str, name: str) -> None:
            self.add_service(zc, type_, name)

        def remove_service(self, zc: Zeroconf, type_: str, name: str) -> None:
            pass

    try:
        zeroconf = Zeroconf(interfaces=list(interfaces) if interfaces else InterfaceChoice.Default)
    except OSError as error:
        raise DriverUnreachableError(f"This machine cannot listen for announcements: {error}") from None
    try:
        ServiceBrowser(zeroconf, SERVICE_TYPE, Listener())
        if matched.wait(timeout):
            threading.Event().wait(MDNS_GRACE_PERIOD)
    finally:
        zeroconf.close()
    return matching_addresses(announcements, pin)


def tailscale_status() -> dict[str, Any]:
    """Return what ``tailscale status --json`` says.

    Raises:
        ConfigurationError: Tailscale is not here, or not connected.
    """
    try:
        command = [shutil.which("tailscale") or "tailscale", "status", "--json"]
        process = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, timeout=10)
        status: dict[str, Any] = json.loads(process.stdout)
    except FileNotFoundError:
        raise ConfigurationError("Tailscale is not installed here: install it, then `tailscale up`") from None
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise ConfigurationError(f"`tailscale status --json` says nothing usable ({error})") from None
    if status.get("BackendState") != "Running":
        raise ConfigurationError(f"Tailscale is {status.get('BackendState', 'not running')}: `tailscale up`")
    return status


def tailscale_drivers(status: Mapping[str, Any], port: int = DEFAULT_PORT) -> Iterator[str]:
    """Yield where the driver may be among Tailscale's peers: by its tag, by its host name, then by its open port.

    The last are looked for only when the first were of no use.
    """
    marked = marked_peers(status, port)
    yield from marked
    yield from _filter_listening(
        address for peer in _online_peers(status) for address in _first_address(peer, port) if address not in marked
    )


def marked_peers(status: Mapping[str, Any], port: int = DEFAULT_PORT) -> list[str]:
    """Return the addresses of peers that are marked as the driver, those with the tag first."""
    tagged: list[str] = []
    named: list[str] = []
    for peer in _online_peers(status):
        if DRIVER_TAG in (peer.get("Tags") or ()):
            tagged += _first_address(peer, port)
        elif str(peer.get("HostName", "")).lower().startswith(DRIVER_HOSTNAMES):
            named += _first_address(peer, port)
    return tagged + named


def _online_peers(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the peers that can be asked.

    The fields are ipnstate.Status and PeerStatus of Tailscale; ``Peer``, ``Tags`` and ``TailscaleIPs`` may be absent or
    null.
    """
    peers = (status.get("Peer") or {}).values()
    return [peer for peer in peers if peer.get("Online") and not peer.get("Expired") and not peer.get("ShareeNode")]


def _first_address(peer: Mapping[str, Any], port: int) -> list[str]:
    return [format_address(address, port) for address in peer.get("TailscaleIPs") or ()][:1]


def _filter_listening(addresses: Iterable[str], timeout: float = PROBE_TIMEOUT) -> list[str]:
    """Return those addresses at which somebody takes a connection; nothing is sent, and all are tried at once."""

    def is_listening(address: str) -> bool:
        try:
            with socket.create_connection(parse_address(address), timeout=timeout):
                return True
        except OSError:
            return False

    candidates = list(addresses)
    with ThreadPoolExecutor(MAX_CONCURRENT_PROBES, thread_name_prefix="probe") as pool:
        return [
            address
            for address, listening in zip(candidates, pool.map(is_listening, candidates), strict=True)
            if listening
        ]


def local_tailscale_address(status: Mapping[str, Any]) -> str:
    """Return this machine's own address in Tailscale's network.

    Raises:
        ConfigurationError: it has none.
    """
    addresses = (status.get("Self") or {}).get("TailscaleIPs") or ()
    if not addresses:
        raise ConfigurationError("This machine has no address in Tailscale's network yet")
    return str(addresses[0])


def local_tailscale_name(status: Mapping[str, Any]) -> str:
    """Return the name under which Tailscale's peers find this machine (MagicDNS); empty where they use none."""
    if not (status.get("CurrentTailnet") or {}).get("MagicDNSEnabled"):
        return ""
    return str((status.get("Self") or {}).get("DNSName") or "").rstrip(".")


def tailscale_tags(status: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the tags of this machine and its peers by address, of those that have any."""
    peers = [status.get("Self") or {}, *(status.get("Peer") or {}).values()]
    return {
        str(address): tuple(peer["Tags"])
        for peer in peers
        if peer.get("Tags")
        for address in peer.get("TailscaleIPs") or ()
    }


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def try_candidates(addresses: Iterable[str], request: Callable[[str], T], source: str) -> T:
    """Return what the first candidate answers that can be asked and is of this mesh; others are passed over.

    Raises:
        DriverUnreachableError, AuthenticationError: none was; what was wrong with the last.
        Refused: the driver said no.
    """
    last_error: Exception | None = None
    for address in addresses:
        try:
            return request(address)
        except (DriverUnreachableError, AuthenticationError) as error:
            last_error = error
    if last_error is not None:
        raise last_error
    raise DriverUnreachableError(f"No driver of this mesh {source}: give its address, as `mesh join HOST[:PORT] …`")
