"""The drivers of a mesh.

One driver is the *leader*. It serves the API and is the only one that writes to the state store. The others are
*followers*. All drivers run users' schedulers.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

DRIVERS_HEADER = "Mesh-Drivers"
"""A header of API responses: the comma-separated ``host:port`` of all drivers, if the mesh has a shared state store."""
LEADER_HEADER = "Mesh-Leader"
"""A header of the 503 response of a driver that is not the leader and has not processed the request.

The value is the leader's ``host:port``, or `NO_LEADER`.
"""
NO_LEADER = "none"


class DriverRole(StrEnum):
    """The role of a driver, as the leader sees it."""

    LEADER = "leader"
    FOLLOWER = "follower"
    OFFLINE = "offline"


@dataclass(frozen=True, slots=True)
class DriverInfo:
    """One entry of ``GET /v1/drivers`` and ``mesh drivers list --json``."""

    address: str
    """The ``host:port`` of the driver's API. It also identifies the driver."""
    role: DriverRole
    version: str = ""
    schedulers: int = 0
    """Number of clusters whose scheduler is assigned to this driver."""
    term: int = 0
    """The leader's term, which increases with each election. 0 for other drivers."""
