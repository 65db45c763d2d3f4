"""Deterministic fault schedules.

For the same seed, a shorter schedule is a prefix of a longer one. To reproduce a failure, it is enough to run until the
time when it occurred.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import takewhile
from random import Random


class Fault(StrEnum):
    """A type of fault. ``driver`` is scheduled on a node like the others, but affects only the driver."""

    KILL = "kill"
    SLEEP = "sleep"
    DISCONNECT = "disconnect"
    PARTITION = "partition"
    DELAY = "delay"
    LOSS = "loss"
    STALL = "stall"
    DISK = "disk"
    MEMORY = "memory"
    CLOCK = "clock"
    OWNER = "owner"
    DRIVER = "driver"


@dataclass(frozen=True, slots=True)
class FaultSpec:
    """The variants of a fault and the range of its duration, in seconds."""

    variants: tuple[str, ...]
    """Interpreted by `computemesh.chaos.faults`."""
    min_duration: float
    max_duration: float


FAULT_SPECS = {
    Fault.KILL: FaultSpec(("worker", "agent", "machine"), 0.5, 4),
    # Covers a missed heartbeat (2 s), a suspected node (6 s) and a dead node (10 s).
    Fault.SLEEP: FaultSpec(("all",), 2, 15),
    Fault.DISCONNECT: FaultSpec(("down",), 2, 15),
    Fault.PARTITION: FaultSpec(("scheduler", "driver", "peer"), 4, 15),
    Fault.DELAY: FaultSpec(("20 ms", "100 ms", "300 ms"), 5, 15),
    Fault.LOSS: FaultSpec(("2 %", "10 %", "25 %"), 5, 15),
    Fault.STALL: FaultSpec(("1 s", "3 s", "5 s"), 5, 15),
    Fault.DISK: FaultSpec(("full",), 5, 12),
    Fault.MEMORY: FaultSpec(("hog",), 5, 12),
    Fault.CLOCK: FaultSpec(("-1 h", "+1 h", "+30 days"), 5, 15),
    Fault.OWNER: FaultSpec(("pause",), 2, 10),
    Fault.DRIVER: FaultSpec(("kill",), 0.5, 8),
}
INITIAL_DELAY = 2.0
"""Seconds before the first fault, so that the workloads are running."""
INTERVAL_RANGE = 1.0, 4.0
"""Minimum and maximum seconds between two injections."""
RECOVERY_TIME = 8.0
"""Seconds after the end of a fault during which the node still counts as unhealthy."""


@dataclass(frozen=True, slots=True)
class Injection:
    """One scheduled fault. `start` and `duration` are in seconds, and `node` is a zero-based index."""

    start: float
    fault: Fault
    variant: str  # One of the fault's `FaultSpec.variants`.
    node: int
    duration: float


def build_schedule(
    seed: int, nodes: int, seconds: float, faults: Iterable[Fault] = tuple(Fault), min_healthy: int = 1
) -> tuple[Injection, ...]:
    """Return the injections of a run in chronological order.

    Parameters
    ----------
    seed, nodes : int
        The random seed and the number of nodes.
    seconds : float
        Duration of the run. All faults end within it.
    faults : iterable of Fault
        Each occurs once before any is repeated.
    min_healthy : int
        Minimum number of nodes without a fault at any time.
    """
    selected = sorted(set(faults))
    if not selected or not 0 <= min_healthy < nodes:
        raise ValueError(f"A schedule needs at least one fault and 0 <= min_healthy < {nodes}, got {min_healthy=}.")
    injections = _generate_injections(seed, nodes, selected, min_healthy)
    return tuple(takewhile(lambda injection: injection.start + injection.duration <= seconds, injections))


def _generate_injections(seed: int, nodes: int, faults: list[Fault], min_healthy: int) -> Iterator[Injection]:
    random = Random(seed)
    healthy_at = [0.0] * nodes
    now, remaining = INITIAL_DELAY, list[Fault]()
    while True:
        remaining = remaining or random.sample(faults, len(faults))
        fault = remaining.pop()
        spec = FAULT_SPECS[fault]
        # Wait until more than `min_healthy` nodes are healthy.
        now = max(now, sorted(healthy_at)[min_healthy])
        node = random.choice([number for number, time in enumerate(healthy_at) if time <= now])
        duration = round(random.uniform(spec.min_duration, spec.max_duration), 1)
        yield Injection(round(now, 1), fault, random.choice(spec.variants), node, duration)
        healthy_at[node] = now + duration + RECOVERY_TIME
        now += random.uniform(*INTERVAL_RANGE)
