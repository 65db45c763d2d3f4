"""Starts and stops the leader's services as this driver wins and loses elections."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path

from computemesh import config
from computemesh.driver.api.gateway import Gateway, Readiness
from computemesh.driver.api.server import ApiServer
from computemesh.driver.clusters.service import CHECK_INTERVAL
from computemesh.driver.core import Driver, repeat
from computemesh.driver.dashboard.endpoint import DashboardEndpoint
from computemesh.driver.leadership.client import PeerClient
from computemesh.driver.leadership.credentials import PeerCredentials
from computemesh.driver.leadership.elector import Elector
from computemesh.driver.leadership.follower import Follower
from computemesh.driver.leadership.membership import HEARTBEAT_INTERVAL, LocalDriver
from computemesh.driver.leadership.protocol import DriverHeartbeat, HeartbeatResponse
from computemesh.driver.leadership.server import PeerCallbacks, PeerServer
from computemesh.driver.routes import create_api_application, create_dashboard_application
from computemesh.driver.state.errors import NotLeaderError, StoreUnavailableError
from computemesh.exceptions import ComputeMeshError
from computemesh.security.credentials import Identity

logger = logging.getLogger(__name__)

ROLE_CHECK_INTERVAL = 0.5  # seconds
DRAIN_TIME = 0.2
"""Seconds for requests in progress to finish before a leader closes its connections."""
FAILED_START_DELAY = 10.0
"""Seconds for which a driver leaves the election to the others after its services have failed to start."""


@dataclass(frozen=True)
class ProcessCallbacks:
    """The functions through which a `DriverProcess` reaches its home directory and its user."""

    create_driver: Callable[[LocalDriver, int | None], Driver]
    """Starts a term and loads the services. The number is the term that the store must have, if any."""
    renew_identities: Callable[[bool], Identity]
    """See `Follower`."""
    save_addresses: Callable[[tuple[str, ...]], None]
    """Stores the drivers' addresses for the local administrator, whose commands must work when this driver is down."""
    update_authority: Callable[[], Awaitable[None]] | None
    """Copies a rotated CA from a shared state store. Called regularly while this driver is not the leader."""
    on_leading: Callable[[Driver], None]
    """Called if this driver's first role is that of the leader."""
    on_following: Callable[[str], None]
    """Called with the leader's address if this driver's first role is that of a follower."""


