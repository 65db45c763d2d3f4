"""Version compatibility. Nodes are upgraded one at a time, so adjacent minor versions must work together."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from computemesh.net.api_client import Versions


@dataclass(frozen=True, slots=True)
class VersionMismatch:
    """Result of a version check. `text` describes the problem and its fix, and is empty if there is none."""

    text: str = ""
    upgradable: bool = False
    """Whether the agent may still connect so that the driver can upgrade it. It gets no tasks until then."""


def check_versions(peer: Versions, driver: Versions) -> VersionMismatch:
    """Check whether a node or client can work with the driver.

    Connecting requires the same protocol, the same Python minor version and a ComputeMesh version within the allowed
    skew (see `within_version_skew`). Running tasks also requires the same version of distributed.
    """
    if peer.python != driver.python:
        return VersionMismatch(
            f"Python {peer.python} does not match the driver's {driver.python}, so tasks cannot be deserialized. "
            f"Use Python {driver.python}."
        )
    if not within_version_skew(peer.computemesh, driver.computemesh):
        return VersionMismatch(
            f"computemesh {peer.computemesh} is incompatible with the driver's {driver.computemesh}. "
            "Reinstall with the command that `mesh token create` prints."
        )
    if peer.protocol != driver.protocol:
        return VersionMismatch(format_protocol_mismatch(peer.protocol, driver.protocol))
    if peer.distributed != driver.distributed:
        return VersionMismatch(
            f"distributed {peer.distributed} does not match the driver's {driver.distributed}. "
            f"Install distributed=={driver.distributed}.",
            upgradable=True,
        )
    return VersionMismatch()


def format_protocol_mismatch(peer: int, driver: int) -> str:
    """Return the error for a peer with another protocol version. It must fit in a WebSocket close reason."""
    return (
        f"Protocol version {peer} does not match the driver's {driver}. "
        "Reinstall with the command that `mesh token create` prints."
    )


def within_version_skew(left: str, right: str) -> bool:
    """Return whether the major versions are equal and the minor versions differ by at most one."""
    from packaging.version import InvalidVersion, Version

    try:
        first, second = Version(left), Version(right)
    except InvalidVersion:
        return left == right
    return first.major == second.major and abs(first.minor - second.minor) <= 1
