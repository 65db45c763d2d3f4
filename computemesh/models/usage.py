"""Resource usage of task processes, which workers report to the scheduler plugin."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass

USAGE_TOPIC = "mesh-usage"
"""Dask event topic of the reports. A scheduler without the plugin only logs them."""


@dataclass(frozen=True, slots=True)
class AttemptUsage:
    """Wall time and CPU time in seconds, and peak memory in bytes, of one attempt."""

    run_id: int
    """Dask's ``TaskState.run_id``."""
    seconds: float
    cpu: float
    peak_memory: int


def encode_usage(records: Iterable[AttemptUsage]) -> dict[str, list[list[float]]]:
    """Build an event for `USAGE_TOPIC`."""
    return {"used": [list(astuple(record)) for record in records]}


def decode_usage(message: object) -> list[AttemptUsage]:
    """Parse an event from `USAGE_TOPIC`. Malformed events are ignored, because any client can log events."""
    rows = message.get("used") if isinstance(message, Mapping) else None
    try:
        return [AttemptUsage(int(run_id), float(wall), float(cpu), int(peak)) for run_id, wall, cpu, peak in rows or ()]
    except (TypeError, ValueError):
        return []
