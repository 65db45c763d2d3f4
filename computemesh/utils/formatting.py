"""What an execution of a task looks like to a person: the same in a terminal and in a notebook."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from computemesh.placement.filters import format_size

COLUMNS = ("node", "began", "ran", "CPU", "peak memory", "lost", "how it ended")

_ENDS = {
    "succeeded": "its result counts",
    "matched": "came to the same result",
    "mismatch": "came to another result than the others",
    "superseded": "another was first",
    "cancelled": "called off: nobody wanted the result any more",
    "running": "runs",
    "assigned": "is there, and had not begun at its node's last word",
}


def moment_in_words(seconds: float) -> str:
    """Return the local date and time of `seconds` since the epoch."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def went_on_in_words(loss: Mapping[str, Any]) -> str:
    """Return how, where and after how long the task of an execution that was lost went on."""
    if not loss["recovery_node"]:
        return str(loss["recovery"]) or "not begun again"
    return f"{loss['recovery']} at {loss['recovery_node']}" + (
        f" after {loss['recovery_delay']:.1f} s" if loss["recovery_delay"] else ""
    )


def end_in_words(execution: Mapping[str, Any]) -> str:
    """Return what became of an execution, as `mesh task` tells it."""
    end, why = str(execution["outcome"]), str(execution["reason"])
    if end == "lost":
        text = f"lost: {why}; {went_on_in_words(execution)}"
    elif end == "erred":
        text = f"raised {why}"
    elif end == "migrated":
        text = f"went on at {why}"
    else:
        text = _ENDS.get(end, end) + (f" ({why})" if why else "")
    saved = execution["checkpoint"]
    return f"from its checkpoint of {_clock(saved)}: {text}" if saved else text


def cells_of(execution: Mapping[str, Any]) -> tuple[str, ...]:
    """Return an execution as the texts of a table with `COLUMNS`; a dash is what nobody has measured."""
    seconds, cpu, peak = execution["seconds"], execution["cpu"], execution["peak_memory"]
    return (
        str(execution["node"]),
        moment_in_words(execution["start_time"]),
        "-" if seconds is None else f"{seconds:.1f} s",
        "-" if cpu is None else f"{cpu:.1f} s",
        format_size(peak) if peak else "-",
        f"{execution['time_lost']:.1f} s" if execution["outcome"] == "lost" else "-",
        end_in_words(execution),
    )


def _clock(moment: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(moment))
