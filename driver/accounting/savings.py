"""What the harvested machines were worth: hours, share of capacity used, and money by a price list."""

from __future__ import annotations

import datetime as dt
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from computemesh.driver.accounting.usage import HOUR, Place, Usage

GROUPINGS = ("node", "pool", "site", "day")
DAY_SECONDS = 86400.0


@dataclass(frozen=True, slots=True)
class Prices:
    """What an hour would cost elsewhere."""

    currency: str = "USD"
    core_hour: float = 0.04
    gpu_hour: float = 0.90
    gpus: Mapping[str, float] = field(default_factory=dict)
    """By a part of the GPU's name, the first that fits."""

    def of_gpu(self, name: str) -> float:
        """Return what an hour of one GPU of this name costs."""
        return next((price for part, price in self.gpus.items() if part.lower() in name.lower()), self.gpu_hour)


def parse_prices(section: Mapping[str, Any]) -> Prices:
    """Build the price list from the ``savings`` configuration section."""
    return Prices(section["currency"], section["core-hour"], section["gpu-hour"], dict(section["gpus"]))


def worth(place: Place, usage: Usage, prices: Prices) -> float:
    """Return what the used part of an amount would have cost elsewhere."""
    return (usage.cores_used * prices.core_hour + usage.gpus_used * prices.of_gpu(place.gpu)) / HOUR


def summarize(rows: Iterable[tuple[Place, Usage]], by: str, prices: Prices) -> dict[str, Any]:
    """Return a line for each node, pool, site or day, and the total.

    A node in several pools counts in each of them, and once in the total.
    """
    groups: dict[str, Usage] = defaultdict(Usage)
    money: dict[str, float] = defaultdict(float)
    total, saved = Usage(), 0.0
    for place, usage in rows:
        value = worth(place, usage, prices)
        total, saved = total + usage, saved + value
        for name in names_of(place, by):
            groups[name] += usage
            money[name] += value
    lines = [{by: name, **_line(groups[name], money[name])} for name in sorted(groups)]
    return {"by": by, "currency": prices.currency, "rows": lines, "total": _line(total, saved)}


def names_of(place: Place, by: str) -> list[str]:
    """Return under which nodes, pools, sites or days an amount counts; ``-`` where it has none."""
    match by:
        case "node":
            return [place.node]
        case "site":
            return [place.site or "-"]
        case "pool":
            return place.pools.split(",") if place.pools else ["-"]
        case _:
            return [day_of(place.hour)]


@lru_cache(10_000)
def day_of(hour: float) -> str:
    """Return the day here of an hour in seconds since the epoch; every node has the same hours."""
    return dt.datetime.fromtimestamp(hour, dt.UTC).astimezone().date().isoformat()


def _line(usage: Usage, saved: float) -> dict[str, Any]:
    return {
        "hours": usage.lent / HOUR,
        "core_hours_available": usage.cores_lent / HOUR,
        "core_hours_used": usage.cores_used / HOUR,
        "gpu_hours_available": usage.gpus_lent / HOUR,
        "gpu_hours_used": usage.gpus_used / HOUR,
        "utilization": usage.cores_used / usage.cores_lent if usage.cores_lent else 0.0,
        "saved": saved,
    }


# What each pool and site was worth day by day, for plots.


def by_day_and(rows: Iterable[tuple[Place, Usage]], by: str, prices: Prices, days: list[str]) -> dict[str, Any]:
    """Return what each pool or site (`by`) saved on each of `days`."""
    where = {day: index for index, day in enumerate(days)}
    found: dict[str, list[float]] = defaultdict(lambda: [0.0] * len(days))
    for place, usage in rows:
        index = where.get(day_of(place.hour))
        if index is not None:
            value = worth(place, usage, prices)
            for name in names_of(place, by):
                found[name][index] += value
    return {name: [round(value, 6) for value in values] for name, values in sorted(found.items())}
