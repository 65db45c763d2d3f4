"""Limits the network bandwidth of tasks. Loopback traffic does not count.

As root, an eBPF program on the tasks' cgroup limits exactly their packets. Without root, packets cannot be attributed
to processes, so the whole machine's traffic counts: the tasks are stopped until its average is back at the limit.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from computemesh import config
from computemesh.node_agent.monitor.inventory import filter_external_interfaces
from computemesh.node_agent.platforms.linux.cgroups import CGROUP_ROOT, PROC_CGROUP, Cgroup, remove_stale
from computemesh.node_agent.platforms.linux.ebpf_rate_limit import EbpfRateLimiter
from computemesh.node_agent.platforms.processes import LINUX
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

MAX_BURST = 0.5
"""Seconds of unused bandwidth that can accumulate."""
OWNER_TRAFFIC_DELAY = 15.0
"""Seconds. If the limit is still exceeded after tasks were stopped for this long, the traffic is the owner's."""
OWNER_IDLE_FRACTION = 0.7
"""The owner's traffic must fall below this fraction of the limit before tasks run again."""


def update_debt(debt: float, bits: float, seconds: float, rate: float) -> float:
    """Return a token bucket's deficit after `bits` were transferred in `seconds`. A positive value exceeds `rate`."""
    return max(debt + bits - rate * seconds, -rate * MAX_BURST)


def _read_interface_bytes() -> int:
    counters = psutil.net_io_counters(pernic=True)
    return sum(counters[name].bytes_sent + counters[name].bytes_recv for name in filter_external_interfaces(counters))


def _create_traffic_cgroup() -> Path:
    # The entry for cgroup v2 is "0::/PATH".
    path = next((line[3:] for line in PROC_CGROUP.read_text("ascii").splitlines() if line.startswith("0::")), None)
    if path is None:
        raise FileNotFoundError(f"{PROC_CGROUP} has no entry for cgroup v2")
    # In a container, the path is the host's and only the container's subtree is mounted.
    for parent in (mount / subpath for mount in (CGROUP_ROOT, CGROUP_ROOT / "unified") for subpath in (path[1:], "")):
        if (parent / "cgroup.controllers").exists():
            remove_stale(parent)
            directory = parent / f"computemesh-traffic-{os.getpid()}"
            directory.mkdir(exist_ok=True)
            return directory
    raise FileNotFoundError("cgroup v2 is not mounted")


class BandwidthLimiter:
    """Enforces `rate`, in bits per second, on the sum of sent and received traffic."""

    def __init__(
        self, read_bytes: Callable[[], int] = _read_interface_bytes, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._read_bytes, self._clock = read_bytes, clock  # `read_bytes` returns the machine's total traffic so far.
        self.rate = math.inf
        self._program: EbpfRateLimiter | None = None
        self._cgroup: Path | None = None
        self._debt = 0.0  # Bits transferred in excess of the limit.
        self._exceeded_since: float | None = None
        self._owner_active = False
        self._last_reading = self._last_owner_reading = (clock(), 0)

    @property
    def duty_cycling(self) -> bool:
        """Whether the limit must be enforced by stopping the processes."""
        return self.rate != math.inf and self._program is None

    def set_rate(self, rate: float) -> bool:
        """Set the limit and return whether it changed."""
        if rate == self.rate:
            return False
        self.rate = rate
        self._apply_rate()
        return True

    def attach(self, group: Cgroup | None) -> Cgroup | None:
        """Move the limit to `group` and return the group. eBPF needs cgroup v2, so one is added if necessary."""
        if self._program is not None:
            self._program.close()
            self._program = None
        directories = group.directories if group is not None else ()
        self._cgroup = next((path for path in directories if (path / "cgroup.controllers").exists()), None)
        if self._cgroup is None and LINUX and os.geteuid() == 0 and config.get("agent.cgroups"):
            with log_and_suppress(OSError):
                self._cgroup = _create_traffic_cgroup()
                directories = (*directories, self._cgroup)
        self._apply_rate()
        return Cgroup(directories, group is not None and group.has_quota) if directories else None

    def _apply_rate(self) -> None:
        if self._program is not None:
            self._program.set_rate(self.rate)
        elif self.rate != math.inf and self._cgroup is not None:
            try:
                self._program = EbpfRateLimiter(self._cgroup, self.rate)
            except OSError as error:
                logger.info("Cannot load the eBPF bandwidth limiter: %s", error)
                self._cgroup = None
        if self.rate != math.inf:
            method = "duty cycling" if self.duty_cycling else "eBPF"
            logger.info("Limiting bandwidth to %.3g Mbit/s with %s", self.rate / 1e6, method)

    def reset(self) -> None:
        """Disregard all earlier traffic."""
        self._debt, self._exceeded_since = 0.0, None
        self._last_reading = self._clock(), self._read_bytes()

    def is_exceeded(self) -> bool:
        """Count the traffic since the last call and return whether the processes must be stopped."""
        if not self.duty_cycling:
            return False
        last_time, last_total = self._last_reading
        now, total = self._last_reading = self._clock(), self._read_bytes()
        self._debt = update_debt(self._debt, 8 * (total - last_total), now - last_time, self.rate)
        if self._debt <= 0:
            self._exceeded_since = None
        elif self._exceeded_since is None:
            self._exceeded_since = now
        return self._exceeded_since is not None

    def detect_owner_traffic(self) -> str:
        """Return a reason to treat the machine as in use if the owner's traffic fills the limit, else ``""``."""
        last_time, last_total = self._last_owner_reading
        now, total = self._last_owner_reading = self._clock(), self._read_bytes() if self.duty_cycling else 0
        if not self.duty_cycling:
            self._owner_active = False
        elif self._owner_active:
            self._owner_active = 8 * (total - last_total) > OWNER_IDLE_FRACTION * self.rate * (now - last_time)
        else:
            self._owner_active = self._exceeded_since is not None and now - self._exceeded_since > OWNER_TRAFFIC_DELAY
        if self._owner_active:
            self._exceeded_since = None
        return "the owner's programs are using the network" if self._owner_active else ""
