"""The pool of task processes that have run a task and wait for another one, with their modules still imported.

All tasks of a worker belong to one user's cluster, so any of them may share a process.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.executors.process.pool import ForkedProcess
from computemesh.node_agent.monitor.accounting import read_pss
from computemesh.node_agent.platforms.processes import get_peak_memory

IDLE_MEMORY_FRACTION = 0.25
"""Share of the worker's memory limit that its idle processes may hold together."""
IDLE_TIMEOUT = 600.0  # seconds
GRACE_PERIOD = 1.0
"""Seconds for which any process waits, so that a series of tasks can keep a GPU or much memory."""
GPU_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/dxg")


@dataclass(frozen=True, slots=True)
class Footprint:
    """The resources of an idle process. `memory` is in bytes."""

    memory: int
    holds_gpu: bool


def select_expired(idle: Sequence[tuple[float, Footprint]], memory_limit: int) -> list[int]:
    """Return the indices of the processes to kill, given each one's idle seconds and footprint.

    The most recently used processes stay, as far as they fit into `memory_limit` bytes.
    """
    expired = []
    for index, (seconds, footprint) in sorted(enumerate(idle), key=lambda item: item[1][0]):
        if seconds > IDLE_TIMEOUT or footprint.holds_gpu or footprint.memory > memory_limit:
            expired.append(index)
        else:
            memory_limit -= footprint.memory
    return expired


def measure_footprint(pid: int) -> Footprint:
    """Return the resources that a process holds. GPUs are detected only on Linux."""
    holds_gpu = False
    with contextlib.suppress(OSError):
        holds_gpu = any(str(link.readlink()).startswith(GPU_DEVICES) for link in Path(f"/proc/{pid}/fd").iterdir())
    return Footprint(read_pss(pid) or get_peak_memory(pid), holds_gpu)


@dataclass(slots=True, eq=False)
class _IdleProcess:
    process: ForkedProcess
    since: float
    footprint: Footprint | None = None


class ReusePool:
    """Holds used processes. A background thread keeps the idle ones within `memory_limit` bytes."""

    def __init__(self, memory_limit: int) -> None:
        self.memory_limit = memory_limit
        self._lock = threading.Lock()
        self._idle: list[_IdleProcess] = []
        self._closed = threading.Event()
        threading.Thread(target=self._expire_periodically, name="computemesh-reuse-pool", daemon=True).start()

    def acquire(self) -> ForkedProcess | None:
        """Return the most recently used process, which most likely has the right imports, or None."""
        with self._lock:
            while self._idle:
                process = self._idle.pop().process
                if not process.exited.is_set():
                    return process
                process.close()
        return None

    def release(self, process: ForkedProcess) -> None:
        """Make `process` available to the next task."""
        with self._lock:
            if not self._closed.is_set():
                self._idle.append(_IdleProcess(process, time.monotonic()))
                return
        process.close()

    def list_pids(self) -> list[int]:
        """Return the PIDs of the idle processes."""
        return [idle.process.pid for idle in tuple(self._idle)]

    def close(self) -> None:
        """Kill the idle processes, and any that are released later."""
        self._closed.set()
        while (process := self.acquire()) is not None:
            process.close()

    def _expire_periodically(self) -> None:
        while not self._closed.wait(GRACE_PERIOD):
            now = time.monotonic()
            candidates = [idle for idle in tuple(self._idle) if now - idle.since >= GRACE_PERIOD]
            states = []
            for idle in candidates:
                idle.footprint = idle.footprint or measure_footprint(idle.process.pid)
                states.append((now - idle.since, idle.footprint))
            with self._lock:
                for index in select_expired(states, self.memory_limit):
                    if candidates[index] in self._idle:  # A task may have acquired it during the measurement.
                        self._idle.remove(candidates[index])
                        candidates[index].process.close()
