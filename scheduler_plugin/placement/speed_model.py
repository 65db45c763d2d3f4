"""Node speeds learned from task runtimes, and the rule for leaving slow nodes idle.

A task with prefix *p* takes *w(p) / v* seconds on a node of speed *v*. Both terms are moving averages over the same
observations. The work *w(p)* averages runtime times speed. The speed is the node's benchmark result times a correction,
which averages the ratio of expected to observed runtime.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

WINDOW_SIZE = 20
"""Number of recent observations that dominate a moving average."""
MIN_OBSERVED_RUNTIME = 0.02
"""Seconds below which a runtime reflects overhead rather than node speed."""
MAX_CORRECTION = 16.0
"""Corrections are clamped to this factor in both directions. Larger deviations indicate a fault."""


@dataclass(frozen=True, slots=True)
class MovingAverage:
    """The arithmetic mean of the first `WINDOW_SIZE` values, and an exponential moving average afterward."""

    value: float = 0.0
    count: int = 0

    def with_value(self, value: float) -> MovingAverage:
        """Return the mean after one more observation."""
        count = min(self.count + 1, WINDOW_SIZE)
        return MovingAverage(self.value + (value - self.value) / count, count)


@dataclass(slots=True)
class SpeedModel:
    """Estimates of node speeds. `benchmarks` maps node names to measured speeds, in any unit."""

    benchmarks: Mapping[str, float] = field(default_factory=dict)
    default_speed: float = 1.0
    """Speed assumed for a node without a benchmark result."""
    work: dict[str, MovingAverage] = field(default_factory=dict)
    """Runtime in seconds on a node of speed 1, by task prefix."""
    corrections: dict[str, MovingAverage] = field(default_factory=dict)
    """Logarithm of the ratio of observed to benchmarked speed, by node."""

    def correction(self, node: str) -> float:
        """Return the ratio of observed to benchmarked speed, or 1 without observations."""
        average = self.corrections.get(node)
        return math.exp(average.value) if average is not None else 1.0

    def speed(self, node: str) -> float:
        """Return the speed of `node` in the unit of `benchmarks`."""
        return self.benchmarks.get(node, self.default_speed) * self.correction(node)

    def observe(self, prefix: str, node: str, seconds: float) -> None:
        """Learn from one task that ran for `seconds` on `node`."""
        if seconds < MIN_OBSERVED_RUNTIME:
            return
        work = self.work.get(prefix, MovingAverage())
        if work.count:
            ratio = work.value / (seconds * self.benchmarks.get(node, self.default_speed))
            log_ratio = max(-math.log(MAX_CORRECTION), min(math.log(MAX_CORRECTION), math.log(ratio)))
            self.corrections[node] = self.corrections.get(node, MovingAverage()).with_value(log_ratio)
        self.work[prefix] = work.with_value(seconds * self.speed(node))

    def seed(self, corrections: Mapping[str, float]) -> None:
        """Initialize nodes without observations from the corrections of a previous scheduler."""
        for node, correction in corrections.items():
            if correction > 0 and node not in self.corrections:
                self.corrections[node] = MovingAverage(math.log(correction), 1)

    def prune(self, nodes: Mapping[str, object], max_prefixes: int = 10_000) -> None:
        """Keep only the entries for `nodes` and for the newest `max_prefixes` prefixes."""
        for node in [node for node in self.corrections if node not in nodes]:
            del self.corrections[node]
        for prefix in list(self.work)[: max(0, len(self.work) - max_prefixes)]:
            del self.work[prefix]


def estimate_makespan_without(total_work: float, own_work: float, total_speed: float, own_speed: float) -> float:
    """Return the seconds that all other nodes would need for the remaining work, or infinity if there are none.

    `total_work` is all running and queued work, and `own_work` is the part assigned to this node. Both are in seconds
    at mean speed. Speeds are relative to that mean.
    """
    other_speed = total_speed - own_speed
    return (total_work - own_work) / other_speed if other_speed > 1e-9 else math.inf  # tolerates rounding errors


def should_start(finish_here: float, makespan: float, finish_elsewhere: float) -> bool:
    """Return whether a slow node should get the next queued task.

    The node must finish the task before the other nodes finish all work, or before any of them could finish this task.
    This keeps slow nodes from delaying the end of a computation.
    """
    return finish_here <= max(makespan, finish_elsewhere)
