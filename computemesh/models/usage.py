"""What executions in processes of their own have used: told by their workers, kept by the scheduler's plugin."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass
from typing import Any

USAGE_TOPIC = "mesh-usage"
"""Topic of Dask's events under which workers tell it: a scheduler without the plugin merely logs them."""


@dataclass(frozen=True, slots=True)
class AttemptUsage:
    """One execution's. Times in seconds, memory in bytes."""

    run_id: int
    """Dask's number of the execution."""
    seconds: float
    cpu: float
    peak_memory: int


def encode_usage(records: Iterable[AttemptUsage]) -> dict[str, Any]:
    """Return a worker's message of `TOPIC`."""
    return {"used": [list(astuple(record)) for record in records]}


def decode_usage(message: Any) -> list[AttemptUsage]:
    """Read such a message; what is none says nothing: any client of the scheduler can log events."""
    rows = message.get("used") if isinstance(message, Mapping) else None
    try:
        return [AttemptUsage(int(run), float(seconds), float(cpu), int(peak)) for run, seconds, cpu, peak in rows or ()]
    except (TypeError, ValueError):
        return []
