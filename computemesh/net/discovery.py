"""Find candidate driver addresses through multicast DNS (RFC 6762 and 6763) or Tailscale.

Candidates are untrusted, because any host can announce itself. Callers must verify the driver against the mesh's CA
before they send a token.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import compress
from typing import Any, TypeVar

from computemesh.exceptions import AuthenticationError, ConfigurationError, DriverUnreachableError
from computemesh.net.address import DEFAULT_PORT, format_address, parse_address
from computemesh.security.certificates import fingerprint
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

T = TypeVar("T")

SERVICE_TYPE = "_computemesh._tcp.local."
MDNS_TIMEOUT, MDNS_REDISCOVERY_TIMEOUT = 5.0, 1.5
"""Seconds to wait for an announcement. A running driver usually responds within 0.1 s."""
MDNS_GRACE_PERIOD = 0.3
"""Seconds to wait for more announcements after the first match."""
DRIVER_TAG, DRIVER_HOSTNAMES = "tag:mesh-driver", ("mesh-driver", "computemesh-driver")
"""The Tailscale tag and the host name prefixes that mark a peer as the driver."""
PROBE_TIMEOUT, MAX_CONCURRENT_PROBES = 2.0, 64
"""Connect timeout in seconds, and concurrency, for probing candidates."""


@dataclass(frozen=True, slots=True)
class Announcement:
    """The mDNS service record of one driver."""

    addresses: tuple[str, ...]
    port: int
    properties: Mapping[str, str]


def announcement_properties(pin: str) -> dict[str, str]:
    """Return the TXT properties of a driver. A prefix of the CA fingerprint `pin` distinguishes meshes."""
    return {"v": "1", "mesh": pin.removeprefix("sha256:")[:8], "role": "driver"}


def matching_addresses(announcements: Iterable[Announcement], pin: str) -> list[str]:
    """Return the distinct ``host:port`` addresses that are announced for the CA fingerprint `pin`, in order."""
    expected = announcement_properties(pin).items()
    drivers = [driver for driver in announcements if expected <= driver.properties.items()]
    return list(dict.fromkeys(format_address(host, driver.port) for driver in drivers for host in driver.addresses))


def mdns_drivers(pin: str, timeout: float = MDNS_TIMEOUT, interfaces: Sequence[str] | None = None) -> list[str]:
    """Return the addresses announced on the local network for the CA fingerprint `pin`.

    Raises
    ------
    DriverUnreachableError
        If no network interface is usable.
    """
    from zeroconf import InterfaceChoice, ServiceBrowser, ServiceListener, Zeroconf

    announcements: list[Announcement] = []
    matched = threading.Event()

    class Listener(ServiceListener):
        def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
            info = zc.get_service_info(type_, name, timeout=2000)  # milliseconds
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
        raise DriverUnreachableError(
            f"Cannot listen for mDNS announcements: {error}. Pass the driver's address."
        ) from None
    try:
        ServiceBrowser(zeroconf, SERVICE_TYPE, Listener())
        if matched.wait(timeout):
            time.sleep(MDNS_GRACE_PERIOD)
    finally:
        zeroconf.close()
    return matching_addresses(announcements, pin)


def tailscale_status() -> dict[str, Any]:
    """Return the output of ``tailscale status --json``, or raise `ConfigurationError` if Tailscale is not running."""
    try:
        command = [shutil.which("tailscale") or "tailscale", "status", "--json"]
        process = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, timeout=10)
        status: dict[str, Any] = json.loads(process.stdout)
    except FileNotFoundError:
        raise ConfigurationError("Tailscale is not installed. Install it and run `tailscale up`.") from None
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise ConfigurationError(f"Cannot read the output of `tailscale status --json`: {error}") from None
    if status.get("BackendState") != "Running":
        raise ConfigurationError(f"Tailscale is in state {status.get('BackendState', 'unknown')}. Run `tailscale up`.")
    return status


def tailscale_drivers(status: Mapping[str, Any], port: int = DEFAULT_PORT) -> Iterator[str]:
    """Yield the `marked_peers`, then lazily probe the other Tailscale peers for an open `port`."""
    marked = marked_peers(status, port)
    yield from marked
    yield from _filter_listening(
        address for peer in _online_peers(status) for address in _first_address(peer, port) if address not in marked
    )


def marked_peers(status: Mapping[str, Any], port: int = DEFAULT_PORT) -> list[str]:
    """Return the addresses of the peers that have `DRIVER_TAG`, then of those that match `DRIVER_HOSTNAMES`."""
    tagged: list[str] = []
    named: list[str] = []
    for peer in _online_peers(status):
        if DRIVER_TAG in (peer.get("Tags") or ()):
            tagged += _first_address(peer, port)
        elif str(peer.get("HostName", "")).lower().startswith(DRIVER_HOSTNAMES):
            named += _first_address(peer, port)
    return tagged + named


def _online_peers(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the reachable peers. In Tailscale's status, ``Peer``, ``Tags`` and ``TailscaleIPs`` may be null."""
    peers = (status.get("Peer") or {}).values()
    # A sharee node belongs to an outside user with whom this machine was shared.
    return [peer for peer in peers if peer.get("Online") and not peer.get("Expired") and not peer.get("ShareeNode")]


