"""Which versions work together: a mesh is upgraded machine by machine, so neighbours must."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from computemesh.net.api_client import Versions


@dataclass(frozen=True, slots=True)
class Difference:
    """What keeps two partners apart, in words for whoever mends it; nothing does when `text` is empty."""

    text: str = ""
    mendable: bool = False
    """They can speak all the same, so the driver may have the agent upgraded; until then it gets no tasks."""


def difference(theirs: Versions, ours: Versions) -> Difference:
    """Return what keeps a partner of versions `theirs` from working with a driver of versions `ours`.

    To speak, both need the same protocol and Python (major and minor), and a ComputeMesh of the same major version with
    a minor version that is equal or one apart. To exchange tasks they need the same distributed too.
    """
    if theirs.python != ours.python:
        return Difference(
            f"Python {theirs.python} there and {ours.python} at the driver do not exchange pickles: "
            f"use Python {ours.python} there"
        )
    if not are_neighbours(theirs.computemesh, ours.computemesh):
        return Difference(
            f"computemesh is {theirs.computemesh} there and {ours.computemesh} at the driver, too far apart to work "
            f"together: install {ours.computemesh} there, by the command that `mesh token create` prints"
        )
    if theirs.protocol != ours.protocol:
        return Difference(
            f"The protocol is version {theirs.protocol} there and {ours.protocol} at the driver: "
            "reinstall with the command that `mesh token create` prints"
        )
    if theirs.distributed != ours.distributed:
        return Difference(
            f"distributed is {theirs.distributed} there and {ours.distributed} at the driver: "
            f"install distributed=={ours.distributed} there",
            mendable=True,
        )
    return Difference()


def are_neighbours(one: str, other: str) -> bool:
    """Return whether two versions have the same major number, and minor numbers that are at most one apart."""
    from packaging.version import InvalidVersion, Version

    try:
        first, second = Version(one), Version(other)
    except InvalidVersion:
        return one == other
    return first.major == second.major and abs(first.minor - second.minor) <= 1
