"""Connects migration to the agent's allocations.

The *helper* is the root process that the migration service forks to run CRIU for one allocation.
A *container* isolates one migratable task (see `container.mounts`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

from computemesh.environments.builder import PreparedEnvironment
from computemesh.models.clusters import ClusterCredentials
from computemesh.models.workspace import AccessMode, is_inside
from computemesh.net.address import format_address
from computemesh.node_agent.allocations.allocation import Allocation
from computemesh.node_agent.allocations.manager import AllocationManager
from computemesh.node_agent.migration import MigrationError, compatibility, self_test
from computemesh.node_agent.migration.cluster import ClusterMigrations
from computemesh.node_agent.migration.container import mounts
from computemesh.node_agent.migration.container.environment import (
    CREDENTIALS_DIRECTORY,
    describe_environment,
    link_environment,
)
from computemesh.node_agent.migration.container.mounts import ContainerConfig
from computemesh.node_agent.migration.container.workspace import add_access, select_container_access
from computemesh.node_agent.migration.manager import MigrationManager
from computemesh.node_agent.migration.registry import AllocationHooks, ManagedProcess, NodeHooks
from computemesh.node_agent.platforms.linux.cgroups import lowers_priority
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.tree import ExternalProcesses
from computemesh.node_agent.worker.supervisor import get_python_variables
from computemesh.protocol.base import Message
from computemesh.protocol.worker import ProcessRequest
from computemesh.sandbox.layers import Sandbox, python_directories
from computemesh.sandbox.selection import configured_directories
from computemesh.security.cluster_credentials import save_cluster_credentials
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

SELF_TEST_TIMEOUT = 60.0
"""Seconds after which a worker starts without migration."""
INVENTORY_INTERVAL = 60.0
"""Seconds between reports of snapshots that may be obsolete."""
MIGRATION_START_TIMEOUT = 3.0
"""Seconds that an eviction or a preemption waits for the scheduler to start a migration."""
MIGRATION_TIMEOUT = 30.0
"""Seconds that an eviction or a preemption waits for all migrations."""


class MigrationIntegration:
    """Runs the agent's `MigrationManager`, and gives each new allocation migratable processes.

    Parameters
    ----------
    environments
        The directory of the users' environments.
    send_to_driver
        Returns False if the driver is disconnected.
    """

    def __init__(
        self,
        identity: Identity,
        resources: ResourceManager,
        allocations: AllocationManager,
        environments: Path,
        send_to_driver: Callable[[Message], bool],
        random: Random,
    ) -> None:
        self._resources, self._allocations, self._environments = resources, allocations, environments
        self._directory = identity.directory / "migration"
        self.manager = MigrationManager(identity, NodeHooks(send_to_driver, lambda: resources.bandwidth.rate), random)
        allocations.subscribe(self._attach)

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Run the self-test in the background, and accept migrations if it passes."""
        shutil.rmtree(self._directory, ignore_errors=True)
        startup = asyncio.create_task(self.manager.start(partial(self_test.run, self._resources.sandbox)))
        inventory = asyncio.create_task(self._report_inventory())
        try:
            yield
        finally:
            startup.cancel()
            inventory.cancel()
            await self.manager.close()

    async def _report_inventory(self) -> None:
        """Report the snapshots of clusters without an allocation. The driver does not announce when these stop."""
        while True:
            await asyncio.sleep(INVENTORY_INTERVAL)
            for cluster, migrations in self.manager.clusters.items():
                if self._allocations.get(cluster) is None:
                    migrations.snapshots.report_inventory()

    @property
    def available(self) -> bool:
        """Whether the self-test has passed and the node's limits allow migration."""
        resources = self._resources
        # Only root can add migratable tasks to the cgroup that enforces the CPU quota.
        escapes_quota = not resources.sandbox.root and resources.capacity.cpu.throttled
        # Duty cycling alternates SIGSTOP and SIGCONT, which could resume a process that now runs on another node.
        duty_cycling = resources.cpu_duty_cycling or resources.bandwidth.duty_cycling
        return bool(self.manager.port) and not escapes_quota and not duty_cycling

    @property
    def address(self) -> str:
        """The ``host:port`` for incoming transfers, or an empty string while the node accepts none.

        A node without workers also has an address, so that schedulers request slots on it for migratable tasks.
        """
        if not self.available or not self._resources.enabled.is_set():
            return ""
        hosts = (allocation.supervisor.host for allocation in self._allocations if allocation.tree.running)
        return format_address(next(hosts, socket.gethostname()), self.manager.port)

    def _attach(self, allocation: Allocation) -> None:
        # Unlike the cluster's ID, the name of the work directory is different for a retiring and a new allocation.
        directory = self._directory / allocation.tree.sandbox.work.name
        allocation.tree.external = MigratableProcesses(self, allocation, directory, self._environments)


