"""The disk limit of builds. Build scripts are untrusted, and write outside the scratch directory of their sandbox."""

from __future__ import annotations

import asyncio
import shutil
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
SCAN_THRESHOLD = 0.05
"""The size of a build is measured each time the free space drops by this fraction of the limit."""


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
        size = _SizeLimit(writable)
        run = asyncio.create_task(
            self._run(user, command, writable=writable, readable=readable, variables=variables, on_output=on_output)
        )
        # A scan can take long, so the free space is checked separately.
        tasks = [run, asyncio.create_task(size.watch()), asyncio.create_task(_watch_free_space(writable))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            task.result()
        await size.check()
        return run.result()


class _SizeLimit:
    """Measures directories after the free space has dropped. A scan takes a third of the time of a cached build."""

    def __init__(self, directories: Sequence[Path]) -> None:
        self._directories = directories
        self._limit = max(config.get_bytes("environments.cache-size"), MIN_BUILD_SIZE)
        self._most_free = self._get_free_space()
        """The highest free space since the last scan, in bytes."""

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            await self.check()

    async def check(self) -> None:
        free = self._get_free_space()
        self._most_free = max(self._most_free, free)
        if self._most_free - free < SCAN_THRESHOLD * self._limit:
            return
        if (size := await asyncio.to_thread(sum, map(measure_size, self._directories))) > self._limit:
            raise DiskLimitError(
                f"The build used {format_size(size)} of disk space, above its limit of {format_size(self._limit)}. "
                "Exclude large packages, or raise computemesh.environments.cache-size on this machine."
            )
        self._most_free = free

    def _get_free_space(self) -> int:
        return sum(shutil.disk_usage(directory).free for directory in self._directories)


async def _watch_free_space(directories: Sequence[Path]) -> None:
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        for directory in directories:
            if (free := shutil.disk_usage(directory).free) < MIN_FREE_DISK:
                raise DiskLimitError(
                    f"The build was cancelled because only {format_size(free)} of disk space is left. "
                    "Free some space on this machine, or exclude large packages."
                )
