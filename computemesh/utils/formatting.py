"""Text formatting of counts, sizes, times and task attempts.

An `attempt` is one execution of a task. `computemesh.kernel.display.reports.Execution` describes its keys.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Mapping, Sequence
from typing import Any

SCORE_COMPONENTS = ("cpu", "memory", "gpu", "reliability", "network", "battery", "idleness")
ATTEMPT_COLUMNS = ("node", "started", "duration", "CPU", "peak memory", "time lost", "outcome")

_OUTCOME_LABELS = {
    "matched": "result matched",
    "mismatch": "result differed from the other replicas",
    "superseded": "superseded by a faster attempt",
    "assigned": "assigned, not yet reported as running",
}


def format_count(count: int, noun: str) -> str:
    """Format a count with a regular noun, such as ``1 node`` or ``3 nodes``."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_names(names: Sequence[str], limit: int = 5) -> str:
    """Join the first names with commas, and count the others.

    Examples
    --------
    >>> format_names(["a", "b", "c"], limit=2)
    'a, b and 1 more'
    """
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def format_size(nbytes: float) -> str:
    """Format a number of bytes with a decimal unit, such as ``16 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if nbytes < 999.5:  # Larger values round to 1000.
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1000
    return f"{nbytes:.3g} TB" if nbytes < 999.5 else f"{nbytes:.0f} TB"


def format_timestamp(seconds: float) -> str:
    """Format a Unix timestamp as a local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def format_exit(code: int) -> str:
    """Describe an exit code, or the negated number of a signal, such as ``exited with code 1``."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def format_recovery(attempt: Mapping[str, Any]) -> str:
    """Describe how, where and when a task continued after a lost attempt."""
    if not attempt["recovery_node"]:
        return str(attempt["recovery"]) or "not restarted"
    delay = f" after {attempt['recovery_delay']:.1f} s" if attempt["recovery_delay"] else ""
    return f"{attempt['recovery']} on {attempt['recovery_node']}{delay}"


def format_outcome(attempt: Mapping[str, Any]) -> str:
    """Describe how an attempt ended."""
    outcome, reason = str(attempt["outcome"]), str(attempt["reason"])
    if outcome == "lost":
        text = f"lost: {reason}; {format_recovery(attempt)}"
    elif outcome == "erred":
        text = f"raised {reason}"
    elif outcome == "migrated":
        text = f"migrated to {reason}"
    else:
        text = _OUTCOME_LABELS.get(outcome, outcome) + (f" ({reason})" if reason else "")
    if checkpoint := attempt["checkpoint"]:
        return f"resumed from the {time.strftime('%H:%M:%S', time.localtime(checkpoint))} checkpoint: {text}"
    return text


def format_attempt(attempt: Mapping[str, Any]) -> tuple[str, ...]:
    """Format an attempt as a table row with `ATTEMPT_COLUMNS`. A dash marks a missing measurement."""
    seconds, cpu, peak = attempt["seconds"], attempt["cpu"], attempt["peak_memory"]
    return (
        str(attempt["node"]),
        format_timestamp(attempt["start_time"]),
        "-" if seconds is None else f"{seconds:.1f} s",
        "-" if cpu is None else f"{cpu:.1f} s",
        format_size(peak) if peak else "-",
        f"{attempt['time_lost']:.1f} s" if attempt["outcome"] == "lost" else "-",
        format_outcome(attempt),
    )


def escape_control_characters(line: str) -> str:
    """Return untrusted text in a form that can neither forge lines nor control the terminal."""
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in line)