class MigratableProcesses(ExternalProcesses):
    """Gives one allocation's migratable processes, which the helper starts, the limits and lifetime of its worker.

    `directory` is private to the agent, and exists while the allocation has a worker.
    """

    def __init__(self, node: MigrationIntegration, allocation: Allocation, directory: Path, environments: Path) -> None:
        self._node, self._allocation, self._tree = node, allocation, allocation.tree
        self._directory, self._environments = directory, environments
        self._credentials: ClusterCredentials | None = None
        self._migrations: ClusterMigrations | None = None
        self._tracked: set[int] = set()
        allocation.supervisor.subscribe(ProcessRequest, self._handle_request)

    def set_credentials(self, credentials: ClusterCredentials) -> None:
        """Give the migratable processes new credentials for their cluster."""
        self._credentials = credentials
        if self._migrations is not None:
            with log_and_suppress(OSError):
                share_credentials(self._directory, credentials)

    async def prepare(self) -> str:
        """Configure the containers for the next worker. Return its task directory, or ``""`` without migration."""
        await self.kill_all()  # The previous worker may have failed to start.
        with log_and_suppress(TimeoutError):
            async with asyncio.timeout(SELF_TEST_TIMEOUT):
                await self._node.manager.is_supported()
        environment = self._allocation.supervisor.environment
        if not self._node.available or environment is None:
            if self._node.manager.port:
                logger.info("Migration is disabled because the CPU or bandwidth limit needs duty cycling")
            return ""
        try:
            return await self._start(environment)
        except (MigrationError, OSError) as error:
            logger.warning("Migration is not available for the cluster %s: %s", self._allocation.cluster, error)
            await self.kill_all()
            return ""

    async def _start(self, environment: PreparedEnvironment) -> str:
        tree, supervisor, container = self._tree, self._allocation.supervisor, self._configure_container(environment)
        if self._credentials is not None:
            share_credentials(self._directory, self._credentials)
        self._migrations = self._node.manager.add_cluster(container.cluster)
        registry = self._migrations.registry
        registry.allocation = AllocationHooks(
            container=container,
            send_to_worker=supervisor.send,
            track=self._track,
            untrack=self._untrack,
            apply_limits=lambda pid: tree.resources.adopt(tree, pid, join_cgroup=registry.privileged),
            get_free_memory=tree.resources.get_free_memory,
            # The running worker can import the packages that are added later.
            list_packages=lambda: list_packages(supervisor.environment or environment, supervisor.libraries),
        )
        if tree.sandbox.root:
            return tree.sandbox.tasks
        # The helper creates the directory. The sandbox gets only this one, because the others belong to other users.
        await registry.run_in_thread(registry.get_helper().wait_until_ready)
        tree.sandbox = replace(tree.sandbox, migratable_tasks=str(Path(container.tasks_directory).parent))
        return container.tasks_directory

    def _configure_container(self, environment: PreparedEnvironment) -> ContainerConfig:
        resources, supervisor = self._tree.resources, self._allocation.supervisor
        container = configure_container(
            supervisor.base_sandbox.with_readable(environment.readable),
            environment,
            self._environments,
            self._directory,
            resources.environment,
            cluster=self._allocation.cluster,
            user=self._allocation.user,
            dedicated=resources.dedicated,
        )
        if supervisor.workspace is None:
            return container
        access = select_container_access(supervisor.workspace, container, privileged=self._tree.sandbox.root)
        # A task that has not asked to be migratable must not lose its files.
        lost = [item for item in access.select(AccessMode.NONE) if supervisor.workspace.provides(item.path)]
        supervisor.allows_migratable_default = not lost
        for directory in lost:
            logger.warning("Migratable tasks cannot use %s, because %s", directory.path, directory.reason)
        return add_access(container, access)

    def _track(self, pid: int) -> None:
        self._tracked.add(pid)
        self._tree.resources.accounting.track(pid)

    def _untrack(self, pid: int) -> None:
        self._tracked.discard(pid)
        self._tree.resources.accounting.untrack(pid)

    def _handle_request(self, message: ProcessRequest) -> None:
        if self._migrations is not None:
            self._migrations.handle_request(message)

    def _list_processes(self) -> list[ManagedProcess]:
        return [] if self._migrations is None else self._migrations.registry.list_processes()

    def get_roots(self) -> dict[str, int]:
        """Return the PID of each migratable process, by name."""
        return {process.name: process.pid for process in self._list_processes()}

    def get_tracked_roots(self) -> list[int]:
        """Return the PIDs of the helper, which is the parent of the migratable processes, and of snapshot writers."""
        return list(self._tracked)

    def get_paused(self) -> set[int]:
        """Return the PIDs of the processes that their user has paused."""
        return {process.pid for process in self._list_processes() if process.paused}

    def set_paused(self, name: str, paused: bool) -> None:
        """Pause or resume one process at its user's request."""
        if self._migrations is not None:
            self._migrations.registry.set_paused(name, paused)

    def set_throttled(self, throttled: bool) -> None:
        """Stop or continue the processes for one phase of a duty cycle. Migrations and snapshots continue."""
        if self._migrations is not None:
            self._migrations.registry.set_throttled(throttled)

    def suspend(self) -> None:
        """Suspend the migratable processes and abort running snapshots."""
        if self._migrations is not None:
            self._migrations.suspend()

    def resume(self) -> None:
        """Resume the migratable processes."""
        if self._migrations is not None:
            self._migrations.resume()

    def kill(self, pid: int) -> None:
        """Kill a process tree, through the helper if it belongs to another user."""
        (super().kill if self._migrations is None else self._migrations.kill)(pid)

    async def wait_until_drained(self) -> None:
        """Wait until the scheduler has migrated the processes, or until a timeout."""
        if self._migrations is not None:
            await self._migrations.wait_until_drained(MIGRATION_START_TIMEOUT, MIGRATION_TIMEOUT)

    async def kill_all(self) -> None:
        """Kill the migratable processes and abort their migrations. Their snapshots remain."""
        migrations, self._migrations = self._migrations, None
        self._tree.sandbox = replace(self._tree.sandbox, migratable_tasks="")
        if migrations is not None:
            await migrations.kill_all()
        shutil.rmtree(self._directory, ignore_errors=True)


