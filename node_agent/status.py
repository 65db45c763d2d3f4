"""The status line that ``mesh join`` shows in the foreground."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from computemesh.models.node import HarvestState
from computemesh.utils.formatting import format_count


@dataclass(frozen=True, slots=True)
class StatusSnapshot:
    """The values in the status line. `cpu_mesh` is a percentage, and `round_trip` is in seconds."""

    name: str
    driver: str
    connected: bool
    users: tuple[str, ...]  # The mesh users who have an allocation on the node.
    state: HarvestState  # Whether the mesh may use the node now.
    tasks: int
    cpu_mesh: float  # The mesh's share of the machine's CPU.
    round_trip: float  # To the driver.
    unschedulable_reasons: tuple[str, ...] = ()
    blocked_reason: str = ""  # Why the node cannot take work until its owner acts.


def _format_state(status: StatusSnapshot) -> str:
    if not status.connected:
        return f"{status.name} · connecting to the driver at {status.driver}"
    state = str(status.state)
    if status.blocked_reason:
        state = status.blocked_reason
    elif status.state is HarvestState.AVAILABLE and status.unschedulable_reasons:
        state = f"unschedulable ({', '.join(status.unschedulable_reasons)})"
    return f"{status.name} · {state} · driver {status.driver}"


def format_status(status: StatusSnapshot) -> str:
    """Return the complete status line."""
    if not status.connected:
        return _format_state(status)
    tasks = format_count(status.tasks, "task")
    if status.users:
        tasks += f" ({', '.join(status.users)})"
    rtt = f"{status.round_trip * 1000:.0f} ms" if status.round_trip >= 0.001 else "<1 ms"
    return f"{_format_state(status)} · {tasks} · CPU {status.cpu_mesh:.0f} % · rtt {rtt if status.round_trip else '–'}"


@contextmanager
def open_status_line() -> Iterator[Callable[[StatusSnapshot], None]]:
    """Yield a function that updates the line in place. Without a terminal, it prints only changes of state."""
    if sys.stdout.isatty():
        from rich.live import Live
        from rich.text import Text

        with Live("", auto_refresh=False) as live:
            yield lambda status: live.update(
                Text(format_status(status), no_wrap=True, overflow="ellipsis"), refresh=True
            )
        return
    previous = ""

    def print_change(status: StatusSnapshot) -> None:
        nonlocal previous
        if (state := _format_state(status)) != previous:
            previous = state
            print(state, flush=True)

    yield print_change
