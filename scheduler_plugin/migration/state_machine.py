"""The state machine of a live migration, and the conditions that trigger one.

During a migration, the source and the target each have a frozen copy of the process. At most one copy resumes. The
source's copy is the fallback until the target's worker reports that its copy runs. Dask accepts only the result of the
*primary* attempt, which is the one that it tracks (see `recovery.attempts`).

With post-copy, the target's copy runs while it still reads memory from the frozen source. It counts as resumed only
when it has all pages. If it fails before that, the source's copy resumes.
"""

from __future__ import annotations

from dataclasses import replace
from enum import StrEnum, auto

from computemesh.models.node import HarvestState, Health, Node
from computemesh.placement.filters import EligibilityLimits
from computemesh.protocol.scheduler import PREEMPTION_REASON


class MigrationPhase(StrEnum):
    """The state of a migration."""

    TRANSFER = auto()
    """The source has the primary attempt."""
    TRANSFER_ORPHANED = auto()
    """The source's worker was removed, but the process can still arrive."""
    RESUMING = auto()
    """The target has the primary attempt, but has not confirmed that it runs."""
    RESUMING_ORPHANED = auto()
    """Like `RESUMING`, but the source's worker was removed."""


class MigrationEvent(StrEnum):
    """An input of the state machine."""

    ARRIVED = auto()
    """The process is restored on the target and is frozen."""
    FAILED = auto()
    """The transfer failed or timed out, or the target is lost or cannot resume the process."""
    RESUMED = auto()
    """The process runs on the target and has all its memory."""
    SOURCE_LOST = auto()
    """The source's worker was removed. A suspended node can still return with its copy."""
    TASK_ENDED = auto()
    """The task finished, failed, was cancelled or restarted."""


class MigrationAction(StrEnum):
    """An output of the state machine."""

    PROMOTE_TARGET = auto()
    """Make the target's attempt the primary one."""
    DEMOTE_TARGET = auto()
    """Undo `PROMOTE_TARGET`."""
    RELEASE_REPLACED = auto()
    """Cancel the attempt that the target replaced."""
    RESUME_SOURCE = auto()
    KILL_SOURCE = auto()
    KILL_TARGET = auto()
    REPORT_SUCCESS = auto()
    REPORT_FAILURE = auto()


_COMMIT = (MigrationAction.RELEASE_REPLACED, MigrationAction.KILL_SOURCE, MigrationAction.REPORT_SUCCESS)
_ROLL_BACK = (MigrationAction.KILL_TARGET, MigrationAction.RESUME_SOURCE, MigrationAction.REPORT_FAILURE)
_DISCARD = (MigrationAction.KILL_TARGET, MigrationAction.KILL_SOURCE)
_PROMOTE = (MigrationAction.PROMOTE_TARGET,)

_TRANSITIONS: dict[tuple[MigrationPhase, MigrationEvent], tuple[MigrationPhase | None, tuple[MigrationAction, ...]]] = {
    (MigrationPhase.TRANSFER, MigrationEvent.ARRIVED): (MigrationPhase.RESUMING, _PROMOTE),
    (MigrationPhase.TRANSFER, MigrationEvent.FAILED): (None, _ROLL_BACK),
    (MigrationPhase.TRANSFER, MigrationEvent.SOURCE_LOST): (MigrationPhase.TRANSFER_ORPHANED, ()),
    (MigrationPhase.TRANSFER, MigrationEvent.TASK_ENDED): (None, _DISCARD),
    (MigrationPhase.TRANSFER_ORPHANED, MigrationEvent.ARRIVED): (MigrationPhase.RESUMING_ORPHANED, _PROMOTE),
    (MigrationPhase.TRANSFER_ORPHANED, MigrationEvent.FAILED): (None, _ROLL_BACK),
    (MigrationPhase.TRANSFER_ORPHANED, MigrationEvent.TASK_ENDED): (None, _DISCARD),
    (MigrationPhase.RESUMING, MigrationEvent.RESUMED): (None, _COMMIT),
    (MigrationPhase.RESUMING, MigrationEvent.FAILED): (None, (MigrationAction.DEMOTE_TARGET, *_ROLL_BACK)),
    (MigrationPhase.RESUMING, MigrationEvent.SOURCE_LOST): (MigrationPhase.RESUMING_ORPHANED, ()),
    (MigrationPhase.RESUMING, MigrationEvent.TASK_ENDED): (None, _DISCARD),
    (MigrationPhase.RESUMING_ORPHANED, MigrationEvent.RESUMED): (None, _COMMIT),
    (MigrationPhase.RESUMING_ORPHANED, MigrationEvent.FAILED): (None, _ROLL_BACK),
    (MigrationPhase.RESUMING_ORPHANED, MigrationEvent.TASK_ENDED): (None, _DISCARD),
}


def transition(
    phase: MigrationPhase, event: MigrationEvent
) -> tuple[MigrationPhase | None, tuple[MigrationAction, ...]]:
    """Return the next phase (None when finished) and the actions to execute in order. Late events are ignored."""
    return _TRANSITIONS.get((phase, event), (phase, ()))


def get_eviction_reason(node: Node | None, drained: bool, limits: EligibilityLimits) -> str:
    """Return the reason that running tasks should leave a node, or an empty string.

    `drained` means that the scheduler is draining the node, even if `node` does not show that.
    """
    if node is None:
        return ""
    if node.harvest_reason == PREEMPTION_REASON:
        return f"the slots on {node.name} went to another user"
    if node.harvest is not HarvestState.AVAILABLE:  # `harvest` is the sharing state
        return f"{node.name} was reclaimed by its owner"
    if node.draining or drained:
        return f"{node.name} is being drained"
    if node.health is Health.SUSPECTED:
        return f"{node.name} is unresponsive"
    sample = node.sample
    if (
        sample is not None
        and sample.battery is not None
        and not sample.charging
        and sample.battery < limits.min_battery
    ):
        return f"{node.name} runs on battery at {sample.battery:.0f} %"
    return ""


def can_post_copy(node: Node | None, limits: EligibilityLimits) -> bool:
    """Return whether `node` is likely to stay available long enough to serve memory pages after a task leaves."""
    if node is None or node.health is not Health.ALIVE:
        return False
    return not get_eviction_reason(replace(node, draining=False), drained=False, limits=limits)