def _first_address(peer: Mapping[str, Any], port: int) -> list[str]:
    return [format_address(address, port) for address in peer.get("TailscaleIPs") or ()][:1]


def _filter_listening(addresses: Iterable[str]) -> list[str]:
    """Return the addresses that accept a TCP connection. No data is sent."""

    def is_listening(address: str) -> bool:
        try:
            with socket.create_connection(parse_address(address), timeout=PROBE_TIMEOUT):
                return True
        except OSError:
            return False

    candidates = list(addresses)
    with ThreadPoolExecutor(MAX_CONCURRENT_PROBES, thread_name_prefix="probe") as pool:
        return list(compress(candidates, pool.map(is_listening, candidates)))


def local_tailscale_address(status: Mapping[str, Any]) -> str:
    """Return this machine's Tailscale IP address, or raise `ConfigurationError` if it has none."""
    addresses = (status.get("Self") or {}).get("TailscaleIPs") or ()
    if not addresses:
        raise ConfigurationError("Tailscale has assigned no address to this machine yet. Check `tailscale status`.")
    return str(addresses[0])


def local_tailscale_name(status: Mapping[str, Any]) -> str:
    """Return this machine's MagicDNS name, or an empty string if MagicDNS is disabled."""
    if not (status.get("CurrentTailnet") or {}).get("MagicDNSEnabled"):
        return ""
    return str((status.get("Self") or {}).get("DNSName") or "").rstrip(".")


def tailscale_tags(status: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the tags of all tagged machines, including this one, by IP address."""
    peers = [status.get("Self") or {}, *(status.get("Peer") or {}).values()]
    return {
        str(address): tuple(peer["Tags"])
        for peer in peers
        if peer.get("Tags")
        for address in peer.get("TailscaleIPs") or ()
    }


def rediscovery_candidates(identity: Identity) -> Iterator[str]:
    """Yield possible new addresses of a known driver: from mDNS, from Tailscale, then its previous addresses."""
    from cryptography import x509

    with log_and_suppress(DriverUnreachableError):
        # During a CA rotation, the driver announces the old CA first and the new one after the retirement.
        for certificate in reversed(x509.load_pem_x509_certificates(identity.authority.read_bytes())):
            yield from mdns_drivers(fingerprint(certificate), MDNS_REDISCOVERY_TIMEOUT)
    if shutil.which("tailscale"):
        with log_and_suppress(ConfigurationError):
            # Unmarked peers are not probed, because all nodes search at the same time when the driver is down.
            yield from marked_peers(tailscale_status(), parse_address(identity.driver)[1])
    yield from identity.previous_addresses


def try_candidates(addresses: Iterable[str], request: Callable[[str], T], source: str) -> T:
    """Return the first successful ``request(address)``, skipping unreachable drivers and those of other meshes.

    If all candidates are skipped, the last error is raised. `source` describes the discovery method for the error that
    is raised if there are no candidates.
    """
    last_error: Exception | None = None
    for address in addresses:
        try:
            return request(address)
        except (DriverUnreachableError, AuthenticationError) as error:
            last_error = error
    if last_error is not None:
        raise last_error
    raise DriverUnreachableError(f"No driver of this mesh {source}. Specify its address: `mesh join HOST[:PORT] …`.")
