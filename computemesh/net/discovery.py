"""Finds this mesh's driver again when it has moved: on the local network, by Tailscale, or where it was before.

Whoever answers counts only with a certificate of role driver that the mesh's own CA has signed: an announcement, an
address and a name prove nothing. Before that is proved, nothing is sent, not even one's own certificate.
"""

from __future__ import annotations

import ipaddress
import logging
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from computemesh.exceptions import ConfigurationError, DriverError, DriverUnreachableError
from computemesh.security.certificates import fingerprint
from computemesh.security.credentials import Identity, save_identity_metadata

logger = logging.getLogger("computemesh")


LISTEN_SECONDS = 1.5
"""For announcements; one that is there is heard within a tenth of a second."""
ANSWER_SECONDS = 2.0
AGAIN_SECONDS = 30.0
"""A driver that was not found is not looked for again within that time by the same process."""
KEPT_ADDRESSES = 2

_moved: dict[tuple[Path, str], str] = {}
_missed: dict[Path, float] = {}


def newest(identity: Identity) -> Identity:
    """Return `identity` pointing at where this process has found its driver since it was read."""
    address = _moved.get((identity.directory, identity.driver))
    return identity if address is None else _pointing(identity, address)


def rediscover_driver(identity: Identity) -> Identity | None:
    """Return `identity`, in memory and on the disk, pointing at where its driver is now; None when it is not found.

    Blocks for up to a few seconds. A driver on this very machine does not move, and a task's borrowed identity is not
    its to change.
    """
    now = time.monotonic()
    if identity.delegated or _is_here(identity.driver) or now < _missed.get(identity.directory, now):
        return None
    found = first_of_this_mesh(identity, nearby(identity), proves_itself)
    if found is None:
        _missed[identity.directory] = time.monotonic() + AGAIN_SECONDS
        return None
    logger.warning("The driver has moved from %s to %s", identity.driver, found)
    _moved[identity.directory, identity.driver] = found
    _moved.pop((identity.directory, found), None)
    pointing = _pointing(identity, found)
    with suppress(OSError):
        save_identity_metadata(pointing)
    return pointing


def first_of_this_mesh(
    identity: Identity, candidates: Iterable[str], proves: Callable[[Identity, str], bool]
) -> str | None:
    """Return the first candidate, other than where the driver was, that proves to be it."""
    tried = {identity.driver}
    for address in candidates:
        if address not in tried and proves(identity, address):
            return address
        tried.add(address)
    return None


def nearby(identity: Identity) -> Iterator[str]:
    """Yield where the driver may be: who says so now, and then where it was."""
    from cryptography import x509

    from computemesh.net.api_client import parse_address
    from computemesh.net.enrollment import marked_peers, mdns_drivers, tailscale_status

    with suppress(DriverUnreachableError):
        pin = fingerprint(x509.load_pem_x509_certificate(identity.authority.read_bytes()))
        yield from mdns_drivers(pin, LISTEN_SECONDS)
    if shutil.which("tailscale"):
        with suppress(ConfigurationError):
            # Not whoever has that port open: when a driver is down, all its nodes look for it at once.
            yield from marked_peers(tailscale_status(), parse_address(identity.driver)[1])
    yield from identity.previous_addresses


def proves_itself(identity: Identity, address: str) -> bool:
    """Return whether a driver of this mesh answers at `address`."""
    from computemesh.net.api_client import DriverClient, with_driver_address

    try:
        DriverClient(with_driver_address(identity, address), ANSWER_SECONDS, rediscover=False).status()
    except DriverError as error:
        logger.info("what answers at %s is not this mesh's driver: %s", address, error)
        return False
    return True


def _pointing(identity: Identity, address: str) -> Identity:
    earlier = [known for known in (identity.driver, *identity.previous_addresses) if known != address]
    return replace(identity, driver=address, previous_addresses=tuple(earlier[:KEPT_ADDRESSES]))


def _is_here(address: str) -> bool:
    from computemesh.net.api_client import parse_address

    host, _ = parse_address(address)
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


# What a driver says of itself on the local network by multicast DNS (RFC 6762, 6763), and how it is recognised.  An
# announcement is a hint and nothing more: anybody can announce anything. Trust comes from the pin of the mesh's CA
# alone, which the joining machine compares before it sends its token; and what is alive is learned from beats.


SERVICE_TYPE = "_computemesh._tcp.local."
FORMAT = "1"
PREFIX = 8
"""Digits of the pin that are announced: enough to tell meshes apart."""


@dataclass(frozen=True, slots=True)
class Announcement:
    """One driver, as it announces itself."""

    addresses: tuple[str, ...]
    port: int
    properties: Mapping[str, str]


def announcement_properties(pin: str) -> dict[str, str]:
    """Return what is announced of a driver whose CA has this pin, ``sha256:…``."""
    return {"v": FORMAT, "mesh": short(pin), "role": "driver"}


def short(pin: str) -> str:
    """Return the part of a pin that is announced."""
    return pin.removeprefix("sha256:")[:PREFIX]


def matching_addresses(found: Iterable[Announcement], pin: str) -> list[str]:
    """Return the addresses ``host:port`` of the drivers that say that they are of the mesh of `pin`, in order."""
    addresses: list[str] = []
    for driver in found:
        said = driver.properties
        if said.get("v") != FORMAT or said.get("role") != "driver" or said.get("mesh") != short(pin):
            continue
        for host in driver.addresses:
            address = f"[{host}]:{driver.port}" if ":" in host else f"{host}:{driver.port}"
            if address not in addresses:
                addresses.append(address)
    return addresses