class DriverProcess:
    """The role of one ``mesh up`` process.

    Each term as the leader has its own `Driver`, which loads the state from the store. A change of the leader is
    therefore the same as a restart of a single driver.

    Parameters
    ----------
    directory : Path
        Contains the driver's identity.
    local : LocalDriver
    elector : Elector or None
        None if the state store is not shared. The driver is then always the leader.
    dashboard : DashboardEndpoint or None
    callbacks : ProcessCallbacks
    stop : asyncio.Event
        Ends `run`.
    """

    def __init__(
        self,
        directory: Path,
        local: LocalDriver,
        elector: Elector | None,
        dashboard: DashboardEndpoint | None,
        callbacks: ProcessCallbacks,
        stop: asyncio.Event,
    ) -> None:
        self._elector, self._dashboard, self._callbacks, self._stop = elector, dashboard, callbacks, stop
        self.driver: Driver | None = None
        self.servers: list[ApiServer] = []
        """Their connections are closed when a term ends."""
        self.api = Gateway(self.get_readiness)
        self.browser_api = Gateway(self.get_readiness, dashboard.port if dashboard else None)
        self._changed = asyncio.Event()
        self._announced = self._stepping_down = False
        credentials = PeerCredentials(directory)
        handlers = PeerCallbacks(self._handle_heartbeat, self._changed.set, stop.set)
        self._peer_server = PeerServer(local.host, credentials, handlers)
        peers = PeerClient(credentials, self._peer_server.observe_term)
        self._local = replace(local, peers=peers if elector else None, step_down=self._step_down, shut_down=stop.set)
        self._follower = Follower(local, peers, callbacks.renew_identities)

    def get_readiness(self) -> Readiness:
        """Return how this driver answers requests now."""
        driver, elector, address = self.driver, self._elector, self._local.record.address
        addresses = (
            () if elector is None else tuple(sorted(driver.drivers.records) if driver else self._follower.addresses)
        )
        if driver is not None and driver.store.term is not None and (elector is None or elector.holds_lease()):
            problem = "" if driver.store.available else "The driver cannot write to its database. See its log."
            return Readiness(problem, addresses=addresses)
        if elector is not None and elector.status.error:
            return Readiness(f"Driver {address} cannot lead the mesh.", False, "", addresses, elector.status.error)
        if elector is not None and elector.status.leader not in ("", address):
            leader = elector.status.leader
            return Readiness(f"Driver {address} is a follower. The leader is {leader}.", False, leader, addresses)
        return Readiness("The mesh has no leader at the moment. Try again in a few seconds.", False, "", addresses)

    async def lead(self, expected_term: int | None = None) -> None:
        """Start a term and the leader's services."""
        driver = self._callbacks.create_driver(self._local, expected_term)
        self._peer_server.observe_term(driver.events.term)
        try:
            await driver.start()
        except BaseException:
            await driver.stop()
            raise
        self.driver = driver
        self.api.set_application(create_api_application(driver, self._dashboard))
        if self._dashboard is not None:
            self.browser_api.set_application(create_dashboard_application(driver))
        logger.info("This driver is the leader for term %d", driver.events.term)

    async def resign(self, reason: str) -> None:
        """Stop the leader's services, if they are running. Schedulers continue."""
        if (driver := self.driver) is None:
            return
        logger.info("Term %d has ended: %s", driver.events.term, reason)
        self._follower.addresses = tuple(sorted(driver.drivers.records))
        self.driver = None
        self.api.set_application(None)
        self.browser_api.set_application(None)
        for server in self.servers:
            server.close_streams()
        await driver.stop()

    async def run(self) -> None:
        """Follow the elections until the process must stop."""
        async with contextlib.AsyncExitStack() as stack:
            jobs = [repeat(CHECK_INTERVAL, self._local.host.enforce_limits), self._wake_on_stop()]
            if self._elector is not None:
                await stack.enter_async_context(self._peer_server.listen())
                loop = asyncio.get_running_loop()
                self._elector.start(lambda: loop.call_soon_threadsafe(self._changed.set))
                jobs += [self._follow(self._elector), repeat(ROLE_CHECK_INTERVAL, self._update_authority)]
                jobs.append(repeat(HEARTBEAT_INTERVAL, self._save_addresses))
            for job in jobs:
                stack.callback(asyncio.create_task(job).cancel)
            while not self._stop.is_set():
                self._changed.clear()
                await (self._update_role(self._elector) if self._elector else self._reload_if_needed())
                if self.driver is not None and not self._announced and not self.get_readiness().problem:
                    self._announced = True
                    self._callbacks.on_leading(self.driver)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(ROLE_CHECK_INTERVAL):
                        await self._changed.wait()
            if self._elector is not None:
                await asyncio.sleep(DRAIN_TIME)
            elif self.driver is not None and not config.get_seconds("driver.scheduler-orphan-timeout"):
                await self.driver.clusters.stop_all("the driver was stopped")

    def _save_addresses(self) -> None:
        self._callbacks.save_addresses(self.get_readiness().addresses)

    async def _wake_on_stop(self) -> None:
        await self._stop.wait()
        self._changed.set()

    async def _reload_if_needed(self) -> None:
        if self.driver is None or self.driver.store.term is None:
            await self.resign("the outcome of a write is unknown")
            with contextlib.suppress(StoreUnavailableError):
                await self.lead()

    async def _update_role(self, elector: Elector) -> None:
        elector.confirm_alive()
        if self._stepping_down:
            self._stepping_down = False
            await asyncio.sleep(DRAIN_TIME)
            await self.resign("an administrator made this driver step down")
            elector.abstain(2 * elector.lease)
        status = elector.status
        if (driver := self.driver) is not None:
            driver.drivers.set_lease_expired(not elector.holds_lease())
            if max(status.term, self._peer_server.term) > driver.events.term or (status.leader and not status.elected):
                await self.resign("another driver was elected")
            elif driver.store.term is None and elector.holds_lease() and not status.error:
                await self.resign("the outcome of a write is unknown")
        elif elector.holds_lease() and not status.error:
            try:
                await self.lead(status.term)
            except (NotLeaderError, StoreUnavailableError) as error:
                logger.warning("Cannot start a term: %s", error)
            except ComputeMeshError:
                if not self._announced:
                    raise
                logger.exception("Cannot start the leader's services")
                elector.abstain(FAILED_START_DELAY)

    async def _follow(self, elector: Elector) -> None:
        last_router, sent_at = "", 0.0
        while True:
            status = elector.status
            following = self.driver is None and status.leader not in ("", self._local.record.address)
            if following and (status.router != last_router or time.monotonic() - sent_at >= HEARTBEAT_INTERVAL):
                sent_at = time.monotonic()
                try:
                    if await self._follower.send_heartbeat(status.router):
                        last_router = status.router  # A new leader refuses heartbeats until it has loaded the state.
                        if not self._announced:
                            self._announced = True
                            self._callbacks.on_following(status.leader)
                except Exception:
                    logger.exception("A heartbeat to the leader failed")
            await asyncio.sleep(HEARTBEAT_INTERVAL / 4)

    async def _update_authority(self) -> None:
        if self.driver is None and self._callbacks.update_authority is not None:
            with contextlib.suppress(StoreUnavailableError):  # The elector logs an outage.
                await self._callbacks.update_authority()

    def _handle_heartbeat(self, heartbeat: DriverHeartbeat) -> HeartbeatResponse:
        if self.driver is None:
            raise NotLeaderError(f"Driver {self._local.record.address} is not the leader.")
        return self.driver.drivers.handle_heartbeat(heartbeat)

    def _step_down(self) -> None:
        self._stepping_down = True
        self._changed.set()
