"""The kinds of journal records, and which component may report each.

The driver rebuilds its tokens and certificates from the journal, and does not start if the journal has an unknown kind.
An event from a node or the scheduler must therefore neither imitate a driver record nor introduce a new kind.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

# fmt: off
STATE_CHANGES = frozenset({
    "certificate-issued", "certificates-revoked", "session-created", "token-created", "token-revoked", "token-used",
    "node-enrolled", "node-removed", "node-info-updated", "node-labeled", "node-availability-ended",
    "cluster-started", "cluster-updated", "cluster-stopped", "allocation-started", "allocation-ended",
    "node-cordoned", "node-uncordoned", "node-draining", "node-drained", "quota-updated",
    "environment-created", "environment-removed", "library-installed", "library-uninstalled",
    "api-key-created", "api-key-revoked", "api-keys-used", "admin-policy-updated",
    "ca-rotated", "ca-retired",
    "scheduler-started", "scheduler-moved", "driver-joined", "driver-removed",
})
"""Kinds that change the cluster state. All others are informational."""
DRIVER_EVENTS = frozenset({
    "driver-started", "driver-stopped", "driver-online", "driver-offline", "driver-stepped-down",
    "driver-bundle-created", "journal-recovered", "scheduler-died", "cluster-failed",
    "enrollment-rejected", "user-enrolled", "login-link-created", "policy-rejected",
    "address-locked-out", "node-alive", "node-suspected", "node-dead", "node-left", "node-event",
    "node-pause-requested", "node-resume-requested", "node-wake-requested",
    "worker-joined", "worker-left", "worker-unreachable",
    "task-stopped", "task-killed", "task-paused", "task-throttled", "task-resumed", "migration-requested",
    "upgrade-started", "upgrade-finished", "upgrade-declined", "upgrade-failed",
    "job-submitted", "job-cancelled", "job-retried", "job-finished", "job-removed",
    "model-served", "model-interrupted", "model-stopped",
    "credits-configured", "credits-granted", "model-added", "model-removed", "model-allowed", "model-forbidden",
})
SECURITY_EVENTS = frozenset({"certificate-rejected", "connection-rejected"})
RETIRED_KINDS = frozenset({"operation-rejected", "pickle-rejected"})
"""Kinds that only the journals of earlier versions contain."""
SCHEDULER_EVENTS = SECURITY_EVENTS | {
    "tasks-lost", "tasks-rescheduled", "tasks-unschedulable", "task-abandoned", "quorum-mismatch", "events-dropped",
    "migration-completed", "migration-failed", "checkpoint-restored", "snapshot-failed", "snapshot-restore-failed",
    "job-placed",
}
NODE_EVENTS = SECURITY_EVENTS | {
    "node-paused", "node-resumed", "policy-changed", "policy-rejected",
    "worker-died", "cpu-exceeded", "memory-exceeded", "disk-exceeded",
    "upgrade-ready", "upgrade-applied", "upgrade-declined", "upgrade-failed",
}
# fmt: on
REPORTED_KINDS = SCHEDULER_EVENTS | NODE_EVENTS | {"node-event", "worker-joined", "worker-left", "worker-unreachable"}
"""Kinds that a node, a scheduler or a worker can cause at any rate."""
AUDIT_ONLY_KINDS = frozenset({"job-placed", "api-keys-used"})
"""Kinds that are so frequent that they would hide the others in a list of recent events."""
KNOWN_KINDS = STATE_CHANGES | DRIVER_EVENTS | SCHEDULER_EVENTS | NODE_EVENTS | RETIRED_KINDS
DEFERRABLE_KINDS = (KNOWN_KINDS - STATE_CHANGES) | {"node-availability-ended", "allocation-started", "allocation-ended"}
"""Kinds that report an event which no client waits for. During an outage of the store, they are written later."""

_KIND_PATTERN = re.compile(r"[a-z0-9-]{1,64}")
_RESERVED_KEYS = frozenset({"self", "kind", "text", "node", "actor"})
"""Parameters of `EventLog.record`."""
_MAX_DEPTH = 16
"""Data near Python's recursion limit can be written to the journal, and then fail to load at the next start."""


def resolve_scheduler_kind(kind: str, data: Mapping[str, object]) -> str | None:
    """Return the kind under which to record an event from the scheduler, or None to drop the event."""
    return kind if kind in SCHEDULER_EVENTS and _is_storable(data) else None


def resolve_node_kind(kind: str, data: Mapping[str, object]) -> str | None:
    """Return the kind under which to record an event from a node, or None to drop the event.

    An agent can be newer than the driver, so an unknown kind is recorded as ``node-event``.
    """
    if not _KIND_PATTERN.fullmatch(kind) or not _is_storable(data):
        return None
    if kind not in KNOWN_KINDS:
        return "node-event"
    return kind if kind in NODE_EVENTS else None


def _is_storable(data: Mapping[str, object]) -> bool:
    return _RESERVED_KEYS.isdisjoint(data) and not _exceeds_depth(data, _MAX_DEPTH)


def _exceeds_depth(value: object, limit: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    children = value.values() if isinstance(value, dict) else value
    return limit == 0 or any(_exceeds_depth(child, limit - 1) for child in children)
