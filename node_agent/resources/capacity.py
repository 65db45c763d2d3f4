"""Computes the resources that a node shares, from the ``mesh join`` options and the owner's policy."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import NodeInfo
from computemesh.models.requirements import parse_requirement
from computemesh.policy.model import Policy

MIN_CPU_FRACTION = 0.01
_PERCENT = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*%\s*$")


@dataclass(frozen=True, slots=True)
class CpuShare:
    """A fraction of a machine's cores, divided among a number of threads.

    The node advertises one core per thread, scaled by `thread_speed`. The scheduler thus estimates both the node's
    throughput and the duration of a single task correctly.
    """

    total_cores: int
    fraction: float
    threads: int

    @property
    def quota(self) -> float:
        """The number of cores that all threads may use together."""
        return self.fraction * self.total_cores

    @property
    def thread_speed(self) -> float:
        """The speed of one thread when all are busy, relative to a full core."""
        return min(1.0, self.quota / self.threads)

    @property
    def throttled(self) -> bool:
        """Whether the share is less than the whole machine."""
        return self.fraction < 1.0


@dataclass(frozen=True, slots=True)
class Capacity:
    """The resources that all process trees together may use."""

    cpu: CpuShare
    memory: int
    """Bytes."""
    gpus: int | None = None
    """The number of visible GPUs, or None for all."""


def parse_cpu_share(total_cores: int, cpu: str, threads: int | None) -> CpuShare:
    """Parse ``--cpu`` (default: 100%) and ``--threads`` (default: one per shared core)."""
    fraction = 1.0
    if cpu:
        match = _PERCENT.match(cpu)
        fraction = float(match[1]) / 100 if match else 0.0
        if not 0 < fraction <= 1:
            raise ConfigurationError(f"Invalid --cpu {cpu!r}. Use a percentage from 1% to 100%.")
    if threads is None:
        threads = max(1, math.ceil(fraction * total_cores))
    if threads < 1:
        raise ConfigurationError(f"Invalid --threads {threads}. Use 1 or more.")
    return CpuShare(total_cores, fraction, threads)


def parse_memory_limit(total: int, memory: str) -> int:
    """Parse ``--memory``, such as ``8GB`` or ``50%``, into bytes. The default is 75% of `total`."""
    if not memory:
        return total * 3 // 4
    match = _PERCENT.match(memory)
    try:
        limit = int(total * float(match[1]) / 100) if match else parse_requirement({"ram": memory}).ram
    except ValueError:
        raise ConfigurationError(f"Invalid --memory {memory!r}. Use a value such as 8GB or 50%.") from None
    if not 0 < limit <= total:
        raise ConfigurationError(
            f"Invalid --memory {memory!r}. This machine has {total / 1e9:.1f} GB. Use a positive size up to that."
        )
    return limit


def apply_policy(maximum: Capacity, info: NodeInfo, policy: Policy, total_memory: int) -> tuple[Capacity, NodeInfo]:
    """Reduce the capacity, and the node information that advertises it, to the limits of `policy`."""
    fraction = max(MIN_CPU_FRACTION, min(maximum.cpu.fraction, policy.cpu / 100))
    threads = maximum.cpu.threads
    if fraction < maximum.cpu.fraction:
        # Otherwise the thread count stays: it may exceed the cores on purpose, for I/O-bound tasks.
        threads = min(threads, max(1, math.ceil(fraction * maximum.cpu.total_cores)))
    cpu = replace(maximum.cpu, fraction=fraction, threads=threads)
    memory = min(maximum.memory, int(total_memory * policy.memory / 100))
    gpus = math.floor(len(info.gpus) * policy.gpu / 100)
    shares_gpu = gpus > 0 or policy.gpu >= 100  # An Apple GPU is not in `info.gpus`, and counts as one.
    info = info if shares_gpu else replace(info, device="cpu")
    core_speed = info.core_speed * cpu.thread_speed / maximum.cpu.thread_speed
    return (
        Capacity(cpu, memory, gpus if gpus < len(info.gpus) else None),
        replace(info, cores=float(threads), ram=memory, core_speed=core_speed, gpus=info.gpus[:gpus]),
    )
