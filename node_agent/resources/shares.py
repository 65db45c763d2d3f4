"""Keeps each process tree within its share of the node. A tree's share is proportional to its slots."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

CPU_TOLERANCE = 1.25
"""A tree may exceed its cores by this factor, because a worker also transfers and serializes data."""
CPU_BURST = 5.0
"""CPU seconds that a tree may use beyond that, for example to start. Unused time refills this credit."""
REPAYMENT_TIME = 5.0
"""Seconds over which a throttled tree makes up for its excess."""
MIN_CORES = 0.25
"""The allowance of a worker without slots, which still serves its results."""
MIN_DUTY_CYCLE = 0.02
MAX_SUSPENDED_CORES = 0.05
"""A suspended tree that uses more has resumed itself, for example with a timer that sends SIGCONT."""
MAX_VIOLATIONS = 5
"""A tree is killed after it has run in this many samples although it was stopped. Exiting also takes CPU time."""


@dataclass(frozen=True, slots=True)
class CpuBudget:
    """A token bucket of CPU seconds, and the fraction of the time that the tree may run."""

    credit: float = CPU_BURST
    duty_cycle: float = 1.0


def update_budget(budget: CpuBudget, used: float, allowed: float, seconds: float) -> CpuBudget:
    """Return the budget after a tree with `allowed` cores has used `used` cores for `seconds`.

    Examples
    --------
    >>> update_budget(CpuBudget(), used=1.1, allowed=1.0, seconds=60.0).duty_cycle
    1.0
    >>> update_budget(CpuBudget(), used=8.0, allowed=1.0, seconds=1.0).duty_cycle < 1 / 8
    True
    """
    allowed = max(allowed, MIN_CORES)
    credit = min(CPU_BURST, budget.credit + (allowed * CPU_TOLERANCE - used) * seconds)
    if credit >= 0 and budget.duty_cycle == 1:
        return CpuBudget(credit)
    target = max(allowed / 2, allowed + min(0.0, credit) / REPAYMENT_TIME)
    duty_cycle = budget.duty_cycle * target / used if used > 0 else 1.0
    # A tree in debt gets no more time, or it could alternate between idling and using the whole machine.
    ceiling = 1.0 if credit >= 0 else budget.duty_cycle
    return CpuBudget(credit, min(ceiling, max(MIN_DUTY_CYCLE, duty_cycle)))


def evades_throttle(budget: CpuBudget, used: float, allowed: float, cores: int) -> bool:
    """Return whether a tree with `allowed` cores has `used` far more than its duty cycle permits on `cores` cores.

    Examples
    --------
    >>> evades_throttle(CpuBudget(-9.0, MIN_DUTY_CYCLE), used=4.0, allowed=1.0, cores=8)
    True
    >>> evades_throttle(CpuBudget(-9.0, MIN_DUTY_CYCLE), used=4.0, allowed=1.0, cores=128)
    False
    """
    possible = max(max(allowed, MIN_CORES) * CPU_TOLERANCE, 5 * MIN_DUTY_CYCLE * cores)  # Signals can be late.
    return budget.duty_cycle <= MIN_DUTY_CYCLE and used > possible


@dataclass(frozen=True, slots=True)
class Consumer:
    """A tree's use of memory or disk, in bytes."""

    used: int
    slots: int
    idle: bool = False
    """Whether it is a worker without slots and without running tasks."""


def select_victim(consumers: Sequence[Consumer], limit: int, capacity: int) -> int | None:
    """Return the index of the consumer that must release space, or None if the total is within `limit` bytes.

    Idle workers are selected first if stopping them is enough. Otherwise the victim is the consumer that is furthest
    above its share, which is its fraction of the node's `capacity` slots.

    Examples
    --------
    >>> select_victim([Consumer(used=7, slots=3), Consumer(used=5, slots=1)], limit=10, capacity=4)
    1
    """
    excess = sum(consumer.used for consumer in consumers) - limit
    if excess <= 0:
        return None
    idle = {index: consumer.used for index, consumer in enumerate(consumers) if consumer.idle}
    if sum(idle.values()) >= excess:
        return max(idle, key=idle.__getitem__)
    above_share = [consumer.used - limit * consumer.slots / capacity for consumer in consumers]
    return above_share.index(max(above_share))
