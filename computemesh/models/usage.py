"""What executions in processes of their own have used: told by their workers, kept by the scheduler's plugin."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass
from typing import Any

TOPIC = "mesh-used"
"""Topic of Dask's events under which workers tell it: a scheduler without the plugin merely logs them."""


@dataclass(frozen=True, slots=True)
class Used:
    """One execution's. Times in seconds, memory in bytes."""

    run: int
    """Dask's number of the execution."""
    seconds: float
    cpu: float
    peak: int


def told(used: Iterable[Used]) -> dict[str, Any]:
    """Return a worker's message of `TOPIC`."""
    return {"used": [list(astuple(each)) for each in used]}


def heard(message: Any) -> list[Used]:
    """Read such a message; what is none says nothing: any client of the scheduler can log events."""
    rows = message.get("used") if isinstance(message, Mapping) else None
    try:
        return [Used(int(run), float(seconds), float(cpu), int(peak)) for run, seconds, cpu, peak in rows or ()]
    except (TypeError, ValueError):
        return []
