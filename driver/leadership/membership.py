"""The leader's view of all drivers."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from computemesh import config
from computemesh.driver.auth.service import AuthService
from computemesh.driver.clusters.host import HostUnreachableError, LocalHost, SchedulerHost
from computemesh.driver.leadership.client import PeerClient, RemoteHost
from computemesh.driver.leadership.protocol import DriverHeartbeat, HeartbeatResponse, ShutDown
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import DriverRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.models.drivers import DriverInfo, DriverRole
from computemesh.protocol.agent import DriversUpdate
from computemesh.protocol.codec import to_builtins

logger = logging.getLogger(__name__)

HEARTBEAT_INTERVAL = 1.0
"""Seconds between a follower's heartbeats."""
RESPONSIVE_AGE = 3 * HEARTBEAT_INTERVAL
"""Seconds after a heartbeat during which a follower gets new schedulers, and can replace the leader."""
RECONNECTIONS_PER_SECOND = 45
"""The rate at which agents reach a new leader. In a burst, their TLS handshakes would all time out."""


@dataclass(frozen=True)
class LocalDriver:
    """The parts of a driver process that outlive its terms as the leader."""

    record: DriverRecord
    host: LocalHost
    peers: PeerClient | None = None
    """None if the state store is not shared, so that there are no other drivers."""
    step_down: Callable[[], None] = lambda: None
    shut_down: Callable[[], None] = lambda: None


