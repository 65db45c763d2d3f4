"""Creates and removes allocations as the driver requests, and divides the node's slots among them."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from computemesh.environments.builder import EnvironmentBuilder
from computemesh.models.clusters import AllocationStatus
from computemesh.models.environment import Package
from computemesh.models.node import TaskAllowlist
from computemesh.node_agent.allocations.allocation import Allocation
from computemesh.node_agent.allocations.builds import BuildRunner
from computemesh.node_agent.allocations.library import LibraryManager
from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.allocations.slots import (
    SlotClaim,
    SlotHolder,
    get_grace_period,
    get_usable_slots,
    select_blockers,
)
from computemesh.node_agent.batch.files import DriverTransfers
from computemesh.node_agent.batch.job import NodeServices
from computemesh.node_agent.batch.manager import BatchHooks, BatchManager
from computemesh.node_agent.inference.manager import ModelManager
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.worker.supervisor import WorkerHooks, WorkerSupervisor
from computemesh.node_agent.workspace.support import WorkspaceSupport
from computemesh.policy.model import Policy
from computemesh.protocol.agent import ConfigureAllocation, LibraryReport, SetAllocations
from computemesh.protocol.base import NodeEvent
from computemesh.protocol.worker import SetTaskDefaults
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

MAX_PREEMPTED_CLUSTERS = 1000
MIN_HEARTBEAT_INTERVAL = 0.05
"""Seconds between heartbeats that report changes. Workers and builds cause changes, and must not flood the driver."""


@dataclass(frozen=True, slots=True)
class AllocationHooks:
    """The other parts of the agent that allocations use."""

    report: Callable[[NodeEvent], None]  # Sends an event to the driver.
    send_heartbeat: Callable[[], None]
    fetch_wheel: Callable[[str, Package, Path], Awaitable[None]]  # Takes the user and the destination.
    worker_log: OutputLog
    report_library: Callable[[LibraryReport], object] = lambda report: None


class AllocationManager:
    """The allocations on this node. Iterating yields all of them, including those whose workers are retiring.

    Parameters
    ----------
    environments
        The directory for the users' environments.
    cuda
        The newest CUDA version that the node's GPU driver supports.
    """

    def __init__(
        self,
        resources: ResourceManager,
        sandboxes: SandboxFactory,
        environments: Path,
        cuda: tuple[int, int],
        hooks: AllocationHooks,
        random: Random,
        workspaces: WorkspaceSupport,
        batch_hooks: BatchHooks,
    ) -> None:
        self._resources, self._sandboxes, self._cuda, self._hooks = resources, sandboxes, cuda, hooks
        self._random, self._workspaces = random, workspaces
        self._builds = BuildRunner(resources, sandboxes, self._count_build_slots)
        self.builder = EnvironmentBuilder(environments, self._builds, hooks.fetch_wheel)
        self.library = LibraryManager(self.builder, resources.enabled, self, hooks.report_library)
        transfers = DriverTransfers(batch_hooks.get_identity, resources)
        services = NodeServices(resources, sandboxes, self.builder, transfers, cuda, batch_hooks.images)
        self.models = ModelManager(services, batch_hooks.models, batch_hooks.send, self._count_engine_slots)
        self.batch = BatchManager(services, batch_hooks, self.models, self.update)
        self.accepts_new = True
        """Whether new allocations are created. This is false during an eviction."""
        self._active: dict[str, Allocation] = {}
        self._tasks: dict[Allocation, asyncio.Task[None]] = {}
        self._removals: dict[Allocation, asyncio.Task[None]] = {}
        self._listeners: list[Callable[[Allocation], None]] = []
        self._users: tuple[str, ...] | None = None
        self._task_defaults = SetTaskDefaults()
        self._grace_period = 0.0
        self._at_quota: tuple[str, ...] = ()
        self._blocking_since: dict[str, float] = {}
        self._preemptions: dict[str, int] = {}
        """By cluster or job. A count outlives its allocation, which can end while the cluster waits for its turn."""
        self._reported: tuple[AllocationStatus, ...] = ()
        self._last_heartbeat = float("-inf")
        self._heartbeat: asyncio.TimerHandle | None = None
        with log_and_suppress(OSError):  # The start of each worker reports the error.
            sandboxes.remove_stale()

    def __iter__(self) -> Iterator[Allocation]:
        return iter(list(self._tasks))

    def __len__(self) -> int:
        return len(self._tasks)

    @property
    def is_empty(self) -> bool:
        """Whether the node has neither workers nor batch tasks."""
        return not self._tasks and self.batch.is_empty

    def get(self, cluster: str) -> Allocation | None:
        """Return the allocation of a cluster, unless the driver has removed it."""
        return self._active.get(cluster)

    def subscribe(self, listener: Callable[[Allocation], None]) -> None:
        """Pass each new allocation to `listener`, before its worker starts."""
        self._listeners.append(listener)

    @property
    def running_tasks(self) -> int:
        """The number of running tasks of all clusters and batch jobs."""
        return sum(allocation.supervisor.running_tasks for allocation in self) + len(self.batch.attempts)

    def describe(self) -> tuple[AllocationStatus, ...]:
        """Return the statuses for the next heartbeat."""
        return tuple(allocation.describe() for allocation in self._active.values())

    def configure(self, message: ConfigureAllocation) -> None:
        """Create or update an allocation. Refuse a user whom the owner's policy excludes."""
        cluster = message.credentials.cluster
        if not self._is_allowed(message.user):
            logger.warning("Refusing the cluster %s: the policy excludes the user %s", cluster, message.user)
            return
        if cluster not in self._active and self.accepts_new:
            try:
                self._create(message)
            except OSError as error:
                logger.warning("Cannot create a sandbox for the cluster %s: %s", cluster, error)
        if (allocation := self.get(cluster)) is not None:
            allocation.configure(message)
        self.update()

    def set_slots(self, message: SetAllocations) -> None:
        """Apply the granted slots, and remove the allocations that are not listed."""
        self._grace_period, self._at_quota = message.grace_period, message.at_quota
        self.batch.set_grants(message.batch_slots)
        for allocation in self:
            if allocation.cluster in message.stopped:
                self._remove(allocation, retire=False)
            elif allocation.cluster not in message.slots:
                self._remove(allocation, retire=True)
            elif allocation not in self._removals:
                allocation.granted = message.slots[allocation.cluster]
        self.update()

    def apply_policy(self, allowlist: TaskAllowlist, migratable: bool) -> None:
        """Stop the allocations of users that `allowlist` excludes, and set how tasks run by default."""
        self._users = allowlist.users
        self.batch.apply_policy(allowlist)
        self._task_defaults = SetTaskDefaults(migratable=migratable, processes=allowlist.allows_executor("process"))
        for allocation in self:
            allocation.supervisor.set_task_defaults(self._task_defaults)
            if not self._is_allowed(allocation.user):
                self._remove(allocation, retire=False)
        self.update()

    def apply_model_policy(self, policy: Policy) -> None:
        """Apply the owner's limits for language models, and requeue the requests to excluded ones."""
        self.models.apply_policy(policy)
        self.batch.interrupt_models("The node's policy no longer allows the model.", keep=self.models.is_allowed)

    def update(self) -> None:
        """Hand over free slots, preempt tasks that have exceeded the grace period, and report changes."""
        capacity, now = self._resources.capacity.cpu.threads, time.monotonic()
        # A cluster can have a retiring allocation and a new one, so the keys are the unique work directories.
        allocations: dict[str, SlotHolder] = {allocation.tree.sandbox.work.name: allocation for allocation in self}
        allocations |= {allocation.cluster: allocation for allocation in self.batch.allocations.values()}
        claims = {
            key: SlotClaim(item.granted, item.occupied_slots, item.cluster in self._at_quota)
            for key, item in allocations.items()
        }
        for key, slots in get_usable_slots(capacity, claims).items():
            allocations[key].set_slots(slots)
        retiring = [key for key, item in allocations.items() if item.preempting or item in self._removals]
        # Suspended tasks cannot finish, so the grace period starts again afterward.
        blockers = select_blockers(capacity, claims, retiring) if self._resources.enabled.is_set() else []
        self._blocking_since = {key: self._blocking_since.get(key, now) for key in blockers}
        for key, since in self._blocking_since.items():
            workload = allocations[key].workload
            if now - since >= get_grace_period(self._grace_period, self._preemptions.get(workload, 0)):
                self._preemptions[workload] = self._preemptions.pop(workload, 0) + 1
                if len(self._preemptions) > MAX_PREEMPTED_CLUSTERS:
                    del self._preemptions[next(iter(self._preemptions))]
                allocations[key].preempt()
        self._update_batch_claim()
        self._builds.update_slots()
        self.models.update_slots()
        self.library.update()
        self._report_changes()

    async def check_addresses(self) -> bool:
        """Restart the workers whose IP addresses are gone. Return False if the check must be repeated."""
        return all(await asyncio.gather(*(allocation.supervisor.check_address() for allocation in self)))

    def suspend(self) -> None:
        """Suspend all tasks and builds at once, and ask the workers to requeue their pending tasks."""
        self._resources.enabled.clear()
        for allocation in self:
            allocation.supervisor.suspend()
        self._resources.suspend()
        self._update_batch_claim()
        # A suspended model would keep its memory, and a waiting client would get no answer.
        self.batch.interrupt_models("The node's owner needs the machine.")
        self.models.unload()
        self.library.update()

    async def finish_suspend(self) -> None:
        """Suspend the workers themselves when they have requeued their tasks."""
        await asyncio.gather(*(allocation.supervisor.finish_suspend() for allocation in self))

    def resume(self) -> None:
        """Resume all processes, and allow workers and builds to start."""
        self._resources.resume()
        for allocation in self:
            allocation.supervisor.resume()
        self.models.notify()
        self._update_batch_claim()
        self.library.update()

    async def wait_until_drained(self) -> None:
        """Wait until the schedulers have migrated the tasks that can migrate, or until a timeout."""
        await asyncio.gather(*(allocation.tree.external.wait_until_drained() for allocation in self))

    async def evict(self, sync: Callable[[], Awaitable[None]]) -> None:
        """Discard all allocations. `sync` reports that to the driver before the workers are killed."""
        self._active.clear()
        self.library.interrupt()
        await self.batch.close("The node's owner needs the machine.")
        await sync()
        for allocation in self:
            self._remove(allocation, retire=False)
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def stop(self) -> None:
        """Give the running tasks a short time to finish, and then stop all workers and builds."""
        self.accepts_new = False
        await self.batch.close("The node left the mesh.")
        await asyncio.gather(*(allocation.supervisor.stop(copy_results=False) for allocation in self))
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def close(self) -> None:
        """Kill all workers and builds."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        await self.batch.close("The node left the mesh.")
        await self.models.close()
        await self.builder.close()

    def _update_batch_claim(self) -> None:
        self.batch.update_claim(self.accepts_new and self._resources.enabled.is_set())

    def _is_allowed(self, user: str) -> bool:
        return self._users is None or user in self._users

    def _count_build_slots(self, user: str) -> int:
        holders: list[SlotHolder] = [*self, *self.batch.allocations.values()]
        return self._resources.capacity.cpu.threads - sum(item.granted for item in holders if item.user != user)

    def _count_engine_slots(self) -> int:
        """Return the slots that no other work uses. An engine also computes on those that no request occupies."""
        commands = sum(attempt.task.slots for attempt in self.batch.attempts if attempt.task.spec is None)
        return max(1, self._resources.capacity.cpu.threads - commands - sum(item.occupied_slots for item in self))

    def _create(self, message: ConfigureAllocation) -> None:
        tree = self._resources.add_tree(message.user, self._sandboxes.create(message.user))
        spec = message.workspace
        workspace = None if spec is None else partial(self._workspaces.select, message.user, spec)
        hooks = WorkerHooks(self._hooks.report, self.update, self._sandboxes.prepare, self._hooks.worker_log, workspace)
        supervisor = WorkerSupervisor(message.credentials, tree, hooks, self._random)
        supervisor.set_task_defaults(self._task_defaults)
        allocation = Allocation(message, supervisor, self.builder, self._cuda, self.update)
        logger.info("New allocation for %s (cluster %s)", allocation.user, allocation.cluster)
        # A scheduler accepts one worker per node, so the cluster's previous worker must exit first.
        previous = [task for other, task in self._tasks.items() if other.cluster == allocation.cluster]
        self._active[allocation.cluster] = allocation
        self._tasks[allocation] = asyncio.create_task(self._run(allocation, previous))
        for listener in self._listeners:
            listener(allocation)

    async def _run(self, allocation: Allocation, previous: list[asyncio.Task[None]]) -> None:
        try:
            if previous:
                await asyncio.wait(previous)
            await allocation.run()
        except Exception:  # The other users' allocations continue.
            logger.exception("The allocation of the cluster %s failed", allocation.cluster)
        finally:
            del self._tasks[allocation]
            self._removals.pop(allocation, None)
            if self.get(allocation.cluster) is allocation:
                del self._active[allocation.cluster]
            self.builder.release(allocation.cluster)
            self._resources.remove_tree(allocation.tree)
            self._sandboxes.remove(allocation.tree.sandbox)
            logger.info("Removed the allocation of %s (cluster %s)", allocation.user, allocation.cluster)
            self.update()

    def _remove(self, allocation: Allocation, retire: bool) -> None:
        if self.get(allocation.cluster) is allocation:
            del self._active[allocation.cluster]
        allocation.granted = 0
        if not retire:
            allocation.supervisor.kill()
        if allocation not in self._removals:
            self._removals[allocation] = asyncio.create_task(allocation.supervisor.stop(copy_results=True))

    def _report_changes(self) -> None:
        # The number of running tasks changes too often for a heartbeat of its own.
        statuses = tuple(replace(status, running=0) for status in self.describe())
        if statuses != self._reported and self._heartbeat is None:
            delay = self._last_heartbeat + MIN_HEARTBEAT_INTERVAL - time.monotonic()
            self._heartbeat = asyncio.get_running_loop().call_later(max(0.0, delay), self._send_heartbeat)
        self._reported = statuses

    def _send_heartbeat(self) -> None:
        self._heartbeat, self._last_heartbeat = None, time.monotonic()
        self._hooks.send_heartbeat()
