"""Deterministic fault schedules.

For the same seed, a shorter schedule is a prefix of a longer one. To reproduce a failure, it is enough to run until the
time when it occurred.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import takewhile
from random import Random
from typing import TypeVar

T = TypeVar("T")


class Fault(StrEnum):
    """A type of fault. Those from ``driver`` on are scheduled on a node like the others, but do not affect it."""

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
    SCHEDULER = "scheduler"
    LEADER = "leader"
    SPLIT = "split"
    HOST = "host"
    FAILOVER = "failover"
    DATABASE = "database"
    ETCD = "etcd"
    STEP_DOWN = "step-down"


SHARED_STORE_FAULTS = frozenset(
    {Fault.LEADER, Fault.SPLIT, Fault.HOST, Fault.FAILOVER, Fault.DATABASE, Fault.ETCD, Fault.STEP_DOWN}
)
"""Faults that need several drivers."""
NODE_FAULTS = frozenset(Fault) - SHARED_STORE_FAULTS - {Fault.DRIVER, Fault.SCHEDULER}
FAILOVER_TIMEOUT = 8.0
"""The ``driver.failover-timeout`` of a run with several drivers, in seconds."""


def list_faults(drivers: int, etcd: bool = False, default: bool = True) -> tuple[Fault, ...]:
    """Return the default faults, or else all possible faults, of a mesh with this number of drivers."""
    if drivers == 1:
        return tuple(fault for fault in Fault if fault not in SHARED_STORE_FAULTS)
    excluded = {Fault.DRIVER} if etcd else {Fault.DRIVER, Fault.ETCD}
    if default:
        excluded |= NODE_FAULTS - {Fault.KILL, Fault.DISCONNECT}
    return tuple(fault for fault in Fault if fault not in excluded)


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
    Fault.DRIVER: FaultSpec(("process", "machine"), 0.5, 8),
    Fault.SCHEDULER: FaultSpec(("kill", "stop"), 0.5, 8),
    # Covers faults that are shorter and longer than the lease (3 s).
    Fault.LEADER: FaultSpec(("process", "machine", "stop", "isolate"), 2, 10),
    Fault.SPLIT: FaultSpec(("database", "database drivers etcd", "drivers", "etcd nodes client"), 4, 12),
    Fault.HOST: FaultSpec(("process", "machine", "stop", "isolate", "nodes client"), 2, FAILOVER_TIMEOUT - 1),
    Fault.FAILOVER: FaultSpec(
        ("machine", "stop", "isolate", "database drivers etcd"), FAILOVER_TIMEOUT + 4, FAILOVER_TIMEOUT + 10
    ),
    Fault.DATABASE: FaultSpec(("kill", "stop", "isolate"), 2, 15),
    Fault.ETCD: FaultSpec(("kill", "stop", "isolate"), 2, 12),
    Fault.STEP_DOWN: FaultSpec(("leader",), 0.5, 1),
}
INITIAL_DELAY = 2.0
"""Seconds before the first fault, so that the workloads are running."""
INTERVAL_RANGE = 1.0, 4.0
"""Minimum and maximum seconds between two injections."""
RECOVERY_TIME = 8.0
"""Seconds after the end of a fault during which the node still counts as unhealthy."""
GROUP_RECOVERY_TIME = 5.0
"""The same for a grouped schedule."""
OVERLAP_PROBABILITY = 0.35
"""The probability that a second fault starts during a fault of a grouped schedule."""


@dataclass(frozen=True, slots=True)
class Injection:
    """One scheduled fault. `start` and `duration` are in seconds, and `node` is a zero-based index."""

    start: float
    fault: Fault
    variant: str  # One of the fault's `FaultSpec.variants`.
    node: int
    duration: float
    starts_group: bool = False
    """Whether the mesh must first recover from all earlier faults."""


def build_schedule(
    seed: int,
    nodes: int,
    seconds: float,
    faults: Iterable[Fault] = list_faults(drivers=1),
    min_healthy: int = 1,
    grouped: bool = False,
) -> tuple[Injection, ...]:
    """Return the injections of a run in chronological order.

    Parameters
    ----------
    seed, nodes : int
        The random seed and the number of nodes.
    seconds : float
        Duration of the run. All faults end within it.
    faults : iterable of Fault
        Each occurs once before any is repeated. The same holds for the variants of a fault.
    min_healthy : int
        Minimum number of nodes without a fault at any time.
    grouped : bool
        Whether faults occur alone or in overlapping pairs, and the whole mesh recovers in between. Otherwise, they
        occur whenever enough nodes are healthy.
    """
    selected = sorted(set(faults))
    if not selected or not 0 <= min_healthy < nodes:
        raise ValueError(f"A schedule needs at least one fault and 0 <= min_healthy < {nodes}, got {min_healthy=}.")
    injections = _generate_injections(seed, nodes, selected, min_healthy, grouped)
    return tuple(takewhile(lambda injection: injection.start + injection.duration <= seconds, injections))


def _generate_injections(
    seed: int, nodes: int, faults: list[Fault], min_healthy: int, grouped: bool
) -> Iterator[Injection]:
    random = Random(seed)
    variants = {fault: _shuffle_repeatedly(FAULT_SPECS[fault].variants, random) for fault in faults}
    healthy_at = [0.0] * nodes
    now, overlaps = INITIAL_DELAY, False
    for fault in _shuffle_repeatedly(faults, random):
        spec, starts_group = FAULT_SPECS[fault], grouped and not overlaps
        # Wait until more than `min_healthy` nodes are healthy.
        now = max(now, max(healthy_at) if starts_group else sorted(healthy_at)[min_healthy])
        node = random.choice([number for number, time in enumerate(healthy_at) if time <= now])
        duration = round(random.uniform(spec.min_duration, spec.max_duration), 1)
        yield Injection(round(now, 1), fault, next(variants[fault]), node, duration, starts_group)
        healthy_at[node] = now + duration + (GROUP_RECOVERY_TIME if grouped else RECOVERY_TIME)
        overlaps = starts_group and nodes - min_healthy > 1 and random.random() < OVERLAP_PROBABILITY
        now += random.uniform(0, duration) if overlaps else random.uniform(*INTERVAL_RANGE)


def _shuffle_repeatedly(items: Sequence[T], random: Random) -> Iterator[T]:
    while True:
        yield from random.sample(items, len(items))
