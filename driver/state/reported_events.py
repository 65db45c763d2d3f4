"""Validates the events that the scheduler and the nodes report.

The driver rebuilds its tokens and certificates from the journal, so a reported event must not pass for such a record.
"""

from __future__ import annotations

from computemesh.driver.state.model import Books
from computemesh.protocol.control import Report, SchedulerEvent

SCHEDULER_EVENTS = frozenset(
    {
        "checkpoint", "events-dropped", "image-unused", "move-failed", "not-saved", "quorum-odd",
        "refused-certificate", "refused-connection", "refused-operation", "refused-pickle",
        "task-given-up", "task-moved", "tasks-lost", "tasks-went-on", "unschedulable",
    }
)  # fmt: skip
_RESERVED_FIELDS = frozenset({"self", "kind", "text", "node"})
"""Parameters of `Driver.record`."""
_MAX_DEPTH = 16
"""Data near Python's recursion limit can be written to the journal, and then fail to load at the next start."""


def may_record(event: SchedulerEvent | Report) -> bool:
    """Return whether `event` may be written to the journal."""
    if not _RESERVED_FIELDS.isdisjoint(event.data) or _exceeds_depth(event.data, _MAX_DEPTH):
        return False
    if isinstance(event, SchedulerEvent):
        return event.kind in SCHEDULER_EVENTS
    # No fixed list for nodes: an agent can be newer than the driver.
    return not Books.is_changed_by(event.kind)


def _exceeds_depth(value: object, limit: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    children = value.values() if isinstance(value, dict) else value
    return limit == 0 or any(_exceeds_depth(child, limit - 1) for child in children)
