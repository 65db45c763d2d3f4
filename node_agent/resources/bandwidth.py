"""Holds tasks to the network rate that the owner allows them.

As root by a program in the kernel (`rate_program`): exact, for tasks alone, and nothing waits but their packets.
Without root nobody tells whose a packet is, so the traffic of the whole machine counts, but for what is certainly its
owner's (`owners_traffic`): while it is above the rate, all of our processes are stopped until it has evened out. That
holds for the worst task too. Traffic within the machine counts in neither.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from computemesh import config
from computemesh.node_agent.monitor.inventory import outward
from computemesh.node_agent.platforms.linux.cgroups import OWN, ROOT, Group, remove_stale
from computemesh.node_agent.platforms.linux.ebpf_rate_limit import RateProgram
from computemesh.node_agent.platforms.processes import LINUX

logger = logging.getLogger("computemesh.node_agent")

ANY = float("inf")
SAVED_SECONDS = 0.5
"""Of unused rate, that may be used at once."""
CROWDED_SECONDS = 15.0
"""Tasks that are stopped for so long on end are not what uses the network."""
CROWDED_FALLS = 0.7
"""Part of the rate under which the owner's own traffic must fall before tasks run again."""


@dataclass(frozen=True, slots=True)
class Budget:
    """What may still be sent and received, as a debt in bits; above 0 it is too much."""

    debt: float = 0.0

    def after(self, bits: float, seconds: float, rate: float) -> Budget:
        """Return the budget after `bits` in `seconds` at `rate` bits per second."""
        return Budget(max(self.debt + bits - rate * seconds, -rate * SAVED_SECONDS))


def bytes_so_far() -> int:
    """Return what this machine's network cards have sent and received."""
    import psutil

    counters = psutil.net_io_counters(pernic=True)
    return sum(counters[name].bytes_sent + counters[name].bytes_recv for name in outward(counters))


class Traffic:
    """The traffic of one agent's workers. `rate` is in bits per second, sent and received together."""

    def __init__(
        self,
        read: Callable[[], int] | None = None,
        clock: Callable[[], float] = time.monotonic,
        root: Path = ROOT,
        own: Path = OWN,
    ) -> None:
        self._read, self._clock, self._root, self._own = read or bytes_so_far, clock, root, own
        self.rate = ANY
        self._program: RateProgram | None = None
        self._group: Path | None = None
        self._budget, self._looked = Budget(), (clock(), 0)
        self._stopped: float | None = None
        self._crowded, self._asked = False, (clock(), 0)

    def allow(self, rate: float) -> bool:
        """Allow another rate from now on; return whether it is another."""
        if rate == self.rate:
            return False
        self.rate = rate
        self._hold()
        return True

    # ------------------------------------------------------------ in the kernel

    def enclose(self, group: Group | None) -> Group | None:
        """Return a worker's `group`, with one of version 2 for its traffic where this agent may make one."""
        self.release()
        folders = group.folders if group is not None else ()
        self._group = next((folder for folder in folders if (folder / "cgroup.controllers").exists()), None)
        if self._group is None and LINUX and os.geteuid() == 0 and config.get("agent.cgroups"):
            with contextlib.suppress(OSError):
                self._group = self._made()
                folders = (*folders, self._group)
        self._hold()
        return Group(folders, group.paces if group is not None else False) if folders else None

    def _made(self) -> Path:
        path = next(line[3:] for line in self._own.read_text("ascii").splitlines() if line.startswith("0::"))
        # In a container the path is the host's, and what is mounted is our own part of it.
        places = [mounted / part for mounted in (self._root, self._root / "unified") for part in (path[1:], "")]
        parent = next((place for place in places if (place / "cgroup.controllers").exists()), None)
        if parent is None:
            raise FileNotFoundError("no control groups of version 2")
        remove_stale(parent)
        made = parent / f"computemesh-traffic-{os.getpid()}"
        made.mkdir(exist_ok=True)
        return made

    def _hold(self) -> None:
        if self._program is not None:
            self._program.allow(self.rate)
        elif self.rate != ANY and self._group is not None:
            try:
                self._program = RateProgram(self._group, self.rate)
            except OSError as error:
                logger.info("the kernel does not hold tasks to a network rate for us: %s", error)
                self._group = None
        if self.rate != ANY:
            how = "turns of running and resting" if self.by_turns else "the kernel"
            logger.info("tasks may send and receive %.3g Mbit/s, held by %s", self.rate / 1e6, how)

    def release(self) -> None:
        """Let go of the last worker's group."""
        if self._program is not None:
            self._program.close()
        self._program, self._group = None, None

    # ------------------------------------------------------------ by turns

    @property
    def by_turns(self) -> bool:
        """Whether our processes must be stopped now and then to hold the rate."""
        return self.rate != ANY and self._program is None

    def begin(self) -> None:
        """Count from now on."""
        self._budget, self._looked, self._stopped = Budget(), (self._clock(), self._read()), None

    def too_much(self) -> bool:
        """Return whether our processes are to stand still now."""
        if not self.by_turns:
            return False
        (then, before), now = self._looked, (self._clock(), self._read())
        self._looked = now
        self._budget = self._budget.after(8 * (now[1] - before), now[0] - then, self.rate)
        if self._budget.debt <= 0:
            self._stopped = None
        elif self._stopped is None:
            self._stopped = now[0]
        return self._stopped is not None

    def crowded(self) -> str:
        """Return in words that the machine's own programs use its network; empty when they do not."""
        (then, before), now = self._asked, (self._clock(), self._read() if self.by_turns else 0)
        self._asked = now
        if not self.by_turns:
            self._crowded = False
        elif self._crowded:
            self._crowded = 8 * (now[1] - before) > CROWDED_FALLS * self.rate * (now[0] - then)
        else:
            self._crowded = self._stopped is not None and now[0] - self._stopped > CROWDED_SECONDS
        if self._crowded:
            self._stopped = None
        return "its own programs use its network" if self._crowded else ""
