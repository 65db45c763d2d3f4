"""Endpoints that list and control the drivers."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from computemesh.driver.allocation.service import AllocationService
from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.leadership.membership import DriverService
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import RequestRejectedError
from computemesh.models.drivers import DriverInfo
from computemesh.security.certificates import Role
from computemesh.utils.errors import log_and_suppress


@dataclass(frozen=True)
class ShutdownResult:
    """The response of ``POST /v1/shutdown``."""

    unreachable: list[str]
    """The drivers that could not be told to exit."""


class DriversHandler(ApiHandler):
    """``/v1/drivers``."""

    events: EventLog
    drivers: DriverService

    @operation()
    def get(self) -> list[DriverInfo]:
        """List the drivers with their roles."""
        return self.drivers.describe()

    @operation()
    def post(self) -> dict[str, str]:
        """Record in the audit log that an administrator writes a bundle. The keys do not pass through the API."""
        if self.peer.role is not Role.ADMIN:
            raise RequestRejectedError("Only administrators can add drivers. Ask an administrator.", 403)
        self.events.record("driver-bundle-created", f"{self.peer.name} exported the mesh's keys for a new driver")
        return {}


class DriverHandler(ApiHandler):
    """``/v1/drivers/ADDRESS``."""

    allowed_roles = ADMIN_ROLES
    drivers: DriverService

    @operation()
    def delete(self, address: str) -> dict[str, str]:
        """Remove an offline driver from the list."""
        self.drivers.remove(address, self.peer.name)
        return {"removed": address}


class StepDownHandler(ApiHandler):
    """``/v1/step-down``."""

    allowed_roles = ADMIN_ROLES
    drivers: DriverService

    @operation()
    def post(self) -> dict[str, str]:
        """Make the leader give up its lease. No scheduler is restarted."""
        self.drivers.step_down(self.peer.name)
        return {"previous": self.drivers.own_address}


class ShutdownHandler(ApiHandler):
    """``/v1/shutdown``."""

    allowed_roles = ADMIN_ROLES
    drivers: DriverService
    clusters: ClusterService
    allocations: AllocationService

    @operation()
    async def post(self) -> ShutdownResult:
        """Stop all clusters and all drivers. Batch jobs stay in the queue."""
        await self.clusters.stop_all(f"{self.peer.name} ran `mesh down`")
        with log_and_suppress(StoreUnavailableError):
            await self.allocations.run_round()  # The agents stop their workers.
        result = ShutdownResult(await self.drivers.shut_down_followers())
        asyncio.get_running_loop().call_soon(self.drivers.local.shut_down)
        return result
