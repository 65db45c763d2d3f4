"""Runs the matrix multiplication benchmark in the background, and caches its result."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from computemesh.models.node import MatmulSpeed, NodeInfo
from computemesh.node_agent.monitor import matmul
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.platforms.processes import kill_tree
from computemesh.node_agent.resources.capacity import Capacity
from computemesh.node_agent.resources.manager import THREAD_VARIABLES, make_environment
from computemesh.security.credentials import write_private
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0
POLL_INTERVAL = 0.05
"""Seconds. The benchmark must stop within 250 ms of the owner's input."""
TIMEOUT = 120.0
CACHE_LIFETIME = 7 * 86400.0
"""Seconds after which a starting agent measures again, because other load may have lowered the result."""


class MatmulBenchmark:
    """Keeps `speed` up to date with the resources that the owner shares.

    Parameters
    ----------
    cache_file
        Stores the last result.
    get_resources
        Returns the node's current capacity and inventory.
    is_idle
        Returns whether the node is available and runs no tasks. Otherwise a measurement is cancelled and retried later.
    accounting
        Tracks the subprocess, so that its load does not count as the owner's and it is not killed as an orphan.
    """

    def __init__(
        self,
        cache_file: Path,
        get_resources: Callable[[], tuple[Capacity, NodeInfo]],
        is_idle: Callable[[], bool],
        accounting: ProcessAccounting,
    ) -> None:
        self._cache_file, self._get_resources = cache_file, get_resources
        self._is_idle, self._accounting = is_idle, accounting
        self._key = ""  # Describes the resources of the last completed or failed measurement.
        self.speed: MatmulSpeed | None = None

    async def run(self) -> None:
        """Call `update` periodically. Runs until cancelled."""
        while True:
            await self.update()
            await asyncio.sleep(CHECK_INTERVAL)

    async def update(self) -> None:
        """Load or measure the speed if the resources have changed. A failure is logged and not retried."""
        capacity, info = self._get_resources()
        cores = min(capacity.cpu.threads, capacity.cpu.quota)
        libraries = [(info.packages or {}).get(name) for name in ("numpy", "torch")]
        key = json.dumps([info.device, info.cpu_model, [gpu.name for gpu in info.gpus], cores, libraries])
        if key == self._key:
            return
        self.speed = self._load(key)
        if self.speed is None:
            try:
                self.speed = await self._measure(capacity, info, cores) if self._is_idle() else None
                if self.speed is None:
                    return
                write_private(self._cache_file, msgspec.json.encode({key: self.speed}))
            except (OSError, msgspec.DecodeError) as error:
                logger.warning("The matrix multiplication benchmark failed: %s", error)
        self._key = key

    def _load(self, key: str) -> MatmulSpeed | None:
        with log_and_suppress(OSError, msgspec.DecodeError):
            if self._cache_file.exists() and time.time() - self._cache_file.stat().st_mtime < CACHE_LIFETIME:
                return msgspec.json.decode(self._cache_file.read_bytes(), type=dict[str, MatmulSpeed]).get(key)
        return None

    async def _measure(self, capacity: Capacity, info: NodeInfo, cores: float) -> MatmulSpeed | None:
        """Return the speed, or None if the node stops being idle."""
        threads = math.ceil(cores)
        variables = make_environment(info.name, capacity) | dict.fromkeys(THREAD_VARIABLES, str(threads))
        with tempfile.TemporaryFile() as output:
            # An asyncio subprocess could be killed as an orphan before it is tracked.
            process = subprocess.Popen(  # noqa: ASYNC220
                [sys.executable, "-P", "-m", matmul.__name__, info.device, str(threads), str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**os.environ, **variables},
                start_new_session=True,  # The subprocess lowers the priority of its whole session.
            )
            self._accounting.track(process.pid)
            try:
                deadline = time.monotonic() + TIMEOUT
                while process.poll() is None:
                    if not self._is_idle():
                        return None
                    if time.monotonic() > deadline:
                        raise TimeoutError(f"it did not finish within {TIMEOUT:g} s")
                    await asyncio.sleep(POLL_INTERVAL)
            finally:
                if process.poll() is None:
                    kill_tree(process.pid)
                    await asyncio.to_thread(process.wait)
                self._accounting.untrack(process.pid)
            output.seek(0)
            text = output.read().decode(errors="replace").strip()
        results = [line for line in text.splitlines() if line.startswith("{")]
        if process.returncode or not results:
            raise ChildProcessError(f"exit code {process.returncode}: {text[-500:]}")
        logger.info("Matrix multiplication benchmark: %s", text)
        speed = msgspec.json.decode(results[-1], type=MatmulSpeed)
        # Tasks are throttled to a fractional share of cores, but the benchmark is not.
        return replace(speed, gflops=speed.gflops * cores / threads) if speed.device == "cpu" else speed
