"""Exponential backoff with jitter, which keeps nodes from retrying in lockstep."""

from __future__ import annotations

from random import Random


class ExponentialBackoff:
    """Delays in seconds that double from `initial` to `maximum`. Each is randomly shortened by up to half."""

    def __init__(self, initial: float, maximum: float, random: Random) -> None:
        self._initial = initial
        self._maximum = maximum
        self._random = random
        self._attempts = 0

    def next(self) -> float:
        """Return the next delay."""
        # Cap the exponent to avoid an overflow.
        delay = min(self._maximum, self._initial * 2.0 ** min(self._attempts, 40))
        self._attempts += 1
        return delay * self._random.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Return to the initial delay."""
        self._attempts = 0
