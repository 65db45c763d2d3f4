"""Validates the events that the scheduler and the nodes report.

The driver rebuilds its tokens and certificates from the journal, so a reported event must not pass for such a record.
"""

from __future__ import annotations

from computemesh.protocol import Report, SchedulerEvent

from .books import Books

SCHEDULER_EVENTS = frozenset(
    {
        "checkpoint", "events-dropped", "image-unused", "move-failed", "not-saved", "quorum-odd",
        "refused-certificate", "refused-connection", "refused-operation", "refused-pickle",
        "task-given-up", "task-moved", "tasks-lost", "tasks-went-on", "unschedulable",
    }
)  # fmt: skip
_RESERVED_FIELDS = frozenset({"self", "kind", "text", "node"})
"""Parameters of `Driver.record`."""


def may_record(event: SchedulerEvent | Report) -> bool:
    """Return whether `event` may be written to the journal."""
    if not _RESERVED_FIELDS.isdisjoint(event.data):
        return False
    if isinstance(event, SchedulerEvent):
        return event.kind in SCHEDULER_EVENTS
    # No fixed list for nodes: an agent can be newer than the driver.
    return not Books.is_changed_by(event.kind)
