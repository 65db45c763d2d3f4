"""Benchmark results and their output formats."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum


class Direction(StrEnum):
    """Whether the goal is a lower or an upper bound."""

    AT_LEAST = "at least"
    AT_MOST = "at most"


@dataclass(frozen=True, slots=True)
class Result:
    """A measured value with its goal and baseline.

    `spread` is the minimum and maximum over all rounds. Each entry of `detail` is printed on its own line.
    """

    name: str
    value: float
    unit: str
    spread: tuple[float, float]
    goal: float
    direction: Direction
    compared_with: str
    detail: dict[str, object] = field(default_factory=dict)

    @property
    def met(self) -> bool:
        """Whether the goal is reached."""
        return self.value >= self.goal if self.direction is Direction.AT_LEAST else self.value <= self.goal

    def as_dict(self) -> dict[str, object]:
        return {**asdict(self), "met": self.met}

    def as_text(self) -> str:
        unit = f" {self.unit}" if self.unit else ""
        low, high = self.spread
        lines = [
            f"{self.name}: {self.value:.3g}{unit}   (rounds {low:.3g} to {high:.3g}{unit})",
            f"  goal: {self.direction} {self.goal:g}{unit}: {'reached' if self.met else 'MISSED'}",
            f"  compared with: {self.compared_with}",
        ]
        lines += [f"  {key}: {value}" for key, value in self.detail.items()]
        return "\n".join(lines)


def min_max(values: Sequence[float]) -> tuple[float, float]:
    return min(values), max(values)


def median(values: Sequence[float]) -> float:
    return float(statistics.median(values))
