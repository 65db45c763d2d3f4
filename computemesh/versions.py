"""Version compatibility. Nodes are upgraded one at a time, so adjacent minor versions must work together."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from computemesh.net.api_client import Versions


def check_versions(peer: Versions, driver: Versions) -> str:
    """Return why a node or client cannot work with the driver and how to fix that, or an empty string.

    The protocol must be the same, and the ComputeMesh version within the allowed skew (see `within_version_skew`).
    Python and Dask may differ, because schedulers and workers run in their user's environment.
    """
    if not within_version_skew(peer.computemesh, driver.computemesh):
        return (
            f"computemesh {peer.computemesh} is incompatible with the driver's {driver.computemesh}. "
            "Reinstall with the command that `mesh token create` prints."
        )
    if peer.protocol != driver.protocol:
        return format_protocol_mismatch(peer.protocol, driver.protocol)
    return ""


def format_protocol_mismatch(peer: int, driver: int) -> str:
    """Return the error for a peer with another protocol version. It must fit in a WebSocket close reason."""
    return (
        f"Protocol version {peer} does not match the driver's {driver}. "
        "Reinstall with the command that `mesh token create` prints."
    )


def within_version_skew(left: str, right: str) -> bool:
    """Return whether the major versions are equal and the minor versions differ by at most one."""
    from packaging.version import Version

    try:
        first, second = Version(left), Version(right)
    except ValueError:  # This includes a number with thousands of digits, which is not an `InvalidVersion`.
        return left == right
    return first.major == second.major and abs(first.minor - second.minor) <= 1