class DriverService:
    """Tracks the followers, and implements `HostDirectory`. Invalid requests raise `RequestRejectedError`."""

    def __init__(
        self,
        local: LocalDriver,
        events: EventLog,
        auth: AuthService,
        broadcast: Callable[[DriversUpdate], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.local, self.shared = local, local.peers is not None
        self._events, self._auth, self._broadcast, self._clock = events, auth, broadcast, clock
        self._failover_timeout = config.get_seconds("driver.failover-timeout")
        self._heartbeats: dict[str, float] = {}
        self._listening_since = self._checked_at = clock()
        """Since when this driver could receive heartbeats without interruption."""
        self._offline: set[str] = set()
        self.lease_expired = False
        self._remote_hosts: dict[str, RemoteHost] = {}
        self._register(local.record)

    @property
    def own(self) -> LocalHost:
        """The leader's scheduler host."""
        return self.local.host

    @property
    def own_address(self) -> str:
        """The leader's API address."""
        return self.local.record.address

    @property
    def records(self) -> dict[str, DriverRecord]:
        """All drivers, by API address."""
        return self._events.state.drivers if self.shared else {self.own_address: self.local.record}

    def build_update(self) -> DriversUpdate | None:
        """Return the message that tells an agent about the drivers, or None if there can be no others."""
        if not self.shared:
            return None
        spread = len(self._events.state.nodes) / RECONNECTIONS_PER_SECOND
        return DriversUpdate(addresses=tuple(sorted(self.records)), lease_expired=self.lease_expired, spread=spread)

    def set_lease_expired(self, expired: bool) -> None:
        """Tell the agents whether another driver may have become the leader."""
        if expired != self.lease_expired:
            self.lease_expired = expired
            self._announce()

    def describe(self) -> list[DriverInfo]:
        """Return the drivers, ordered by address."""
        schedulers = Counter(cluster.driver for cluster in self._events.state.clusters.values())
        return [
            DriverInfo(
                address,
                self._get_role(address),
                record.version,
                schedulers[address],
                self._events.term if address == self.own_address else 0,
            )
            for address, record in sorted(self.records.items())
        ]

    def get_host(self, address: str) -> SchedulerHost:
        """See `HostDirectory.get_host`."""
        record, peers = self.records.get(address), self.local.peers
        if address == self.own_address or peers is None:
            return self.own
        if record is None:
            raise HostUnreachableError(f"{address} is not a driver of this mesh.")
        if (host := self._remote_hosts.get(address)) is None or host.router != record.router:
            directory = self.own.sockets / "remote"
            host = self._remote_hosts[address] = RemoteHost(peers, record.router, self._events.term, directory)
        return host

    def get_router(self, address: str) -> str:
        """See `HostDirectory.get_router`."""
        return self.records.get(address, self.local.record).router

    def list_responsive(self) -> list[DriverRecord]:
        """See `HostDirectory.list_responsive`."""
        since = self._clock() - RESPONSIVE_AGE
        return [
            record
            for address, record in self.records.items()
            if address == self.own_address or (address in self._heartbeats and self._heartbeats[address] > since)
        ]

    def is_lost(self, address: str) -> bool:
        """See `HostDirectory.is_lost`."""
        return address not in self.records or (address in self._offline and not self.lease_expired)

    def handle_heartbeat(self, heartbeat: DriverHeartbeat) -> HeartbeatResponse:
        """Record a follower's report, and return its instructions."""
        address, state = heartbeat.driver.address, self._events.state
        if address == self.own_address:
            raise RequestRejectedError(f"The leader has the address {address} too. Use another --advertise.", 409)
        self._heartbeats[address] = self._clock()
        if address in self._offline:
            self._offline.remove(address)
            self._events.record("driver-online", f"Driver {address} is online again", address=address)
        self._register(heartbeat.driver)
        accepted = self._auth.accept_local_admin(int(heartbeat.admin_serial), heartbeat.admin_certificate, address)
        assigned = {cluster.id for cluster in state.clusters.values() if cluster.driver == address}
        return HeartbeatResponse(
            term=self._events.term,
            addresses=tuple(sorted(self.records)),
            # A leader without a lease may not know the latest assignments.
            stale_clusters=() if self.lease_expired else tuple(set(heartbeat.clusters) - assigned),
            admin_revoked=not accepted,
        )

    def check(self) -> None:
        """Mark the followers as offline that have sent no heartbeat for ``driver.failover-timeout``."""
        now = self._clock()
        # Followers cannot find the leader without the election, and a stalled process reads no heartbeats.
        if self.lease_expired or now - self._checked_at > RESPONSIVE_AGE:
            self._listening_since = now
        self._checked_at = now
        for address in self.records.keys() - self._offline - {self.own_address}:
            if now - max(self._heartbeats.get(address, 0.0), self._listening_since) > self._failover_timeout:
                self._offline.add(address)
                text = f"Driver {address} is offline: no heartbeat for {self._failover_timeout:g} s"
                self._events.record("driver-offline", text, address=address)

    def step_down(self, actor: str) -> None:
        """Let another driver become the leader."""
        if len(self.list_responsive()) < 2:
            raise RequestRejectedError(
                f"{self.own_address} cannot step down, because no other driver is online. See `mesh drivers list`.", 409
            )
        self._events.record("driver-stepped-down", f"{actor} made driver {self.own_address} step down")
        self.local.step_down()

    def remove(self, address: str, actor: str) -> None:
        """Forget an offline driver."""
        if address not in self.records:
            raise RequestRejectedError(f"Unknown driver {address!r}. Run `mesh drivers list`.", 404)
        if any(record.address == address for record in self.list_responsive()):
            raise RequestRejectedError(f"Driver {address} is running. Stop it first.", 409)
        self._events.record("driver-removed", f"{actor} removed driver {address}", address=address)
        self._offline.discard(address)
        self._announce()

    async def shut_down_followers(self) -> list[str]:
        """Make all followers exit, and return the addresses of those that cannot be reached."""

        async def shut_down(peers: PeerClient, record: DriverRecord) -> str:
            try:
                await peers.call(record.router, ShutDown(term=self._events.term))
            except HostUnreachableError:
                return record.address
            return ""

        if (peers := self.local.peers) is None:
            return []
        followers = [record for record in self.records.values() if record.address != self.own_address]
        return sorted(filter(None, await asyncio.gather(*(shut_down(peers, record) for record in followers))))

    def _get_role(self, address: str) -> DriverRole:
        if address == self.own_address:
            return DriverRole.LEADER
        responsive = any(record.address == address for record in self.list_responsive())
        return DriverRole.FOLLOWER if responsive else DriverRole.OFFLINE

    def _register(self, record: DriverRecord) -> None:
        if self.records.get(record.address) != record:
            text = f"Driver {record.address} joined with version {record.version}"
            self._events.record("driver-joined", text, record=to_builtins(record))
            self._announce()

    def _announce(self) -> None:
        if (update := self.build_update()) is not None:
            self._broadcast(update)
