"""Locks an address out of token use after repeated failures."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar

T = TypeVar("T")

MAX_ADDRESSES = 10_000
"""Limit for the addresses with recent failures, and for those that are locked out. The oldest entry is dropped."""


@dataclass(frozen=True, slots=True)
class LockoutPolicy:
    """`attempts` failures within `window` seconds lock an address out for `duration` seconds. Zero disables this."""

    attempts: int = 5
    window: float = 300.0
    duration: float = 900.0


class Lockout:
    """Counts the failures of each address. All times are monotonic seconds.

    A success does not reset the count. Otherwise the holder of one valid token could guess others without limit.
    """

    def __init__(self, policy: LockoutPolicy) -> None:
        self._policy = policy
        # The tables are separate, so that single failures from many addresses cannot end a lockout.
        self._failures: dict[str, list[float]] = {}
        self._deadlines: dict[str, float] = {}

    def get_remaining(self, address: str, now: float) -> float:
        """Return the seconds until `address` may try again, or zero."""
        return max(0.0, self._deadlines.get(address, now) - now)

    def add_failure(self, address: str, now: float) -> bool:
        """Count a failure, and return whether it starts a lockout."""
        if not self._policy.attempts:
            return False
        failures = [time for time in self._failures.pop(address, ()) if time > now - self._policy.window] + [now]
        if len(failures) < self._policy.attempts:
            _insert(self._failures, address, failures)
            return False
        _insert(self._deadlines, address, now + self._policy.duration)
        return True


def _insert(table: dict[str, T], address: str, value: T) -> None:
    table.pop(address, None)
    if len(table) >= MAX_ADDRESSES:
        del table[next(iter(table))]
    table[address] = value
