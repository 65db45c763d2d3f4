"""How long to wait before trying again: longer each time, within a bound, and never all machines at once."""

from __future__ import annotations

from random import Random


class ExponentialBackoff:
    """Delays in seconds that double from `first` to `most`, each shortened by up to half at random."""

    def __init__(self, initial: float, maximum: float, random: Random) -> None:
        self._initial = initial
        self._maximum = maximum
        self._random = random
        self._attempts = 0

    def next(self) -> float:
        """Return the next delay."""
        # The exponent is bounded too, lest a year of tries overflow.
        delay = min(self._maximum, self._initial * 2.0 ** min(self._attempts, 40))
        self._attempts += 1
        return delay * self._random.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Begin anew after a success."""
        self._attempts = 0
