"""How much of the machine is lent: what ``--cpu``, ``--threads`` and ``--memory`` mean together."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import NodeInfo
from computemesh.models.requirements import parse_requirement
from computemesh.policy.model import Policy

_PERCENT = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*%\s*$")


@dataclass(frozen=True, slots=True)
class Share:
    """A share of a machine's cores, worked on by a number of threads.

    With the share *s* of *C* cores and *n* threads, all threads together get at most *s·C* cores, so each runs at
    min(1, s·C/n) of a core's speed. The node then says it has *n* cores of that speed: its total and the speed of one
    task on it are both right.
    """

    cores: int
    """Cores of the machine."""
    share: float
    """Part of their speed that is lent, above 0 up to 1."""
    threads: int

    @property
    def lent(self) -> float:
        """Cores that our processes may use together."""
        return self.share * self.cores

    @property
    def thread_speed(self) -> float:
        """Speed of one of `threads` busy threads, relative to a whole core."""
        return min(1.0, self.lent / self.threads)

    @property
    def paced(self) -> bool:
        """Whether our processes must be held back for it."""
        return self.share < 1.0


def share_of(cores: int, cpu: str, threads: int | None) -> Share:
    """Read ``--cpu`` such as ``25%`` (empty: all of it) and ``--threads`` (None: as many as the share fills).

    Raises:
        ConfigurationError: a value makes no sense.
    """
    share = 1.0
    if cpu:
        match = _PERCENT.match(cpu)
        share = float(match[1]) / 100 if match else 0.0
        if not 0 < share <= 1:
            raise ConfigurationError(f"--cpu {cpu!r} is not usable: give a share of the machine from 1% to 100%")
    if threads is None:
        threads = max(1, math.ceil(share * cores))
    if threads < 1:
        raise ConfigurationError(f"--threads {threads} is not usable: give 1 or more")
    return Share(cores, share, threads)


def memory_of(total: int, memory: str) -> int:
    """Read ``--memory`` such as ``8GB`` or ``50%``; empty lends three quarters of the machine's.

    Raises:
        ConfigurationError: the value makes no sense, or the machine has less.
    """
    if not memory:
        return total * 3 // 4
    match = _PERCENT.match(memory)
    try:
        lent = int(total * float(match[1]) / 100) if match else parse_requirement({"ram": memory}).ram
    except ValueError:
        raise ConfigurationError(f"--memory {memory!r} is not usable: give a size such as 8GB, or 50%") from None
    if not 0 < lent <= total:
        raise ConfigurationError(f"--memory {memory!r} is not usable: this machine has {total / 1e9:.1f} GB")
    return lent


# What of the machine is lent under a policy: the shares that the owner said at the join, held to the policy's.


LEAST_SHARE = 0.01


@dataclass(frozen=True, slots=True)
class Lent:
    """What a worker gets, and what the mesh is told of it."""

    share: Share
    memory: int
    """Bytes."""
    facts: NodeInfo

    @property
    def gpus(self) -> int:
        """How many GPUs are lent."""
        return len(self.facts.gpus)


def held_to(lent: Lent, policy: Policy, total_memory: int) -> Lent:
    """Return `lent` as far as `policy` allows it; a GPU is lent whole or not at all."""
    part = max(LEAST_SHARE, min(lent.share.share, policy.cpu / 100))
    threads = lent.share.threads
    if part < lent.share.share:
        # An owner may have asked for more threads than there are cores, for tasks that wait: a lesser share ends that.
        threads = min(threads, max(1, math.ceil(part * lent.share.cores)))
    share = replace(lent.share, share=part, threads=threads)
    memory = min(lent.memory, int(total_memory * policy.memory / 100))
    gpus = lent.facts.gpus[: math.floor(len(lent.facts.gpus) * policy.gpu / 100)]
    core_speed = lent.facts.core_speed * share.thread_speed / lent.share.thread_speed
    facts = replace(lent.facts, cores=float(threads), ram=memory, core_speed=core_speed, gpus=gpus)
    return Lent(share, memory, facts)