def configure_container(
    sandbox: Sandbox,
    environment: PreparedEnvironment,
    cache: Path,
    directory: Path,
    variables: dict[str, str],
    *,
    cluster: str,
    user: str,
    dedicated: bool,
) -> ContainerConfig:
    """Configure the containers of an allocation. See `mounts.configure_container` for the parameters.

    `cache` is the directory of the users' environments. `variables` are added to those of the sandbox.
    """
    python = environment.python
    relocated = describe_environment(python, environment.readable, environment.pythonpath, environment.built, cache)
    relocated = link_environment(relocated, python, mounts.runtime_files(directory))
    if environment.built:
        # Tasks do not need the agent's own Python, and nodes on which its path differs could not exchange them.
        own, needed = python_directories(), (*environment.readable, *configured_directories("read"))
        readable = [path for path in sandbox.readable if is_inside(path, needed) or not is_inside(path, own)]
        sandbox = replace(sandbox, readable=tuple(readable))
    return mounts.configure_container(
        sandbox,
        relocated,
        directory,
        {**sandbox.environment(os.environ), **variables, **get_python_variables(environment)},
        cluster=cluster,
        user=user,
        dedicated=dedicated,
        lower_priority=lowers_priority(),
    )


def list_packages(environment: PreparedEnvironment, libraries: Iterable[str] = ()) -> dict[str, str]:
    """Return the versions of the packages that a task can import, without reading files that its user controls.

    `libraries` are the directories with the administrators' packages. Their names identify their contents.
    """
    origin = {"the environment": "built for the cluster" if environment.built else "the agent's own"}
    pinned = {package.name: package.version for package in environment.spec.packages}
    shared = {f"the library set {Path(directory).name}": "installed" for directory in libraries}
    return origin | pinned | shared | ({} if environment.built else compatibility.list_packages())


def share_credentials(directory: Path, credentials: ClusterCredentials) -> None:
    """Write a cluster's credentials to where the containers of `directory` read them. Raise `OSError` on failure."""
    staging, target = directory / "staging", mounts.runtime_files(directory) / CREDENTIALS_DIRECTORY
    save_cluster_credentials(staging, credentials)
    target.mkdir(exist_ok=True)
    target.chmod(0o755)
    for file in staging.iterdir():
        file.chmod(0o644)  # Tasks run under another user ID.
        file.replace(target / file.name)
