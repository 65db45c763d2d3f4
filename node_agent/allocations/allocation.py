"""One cluster's share of this node: its environment, its sandbox and its worker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from computemesh.environments.builder import EnvironmentBuilder, PreparedEnvironment
from computemesh.exceptions import ComputeMeshError
from computemesh.models.clusters import AllocationState, AllocationStatus
from computemesh.node_agent.resources.tree import ProcessTree
from computemesh.node_agent.worker.supervisor import WorkerSupervisor
from computemesh.protocol.agent import ConfigureAllocation
from computemesh.protocol.worker import PackagesAdded

logger = logging.getLogger(__name__)

MAX_PROGRESS_LENGTH = 500
MAX_ERROR_LENGTH = 4000
RETRY_DELAY = 60.0
"""Seconds before a failed installation of added packages is repeated. The delay doubles after each attempt."""


class Allocation:
    """Builds a cluster's environment, and keeps a worker running in it.

    Parameters
    ----------
    config
        The driver's first message about the allocation.
    supervisor
        Runs the worker in the allocation's own process tree and sandbox.
    cuda
        The newest CUDA version that the node's GPU driver supports.
    on_change
        Called when the result of `describe` may have changed.
    """

    def __init__(
        self,
        config: ConfigureAllocation,
        supervisor: WorkerSupervisor,
        builder: EnvironmentBuilder,
        cuda: tuple[int, int],
        on_change: Callable[[], None],
    ) -> None:
        self.cluster, self.user = config.credentials.cluster, config.user
        self.supervisor = supervisor
        self.tree: ProcessTree = supervisor.tree
        self.granted = 0
        """The slots that the driver has granted. `WorkerSupervisor.slots` is the part that is usable."""
        self.preempting = False
        self._builder, self._cuda, self._on_change = builder, cuda, on_change
        self._spec = config.environment
        self._spec_changed = asyncio.Event()
        self._spec_changed.set()
        self._digest = self._progress = self._build_error = ""
        self._preemption: asyncio.Task[None] | None = None

    @property
    def workload(self) -> str:
        """The ID of the cluster."""
        return self.cluster

    @property
    def occupied_slots(self) -> int:
        """See `WorkerSupervisor.occupied_slots`."""
        return self.supervisor.occupied_slots

    def set_slots(self, slots: int) -> None:
        """Limit the number of tasks that run at once. Running tasks continue."""
        self.supervisor.set_slots(slots)

    def configure(self, config: ConfigureAllocation) -> None:
        """Apply new credentials and revocations, and start to install added packages."""
        self.supervisor.set_credentials(config.credentials, config.revoked_nodes)
        self.tree.external.set_credentials(config.credentials)
        if config.environment != self._spec:
            self._spec = config.environment
            self._spec_changed.set()

    def describe(self) -> AllocationStatus:
        """Return the status for the next heartbeat."""
        supervisor = self.supervisor
        if supervisor.environment is None:
            state = AllocationState.FAILED if self._build_error else AllocationState.BUILDING
        elif supervisor.start_error:
            state = AllocationState.FAILED
        elif self.preempting:
            state = AllocationState.PREEMPTING
        else:
            state = AllocationState.RUNNING if supervisor.address else AllocationState.STARTING
        return AllocationStatus(
            cluster=self.cluster,
            state=state,
            worker=supervisor.address,
            slots=supervisor.slots,
            running=supervisor.running_tasks,
            environment=self._digest,
            progress=self._progress,
            error=(supervisor.start_error or self._build_error)[-MAX_ERROR_LENGTH:],
            occupied=supervisor.occupied_slots,
        )

    async def run(self) -> None:
        """Run until `WorkerSupervisor.stop` is called. Cancellation kills the worker."""
        updates = asyncio.create_task(self._update_environment())
        try:
            await self.supervisor.run()
        finally:
            tasks = [updates] if self._preemption is None else [updates, self._preemption]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def preempt(self) -> None:
        """Free the occupied slots: let the scheduler migrate tasks, and then retire and restart the worker."""
        logger.info("Preempting the tasks of %s (cluster %s) for another cluster", self.user, self.cluster)
        self.preempting = True
        self._preemption = asyncio.create_task(self._preempt())

    async def _preempt(self) -> None:
        try:
            await self.tree.external.wait_until_drained()
            if self.supervisor.occupied_slots > self.granted:  # Migrations may have freed enough slots.
                await self.supervisor.restart()
        finally:
            self.preempting = False
            self._on_change()

    async def _update_environment(self) -> None:
        delay = RETRY_DELAY
        while True:
            try:
                await asyncio.wait_for(self._spec_changed.wait(), delay if self._build_error else None)
            except TimeoutError:
                delay *= 2  # The error stays, so that the driver keeps tasks away during the retry.
            else:
                delay, self._build_error = RETRY_DELAY, ""
            self._spec_changed.clear()
            spec = self._spec
            try:
                prepared = await self._builder.prepare(self.user, self.cluster, spec, self._set_progress, self._cuda)
                prepared = replace(prepared, readable=(*prepared.readable, str(self._builder.library.directory)))
            except Exception as error:  # One user's build must not stop the agent.
                expected = isinstance(error, ComputeMeshError | OSError)
                logger.warning("Cannot build the environment of %s: %s", self.user, error, exc_info=not expected)
                self._build_error = str(error) or type(error).__name__
            else:
                await self._use_environment(prepared)
                self._digest, self._build_error = spec.digest, ""
            self._set_progress("")

    async def _use_environment(self, prepared: PreparedEnvironment) -> None:
        previous, self.supervisor.environment = self.supervisor.environment, prepared
        if previous is None or replace(previous, spec=prepared.spec, built=prepared.built) == prepared:
            self.supervisor.send(PackagesAdded())
        else:
            await self.supervisor.restart()  # A sandbox cannot gain access to more directories.

    def _set_progress(self, text: str) -> None:
        self._progress = text[:MAX_PROGRESS_LENGTH]
        self._on_change()
