"""Carries out the availability controller's decisions: starts, suspends, resumes and evicts all allocations.

To *evict* is to migrate the tasks that can migrate and then kill the workers. `state_machine` describes the states.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace

from computemesh.models.node import HarvestState, NodeInfo, Sample
from computemesh.node_agent.allocations.manager import AllocationManager
from computemesh.node_agent.availability.controller import REMOTE_UID, AvailabilityController
from computemesh.node_agent.batch.manager import describe_support
from computemesh.node_agent.connection.session import DriverSession
from computemesh.node_agent.monitor.activity import ActivityMonitor
from computemesh.node_agent.monitor.inventory import list_interfaces, make_wake_on_lan_info
from computemesh.node_agent.resources.capacity import Capacity
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.policy.model import Policy

logger = logging.getLogger(__name__)

INPUT_POLL_INTERVAL = 0.05
"""Seconds. Tasks must be suspended within 250 ms of the owner's input."""
RECENT_INPUT_AGE = 1.0
"""Seconds. Newer input is handled immediately, because the last sample may have missed it."""


class PolicyEnforcer:
    """Applies the owner's policy. `get_capacity` returns the resources to use and to advertise under a policy.

    Task processes are suspended synchronously, so that nothing can delay it. Steps that have to wait happen in `run`.
    """

    def __init__(
        self,
        controller: AvailabilityController,
        activity: ActivityMonitor,
        get_capacity: Callable[[Policy], tuple[Capacity, NodeInfo]],
        resources: ResourceManager,
        allocations: AllocationManager,
        session: DriverSession,
    ) -> None:
        self._controller, self._activity, self._get_capacity = controller, activity, get_capacity
        self._resources, self._allocations, self._session = resources, allocations, session
        self._evicting = False
        self.state = controller.state
        self.task_allowlist = controller.task_allowlist
        self._state_changed = asyncio.Event()
        self._sample: Sample | None = None
        self._interfaces = list_interfaces()

    @property
    def _evicted(self) -> bool:
        return self._allocations.is_empty and not self._evicting

    def update(self, sample: Sample | None = None) -> None:
        """Evaluate and apply the policy for `sample`, or for the previous sample."""
        self._sample = sample or self._sample
        if self._sample is not None:
            self._apply(self._controller.decide(self._sample, self._activity(), self._evicted))

    def set_remote_pause(self, paused: bool) -> None:
        """Pause or resume at the owner's request through the driver. This cannot end a local pause."""
        if paused:
            self._controller.pause(None, REMOTE_UID)
        else:
            self._controller.resume("the owner resumed it remotely", REMOTE_UID)
        self.update()

    def refresh_interfaces(self) -> None:
        """Reread the network interfaces that are advertised for Wake-on-LAN."""
        self._interfaces = list_interfaces()

    async def poll_input(self, get_input_age: Callable[[], float | None]) -> None:
        """Detect the owner's return between two samples. Runs until cancelled.

        `get_input_age` returns the seconds since the last input, or None if unknown.
        """
        while True:
            await asyncio.sleep(INPUT_POLL_INTERVAL)
            if self.state is HarvestState.AVAILABLE and (age := get_input_age()) is not None and age < RECENT_INPUT_AGE:
                self._apply(self._controller.handle_input(age, self._activity.last_activity, self._evicted))

    async def run(self) -> None:
        """Complete each state transition. Runs until cancelled."""
        while True:
            await self._state_changed.wait()
            self._state_changed.clear()
            if self.state is HarvestState.AVAILABLE:
                self._resources.capacity, info = self._get_capacity(self._controller.policy)
                self._advertise(info)
                self._allocations.resume()
            elif self.state is HarvestState.SUSPENDED:
                await self._allocations.finish_suspend()
            elif self.state is HarvestState.EVICTING and not self._allocations.is_empty:
                self._evicting = True
                await self._evict()
                self._evicting = False
            else:
                self._allocations.suspend()

    def _apply(self, state: HarvestState) -> None:
        controller, connection = self._controller, self._session.connection
        if controller.task_allowlist != self.task_allowlist:
            self.task_allowlist = controller.task_allowlist
            connection.send_heartbeat()
        self._advertise(connection.info)
        self._resources.set_bandwidth_limit(controller.policy.network_rate)
        self._allocations.apply_policy(self.task_allowlist, controller.policy.migratable)
        self._allocations.apply_model_policy(controller.policy)
        if state is self.state:
            return
        self.state, self._allocations.accepts_new = state, state is not HarvestState.EVICTING
        if state in (HarvestState.SUSPENDED, HarvestState.EVICTING) and not controller.status.grace:
            self._allocations.suspend()
        logger.info("Node state: %s. %s", state, controller.explain())
        self._state_changed.set()
        connection.send_heartbeat()

    def _advertise(self, info: NodeInfo) -> None:
        wake_on_lan = make_wake_on_lan_info(self._controller.policy, self._controller.paused, self._interfaces)
        batch = describe_support(self._controller.policy)
        self._session.connection.update_info(replace(info, wake_on_lan=wake_on_lan, batch=batch))

    async def _evict(self) -> None:
        while self._allocations.running_tasks and self._in_grace_period():  # noqa: ASYNC110 - the period can shrink
            await asyncio.sleep(0.1)
        self._allocations.suspend()
        # A scheduler migrates tasks only while heartbeats still list their worker.
        await self._allocations.wait_until_drained()
        await self._allocations.evict(self._session.sync)
        logger.info("Evicted all workers")

    def _in_grace_period(self) -> bool:
        status = self._controller.status
        return self.state is HarvestState.EVICTING and time.monotonic() < status.since + status.grace
