"""Gives each user's schedulers and environment builds their own sandbox on the driver's machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from computemesh import config
from computemesh.driver.clusters.limits import find_violations
from computemesh.driver.clusters.process import create_work_directory, read_lines, remove_work_directory
from computemesh.environments.builder import EnvironmentBuildError
from computemesh.sandbox.scheduler import ISOLATING_LAYERS, SchedulerSandbox
from computemesh.sandbox.users import SandboxUsers, change_owner

PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")
CHECK_INTERVAL = 0.5
"""Seconds between checks of a build's resource usage."""


class SchedulerSandboxes:
    """Derives the sandboxes of users from `template`. A driver that runs as root gives each user a separate user ID."""

    def __init__(self, template: SchedulerSandbox, users: SandboxUsers) -> None:
        self.template, self._users = template, users

    @property
    def isolating(self) -> bool:
        """Whether a scheduler is unable to read the files of the driver and of other schedulers."""
        return self.template.layer in ISOLATING_LAYERS

    def get(self, user: str, readable: Sequence[str] = (), writable: Sequence[str] = ()) -> SchedulerSandbox:
        """Return the sandbox of `user`, with access to further directories."""
        template = self.template
        uid = None if template.user is None else self._users.get_uid(user, template.user)
        return replace(template, user=uid, readable=(*template.readable, *readable), writable=tuple(writable))

    async def run_build(
        self,
        user: str,
        command: Sequence[str],
        *,
        writable: Sequence[Path],
        readable: Sequence[Path],
        variables: Mapping[str, str],
        on_output: Callable[[str], None],
    ) -> int:
        """Run a command of an environment build, and return its exit status. Implements `CommandRunner`.

        Raises
        ------
        EnvironmentBuildError
            If the command exceeded ``clusters.scheduler-memory``.
        """
        sandbox = self.get(user, [str(path) for path in readable], [str(path) for path in writable])
        if sandbox.user is not None:
            for directory in writable:
                await asyncio.to_thread(change_owner, directory, sandbox.user)
        proxies = {name: value for name, value in os.environ.items() if name.upper() in PROXY_VARIABLES}
        work = create_work_directory()
        try:
            sandbox = replace(sandbox, installs=True).with_work(work)
            process = sandbox.popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            limit = asyncio.create_task(_enforce_limit(process.pid, work))
            try:
                sandbox.release(process, {**proxies, **variables})
                async for line in read_lines(process.stdout):
                    on_output(line)
                status = await asyncio.to_thread(process.wait)
                if limit.done():
                    raise EnvironmentBuildError(
                        f"The build was killed on the driver with {limit.result()}. "
                        "Install the package from a wheel, or ask an administrator to raise the limit."
                    )
                return status
            finally:
                limit.cancel()
                _kill_group(process.pid)
                await asyncio.to_thread(process.wait)
        finally:
            await asyncio.to_thread(remove_work_directory, work)


async def _enforce_limit(group: int, work: Path) -> str:
    """Kill a build when it exceeds the limit of a scheduler, and return the reason."""
    limit = config.get_bytes("clusters.scheduler-memory")
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        if violations := await asyncio.to_thread(find_violations, {group: work}, limit):
            _kill_group(group)
            return violations[group]


def _kill_group(group: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signal.SIGKILL)
