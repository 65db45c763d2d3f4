"""A running task's move to another machine as a table: what follows from what is heard, whoever dies in between.

Two machines have a copy of its process, and both copies stand still from when the source froze it. One of them goes on
at last: the source's until the target's worker has taken the task over and says that its copy runs. Dask's official
execution is who counts, so a result of the other is none.

Where its memory follows it, the target's copy runs a while before it can do without the source's, which stands still
till then. To the table it has not begun: should it end for want of memory, the source's goes on from where it stood.
"""

from __future__ import annotations

from dataclasses import replace
from enum import StrEnum, auto

from computemesh.models.node import HarvestState, Health, Node
from computemesh.placement.filters import EligibilityLimits


class MigrationPhase(StrEnum):
    """How far a move is."""

    TRAVELS = auto()
    """The source's execution is official."""
    TRAVELS_ALONE = auto()
    """The source's worker is given up; the capsule may arrive all the same."""
    LANDS = auto()
    """The target's execution is official, and has not said that it runs."""
    LANDS_ALONE = auto()
    """So it is, and the source's worker is given up."""


class MigrationEvent(StrEnum):
    """What is heard of a move."""

    ARRIVED = auto()
    """The capsule is whole at the target, and stands still."""
    FAILED = auto()
    """It did not arrive in time or at all, or the target cannot go on with it, or has gone."""
    RUNS = auto()
    """The target's worker has taken it over, and it runs and has all of its memory there."""
    SOURCE_GONE = auto()
    """The source's worker is given up: dead, or on a machine that sleeps and may be back with its copy."""
    ENDED = auto()
    """The task has its result or its error, nobody wants it any more, or it began anew."""


class MigrationAction(StrEnum):
    """What follows, in this order."""

    HAND_OVER = auto()
    """Make the target's execution the official one."""
    TAKE_BACK = auto()
    """Make another one official again."""
    LET_GO = auto()
    """End the execution that the target's has replaced."""
    SOURCE_GOES_ON = auto()
    SOURCE_ENDS = auto()
    TARGET_ENDS = auto()
    SAY_MOVED = auto()
    SAY_FAILED = auto()


_STEPS: dict[tuple[MigrationPhase, MigrationEvent], tuple[MigrationPhase | None, tuple[MigrationAction, ...]]] = {
    (MigrationPhase.TRAVELS, MigrationEvent.ARRIVED): (MigrationPhase.LANDS, (MigrationAction.HAND_OVER,)),
    (MigrationPhase.TRAVELS, MigrationEvent.FAILED): (
        None,
        (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_GOES_ON, MigrationAction.SAY_FAILED),
    ),
    (MigrationPhase.TRAVELS, MigrationEvent.SOURCE_GONE): (MigrationPhase.TRAVELS_ALONE, ()),
    (MigrationPhase.TRAVELS, MigrationEvent.ENDED): (None, (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_ENDS)),
    (MigrationPhase.TRAVELS_ALONE, MigrationEvent.ARRIVED): (MigrationPhase.LANDS_ALONE, (MigrationAction.HAND_OVER,)),
    (MigrationPhase.TRAVELS_ALONE, MigrationEvent.FAILED): (
        None,
        (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_GOES_ON, MigrationAction.SAY_FAILED),
    ),
    (MigrationPhase.TRAVELS_ALONE, MigrationEvent.ENDED): (
        None,
        (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_ENDS),
    ),
    (MigrationPhase.LANDS, MigrationEvent.RUNS): (
        None,
        (MigrationAction.LET_GO, MigrationAction.SOURCE_ENDS, MigrationAction.SAY_MOVED),
    ),
    (MigrationPhase.LANDS, MigrationEvent.FAILED): (
        None,
        (
            MigrationAction.TAKE_BACK,
            MigrationAction.TARGET_ENDS,
            MigrationAction.SOURCE_GOES_ON,
            MigrationAction.SAY_FAILED,
        ),
    ),
    (MigrationPhase.LANDS, MigrationEvent.SOURCE_GONE): (MigrationPhase.LANDS_ALONE, ()),
    (MigrationPhase.LANDS, MigrationEvent.ENDED): (None, (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_ENDS)),
    (MigrationPhase.LANDS_ALONE, MigrationEvent.RUNS): (
        None,
        (MigrationAction.LET_GO, MigrationAction.SOURCE_ENDS, MigrationAction.SAY_MOVED),
    ),
    (MigrationPhase.LANDS_ALONE, MigrationEvent.FAILED): (
        None,
        (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_GOES_ON, MigrationAction.SAY_FAILED),
    ),
    (MigrationPhase.LANDS_ALONE, MigrationEvent.ENDED): (
        None,
        (MigrationAction.TARGET_ENDS, MigrationAction.SOURCE_ENDS),
    ),
}


def step(phase: MigrationPhase, event: MigrationEvent) -> tuple[MigrationPhase | None, tuple[MigrationAction, ...]]:
    """Return the next phase (None: the move is over) and what is to be done; what is heard late changes nothing."""
    return _STEPS.get((phase, event), (phase, ()))


def why_leave(node: Node | None, drained: bool, limits: EligibilityLimits) -> str:
    """Return why running tasks should leave a node, as a sentence; empty when they may stay.

    `drained` says that the scheduler drains it, whatever its data say.
    """
    if node is None:
        return ""
    if node.harvest is not HarvestState.AVAILABLE:
        return f"{node.name} goes back to its owner"
    if node.draining or drained:
        return f"{node.name} is being drained"
    if node.health is Health.SUSPECTED:
        return f"{node.name} has fallen silent"
    sample = node.sample
    if (
        sample is not None
        and sample.battery is not None
        and not sample.charging
        and sample.battery < limits.min_battery
    ):
        return f"{node.name} runs on battery at {sample.battery:.0f} %"
    return ""


def may_follow(node: Node | None, limits: EligibilityLimits) -> bool:
    """Return whether the memory of a task that leaves `node` may stay there, and follow while it runs elsewhere.

    For that the machine must be there for a while, and have the memory to lend.
    """
    if node is None or node.health is not Health.ALIVE:
        return False
    return not why_leave(replace(node, draining=False), False, limits)
