"""Summarizes usage, and estimates the cost of renting the same resources."""

from __future__ import annotations

import datetime as dt
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal

from computemesh.driver.accounting.usage import HOUR, Usage, UsageKey

Grouping = Literal["node", "pool", "site", "day", "user"]
DAY_SECONDS = 86400.0


@dataclass(frozen=True, slots=True)
class Prices:
    """Hourly reference prices."""

    currency: str = "USD"
    core_hour: float = 0.04
    gpu_hour: float = 0.90
    gpus: Mapping[str, float] = field(default_factory=dict)
    """Prices by substring of the GPU model. The first match overrides `gpu_hour`."""

    def get_gpu_price(self, name: str) -> float:
        """Return the hourly price of a GPU model."""
        return next(
            (price for substring, price in self.gpus.items() if substring.lower() in name.lower()), self.gpu_hour
        )


def parse_prices(section: Mapping[str, Any]) -> Prices:
    """Build the price list from the ``savings`` configuration section."""
    return Prices(section["currency"], section["core-hour"], section["gpu-hour"], dict(section["gpus"]))


def compute_savings(key: UsageKey, usage: Usage, prices: Prices) -> float:
    """Return the price of the core and GPU time that was used."""
    return (usage.cores_used * prices.core_hour + usage.gpus_used * prices.get_gpu_price(key.gpu)) / HOUR


def summarize(rows: Iterable[tuple[UsageKey, Usage]], by: str, prices: Prices) -> dict[str, Any]:
    """Return one row per node, pool, site or day, and the total.

    A node in several pools counts in each of them, but only once in the total.
    """
    groups: dict[str, Usage] = defaultdict(Usage)
    savings: dict[str, float] = defaultdict(float)
    total, saved = Usage(), 0.0
    for key, usage in rows:
        value = compute_savings(key, usage, prices)
        total, saved = total + usage, saved + value
        for name in get_groups(key, by):
            groups[name] += usage
            savings[name] += value
    summary = [{by: name, **_build_row(groups[name], savings[name])} for name in sorted(groups)]
    return {"by": by, "currency": prices.currency, "rows": summary, "total": _build_row(total, saved)}


def summarize_users(
    cores_by_user: Mapping[str, float], rows: Iterable[tuple[UsageKey, Usage]], prices: Prices
) -> dict[str, Any]:
    """Return one row per user, and the total.

    Parameters
    ----------
    cores_by_user : mapping
        The core-seconds of each user.
    rows : iterable
        The usage of the nodes in the same period. The part that belongs to no user forms the row ``-``. It includes
        all GPU time, which agents do not measure by user.
    prices : Prices
        Hourly prices.
    """
    summary = {
        user: {"core_hours_used": cores / HOUR, "gpu_hours_used": 0.0, "saved": cores / HOUR * prices.core_hour}
        for user, cores in sorted(cores_by_user.items())
    }
    columns = ("core_hours_used", "gpu_hours_used", "saved")
    nodes = summarize(rows, "site", prices)["total"]
    remainder = {column: max(0.0, nodes[column] - sum(row[column] for row in summary.values())) for column in columns}
    if any(amount > 1e-6 for amount in remainder.values()):  # ignores rounding errors
        summary["-"] = remainder
    return {
        "by": "user",
        "currency": prices.currency,
        "rows": [{"user": user, **row} for user, row in summary.items()],
        "total": {column: sum(row[column] for row in summary.values()) for column in columns},
    }


def get_groups(key: UsageKey, by: str) -> list[str]:
    """Return the groups to which a usage row contributes. A missing site or pool is ``-``."""
    match by:
        case "node":
            return [key.node]
        case "site":
            return [key.site or "-"]
        case "pool":
            return key.pools.split(",") if key.pools else ["-"]
        case _:
            return [format_day(key.hour)]


@lru_cache(10_000)
def format_day(timestamp: float) -> str:
    """Format a Unix time as an ISO date in the driver's time zone."""
    return dt.datetime.fromtimestamp(timestamp, dt.UTC).astimezone().date().isoformat()


def _build_row(usage: Usage, saved: float) -> dict[str, float]:
    return {
        "hours": usage.available / HOUR,
        "core_hours_available": usage.cores_available / HOUR,
        "core_hours_used": usage.cores_used / HOUR,
        "gpu_hours_available": usage.gpus_available / HOUR,
        "gpu_hours_used": usage.gpus_used / HOUR,
        "utilization": usage.cores_used / usage.cores_available if usage.cores_available else 0.0,
        "saved": saved,
    }


def compute_daily_savings(
    rows: Iterable[tuple[UsageKey, Usage]], by: str, prices: Prices, days: list[str]
) -> dict[str, list[float]]:
    """Return the savings of each pool or site, with one value for each of `days`."""
    day_index = {day: index for index, day in enumerate(days)}
    series: dict[str, list[float]] = defaultdict(lambda: [0.0] * len(days))
    for key, usage in rows:
        index = day_index.get(format_day(key.hour))
        if index is not None:
            value = compute_savings(key, usage, prices)
            for name in get_groups(key, by):
                series[name][index] += value
    return {name: [round(value, 6) for value in values] for name, values in sorted(series.items())}
