"""Decides when slots pass from one allocation to another."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Protocol

MAX_DOUBLINGS = 16


class SlotHolder(Protocol):
    """A cluster's allocation, or a user's allocation for batch tasks."""

    user: str
    cluster: str
    granted: int
    preempting: bool

    @property
    def workload(self) -> str:
        """The ID of the cluster or the job that a preemption would interrupt."""

    @property
    def occupied_slots(self) -> int:
        """See `SlotClaim.occupied`."""

    def set_slots(self, slots: int) -> None:
        """Limit the slots for new tasks. Running tasks continue."""

    def preempt(self) -> None:
        """Free the occupied slots that exceed `granted`."""


@dataclass(frozen=True, slots=True)
class SlotClaim:
    """The slots of one allocation."""

    granted: int
    occupied: int
    """Slots in which the worker runs tasks or may start them. This exceeds `granted` until surplus tasks finish."""
    at_quota: bool = False
    """Whether the surplus keeps the same user from getting slots, possibly on another node."""


def get_usable_slots(capacity: int, claims: Mapping[str, SlotClaim]) -> dict[str, int]:
    """Return the slots that each cluster may use now. A granted slot is usable once no other cluster occupies it.

    Examples
    --------
    >>> get_usable_slots(4, {"a": SlotClaim(granted=2, occupied=3), "b": SlotClaim(granted=2, occupied=0)})
    {'a': 2, 'b': 1}
    """
    free = max(0, capacity - sum(claim.occupied for claim in claims.values()))
    usable = {}
    for cluster, claim in claims.items():
        added = min(free, max(0, claim.granted - claim.occupied))
        usable[cluster] = min(claim.granted, claim.occupied) + added
        free -= added
    return usable


def get_grace_period(base: float, preemptions: int) -> float:
    """Return the seconds for which a cluster may occupy other clusters' slots, after this many earlier preemptions.

    The period doubles each time. Otherwise users who take turns on a slot restart each other's long tasks forever.

    Examples
    --------
    >>> get_grace_period(120.0, preemptions=2)
    480.0
    """
    return base * 2.0 ** min(preemptions, MAX_DOUBLINGS)


def select_blockers(capacity: int, claims: Mapping[str, SlotClaim], retiring: Collection[str] = ()) -> list[str]:
    """Return the fewest clusters whose surplus tasks must end before all granted slots are usable.

    The workers of the clusters in `retiring` are already stopping, so their surplus slots count as free.

    Examples
    --------
    >>> select_blockers(4, {"a": SlotClaim(granted=2, occupied=3), "b": SlotClaim(granted=2, occupied=0)})
    ['a']
    """
    surplus = {
        cluster: claim.occupied - claim.granted
        for cluster, claim in claims.items()
        if claim.occupied > claim.granted and cluster not in retiring
    }
    blockers = [cluster for cluster in surplus if claims[cluster].at_quota]
    for cluster in blockers:
        del surplus[cluster]
    usable = get_usable_slots(capacity, claims)
    if all(usable[cluster] == claim.granted for cluster, claim in claims.items()):
        return blockers
    missing = sum(claim.granted for claim in claims.values()) + sum(surplus.values()) - capacity
    for cluster in sorted(surplus, key=surplus.__getitem__, reverse=True):
        if missing > 0:
            blockers.append(cluster)
            missing -= surplus[cluster]
    return blockers
