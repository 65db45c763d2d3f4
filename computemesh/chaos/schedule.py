"""Which fault strikes which node, and when: a pure function of the seed.

A longer run of the same seed begins with all that a shorter one does, so a failure late in the night replays with the
minutes that it took to get there.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import takewhile
from random import Random


class Fault(StrEnum):
    """What can happen to a node, or to the driver at a moment when that node could be struck."""

    KILL = "kill"
    SLEEP = "sleep"
    DISCONNECT = "cable"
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
    """How a fault may turn out."""

    variants: tuple[str, ...]
    """One of them is chosen; `faults` knows what each means."""
    min_duration: float
    """Seconds that it lasts, at least and at most."""
    max_duration: float


FAULT_SPECS = {
    Fault.KILL: FaultSpec(("worker", "agent", "machine"), 0.5, 4),
    # Beats are missed from 2 s on; a node is suspected after 6 s, dead after 10.
    Fault.SLEEP: FaultSpec(("all",), 2, 15),
    Fault.DISCONNECT: FaultSpec(("pulled",), 2, 15),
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
"""Seconds until the first strike: there is work by then."""
INTERVAL_RANGE = 1.0, 4.0
"""Seconds between one strike and the next, at least and at most."""
RECOVERY_TIME = 8.0
"""Seconds after a fault's end in which its node is not struck again, and not counted as whole."""


@dataclass(frozen=True, slots=True)
class Injection:
    """One fault: when it begins and how long it lasts in seconds, and which node it strikes, from 0."""

    start: float
    fault: Fault
    variant: str
    node: int
    duration: float


def build_schedule(
    seed: int, nodes: int, seconds: float, faults: Iterable[Fault] = tuple(Fault), min_healthy: int = 1
) -> tuple[Injection, ...]:
    """Return the strikes of a run, in their order; all are over when `seconds` are.

    Args:
        seed: the same one gives the same strikes.
        nodes: how many there are.
        seconds: how long the run takes.
        faults: which may happen. Each happens once before any happens twice.
        min_healthy: so many nodes are whole at any time.

    Raises:
        ValueError: no node could ever be struck, or there is no fault to strike with.
    """
    selected = sorted(set(faults))
    if not selected or not 0 <= min_healthy < nodes:
        raise ValueError(f"{len(selected)} faults for {nodes} nodes of which {min_healthy} are min_healthy")
    return tuple(
        takewhile(
            lambda injection: injection.start + injection.duration <= seconds,
            _generate_injections(seed, nodes, selected, min_healthy),
        )
    )


def _generate_injections(seed: int, nodes: int, faults: list[Fault], min_healthy: int) -> Iterator[Injection]:
    random = Random(seed)
    healthy_at = [0.0] * nodes
    now, remaining = INITIAL_DELAY, list[Fault]()
    while True:
        remaining = remaining or random.sample(faults, len(faults))
        fault = remaining.pop()
        spec = FAULT_SPECS[fault]
        # When the last but `min_healthy` is whole again, one more may be struck.
        now = max(now, sorted(healthy_at)[min_healthy])
        node = random.choice([number for number, time in enumerate(healthy_at) if time <= now])
        duration = round(random.uniform(spec.min_duration, spec.max_duration), 1)
        yield Injection(round(now, 1), fault, random.choice(spec.variants), node, duration)
        healthy_at[node] = now + duration + RECOVERY_TIME
        now += random.uniform(*INTERVAL_RANGE)
