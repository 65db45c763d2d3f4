"""The disk limit of builds. Build scripts are untrusted, and write outside the scratch directory of their sandbox."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from computemesh import config
from computemesh.environments.installer import CommandRunner, EnvironmentBuildError
from computemesh.utils.directories import measure_size
from computemesh.utils.formatting import format_size

CHECK_INTERVAL = 0.5
"""Seconds between checks of the free disk space."""
MIN_FREE_DISK = 200_000_000
MIN_BUILD_SIZE = 1_000_000_000
"""Bytes that a build may use even if the cache is smaller. A cache size of 0 only disables caching."""


class DiskLimitError(EnvironmentBuildError):
    """A build has used too much disk space."""


class DiskLimitedRunner:
    """A `CommandRunner` that raises `DiskLimitError` if the writable directories exceed the cache or fill the disk."""

    def __init__(self, run: CommandRunner) -> None:
        self._run = run

    async def __call__(
        self,
        user: str,
        command: Sequence[str],
        *,
        writable: Sequence[Path],
        readable: Sequence[Path],
        variables: Mapping[str, str],
        on_output: Callable[[str], None],
    ) -> int:
        """Run a command, and cancel it when it exceeds a limit."""
        run = asyncio.create_task(
            self._run(user, command, writable=writable, readable=readable, variables=variables, on_output=on_output)
        )
        # A scan can take long, so the free space is checked separately.
        tasks = [run, asyncio.create_task(_watch_size(writable)), asyncio.create_task(_watch_free_space(writable))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            task.result()
        await _check_size(writable)
        return run.result()


async def _check_size(directories: Sequence[Path]) -> None:
    limit = max(config.get_bytes("environments.cache-size"), MIN_BUILD_SIZE)
    if (size := await asyncio.to_thread(sum, map(measure_size, directories))) > limit:
        raise DiskLimitError(
            f"The build used {format_size(size)} of disk space, above its limit of {format_size(limit)}. "
            "Exclude large packages, or raise computemesh.environments.cache-size on this machine."
        )


async def _watch_size(directories: Sequence[Path]) -> None:
    duration = 0.0
    while True:
        await asyncio.sleep(max(CHECK_INTERVAL, 10 * duration))  # Scans take at most a tenth of a core.
        start = time.monotonic()
        await _check_size(directories)
        duration = time.monotonic() - start


async def _watch_free_space(directories: Sequence[Path]) -> None:
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        for directory in directories:
            if (free := shutil.disk_usage(directory).free) < MIN_FREE_DISK:
                raise DiskLimitError(
                    f"The build was cancelled because only {format_size(free)} of disk space is left. "
                    "Free some space on this machine, or exclude large packages."
                )
