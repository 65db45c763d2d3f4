"""Connects the migration manager to the worker and to the resource manager.

The *helper* is the root process that the migration service forks to run CRIU for this agent.
`manager.unprivileged` means that the agent itself does not run as root.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from random import Random

from computemesh.node_agent.migration import self_test
from computemesh.node_agent.migration.container.mounts import (
    INIT_COMMAND,
    ContainerConfig,
    configure_container,
    get_worker_tasks_path,
    kill_orphans,
)
from computemesh.node_agent.migration.manager import MigrationManager
from computemesh.node_agent.migration.registry import AgentHooks
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.platforms.linux.cgroups import lowers_priority
from computemesh.node_agent.resources.manager import ExternalProcesses, ResourceManager
from computemesh.node_agent.worker.supervisor import WorkerSupervisor
from computemesh.protocol.base import Message
from computemesh.protocol.worker import ProcessRequest
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

SELF_TEST_TIMEOUT = 60.0
"""Seconds after which the worker starts without migration."""


class MigrationIntegration(ExternalProcesses):
    """Gives migratable task processes, which the privileged helper starts, the limits and lifetime of the worker."""

    def __init__(
        self,
        identity: Identity,
        resources: ResourceManager,
        supervisor: WorkerSupervisor,
        accounting: ProcessAccounting,
        send_to_driver: Callable[[Message], bool],
        random: Random,
    ) -> None:
        self._identity, self._resources = identity, resources
        self._container: ContainerConfig | None = None
        hooks = AgentHooks(
            get_container=lambda: self._container,
            get_host=lambda: supervisor.host,
            send_to_driver=send_to_driver,
            send_to_worker=supervisor.send,
            track=accounting.track,
            untrack=accounting.untrack,
            apply_limits=lambda pid: resources.adopt(pid, join_cgroup=not self.manager.unprivileged),
            get_free_memory=resources.get_free_memory,
            get_rate_limit=lambda: resources.bandwidth.rate,
        )
        self.manager: MigrationManager = MigrationManager(identity, hooks, random)
        supervisor.subscribe(ProcessRequest, self.manager.handle_message)

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Run the self-test in the background, and accept migrations if it passes."""
        startup = asyncio.create_task(self.manager.start(partial(self_test.run, self._resources.sandbox)))
        try:
            yield
        finally:
            startup.cancel()
            await self.manager.close()

    async def prepare(self) -> str:
        """Configure the container for the next worker. Return its task directory, or ``""`` without migration."""
        resources = self._resources
        if await self._is_available():
            directory, user = self._identity.directory / "container", self.manager.task_uid
            container = configure_container(
                resources.sandbox, directory, user, os.environ, resources.dedicated, INIT_COMMAND, lowers_priority()
            )
            self._container = replace(container, environment={**container.environment, **resources.environment})
        return get_worker_tasks_path(self._container, resources.sandbox)

    async def _is_available(self) -> bool:
        supported, resources = False, self._resources
        with log_and_suppress(TimeoutError):
            async with asyncio.timeout(SELF_TEST_TIMEOUT):
                supported = await self.manager.is_supported()
        # Only root can add migratable tasks to the cgroup that enforces the CPU quota.
        escapes_quota = self.manager.unprivileged and resources.allocation.cpu.throttled
        if supported and (escapes_quota or resources.cpu_duty_cycling or resources.bandwidth.duty_cycling):
            # Duty cycling alternates SIGSTOP and SIGCONT, which could resume a process that now runs on another node.
            logger.info("Migration is disabled because the CPU or bandwidth limit needs duty cycling")
            return False
        return supported

    def get_roots(self) -> dict[str, int]:
        """Return the PID of each migratable process, by name."""
        return {process.name: process.pid for process in self.manager.registry.list_processes()}

    def suspend(self) -> None:
        """Suspend the migratable processes and abort running snapshots."""
        self.manager.suspend()

    def resume(self) -> None:
        """Resume the migratable processes."""
        self.manager.resume()

    def kill(self, pid: int) -> None:
        """Kill a process tree, through the privileged helper if it belongs to another user."""
        self.manager.kill(pid)

    def kill_stale(self) -> None:
        """Kill the migratable processes of a crashed agent."""
        kill_orphans(self._resources.sandbox.work / "tasks")

    async def kill_all(self) -> None:
        """Kill the migratable processes and abort their migrations."""
        self._container = None
        await self.manager.kill_all()
