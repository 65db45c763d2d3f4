"""Which versions work together: a mesh is upgraded machine by machine, so neighbours must."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from computemesh.net.api_client import Versions


@dataclass(frozen=True, slots=True)
class VersionMismatch:
    """What keeps two partners apart, in words for whoever mends it; nothing does when `text` is empty."""

    text: str = ""
    upgradable: bool = False
    """They can speak all the same, so the driver may have the agent upgraded; until then it gets no tasks."""


def check_versions(peer: Versions, driver: Versions) -> VersionMismatch:
    """Return what keeps a partner of versions `theirs` from working with a driver of versions `ours`.

    To speak, both need the same protocol and Python (major and minor), and a ComputeMesh of the same major version with
    a minor version that is equal or one apart. To exchange tasks they need the same distributed too.
    """
    if peer.python != driver.python:
        return VersionMismatch(
            f"Python {peer.python} there and {driver.python} at the driver do not exchange pickles: "
            f"use Python {driver.python} there"
        )
    if not within_version_skew(peer.computemesh, driver.computemesh):
        return VersionMismatch(
            f"computemesh is {peer.computemesh} there and {driver.computemesh} at the driver, too far apart to work "
            f"together: install {driver.computemesh} there, by the command that `mesh token create` prints"
        )
    if peer.protocol != driver.protocol:
        return VersionMismatch(
            f"The protocol is version {peer.protocol} there and {driver.protocol} at the driver: "
            "reinstall with the command that `mesh token create` prints"
        )
    if peer.distributed != driver.distributed:
        return VersionMismatch(
            f"distributed is {peer.distributed} there and {driver.distributed} at the driver: "
            f"install distributed=={driver.distributed} there",
            upgradable=True,
        )
    return VersionMismatch()


def within_version_skew(left: str, right: str) -> bool:
    """Return whether two versions have the same major number, and minor numbers that are at most one apart."""
    from packaging.version import InvalidVersion, Version

    try:
        first, second = Version(left), Version(right)
    except InvalidVersion:
        return left == right
    return first.major == second.major and abs(first.minor - second.minor) <= 1
