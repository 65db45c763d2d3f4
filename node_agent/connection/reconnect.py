"""The reconnect loop, and detectors for network changes and system sleep, which trigger an immediate retry."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

from computemesh.exceptions import (
    AuthenticationError,
    DriverError,
    DriverUnreachableError,
    NoLeaderError,
    RequestRejectedError,
)
from computemesh.net.api_client import rediscover_driver, renew
from computemesh.net.leader import get_drivers
from computemesh.node_agent.connection.backoff import ExponentialBackoff
from computemesh.node_agent.connection.client import DriverWebSocket
from computemesh.protocol.agent import TrustUpdate
from computemesh.security.credentials import Identity, write_private

logger = logging.getLogger(__name__)


INITIAL_DELAY = 0.5
MAX_DELAY = 15.0
FAILOVER_SPREAD = 3.0
"""Seconds over which the nodes of a mesh with several drivers spread their attempts at least."""
ELECTION_TIME = 3.5  # seconds
RENEWAL_CHECK_INTERVAL = 60.0
REDISCOVERY_DELAY = 6.0
"""Seconds without a connection before other addresses are tried. A driver restart takes less than this."""
POLL_INTERVAL = 1.0
MAX_POLL_DELAY = 5.0
"""Seconds. A poll that is delayed for longer indicates sleep rather than a busy machine."""
MIN_SLEEP_TIME = 2.0
RTMGRP_LINK, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR = 0x1, 0x10, 0x100  # notification groups of rtnetlink(7)


class Reconnector:
    """Keeps the agent connected: retries with backoff, rediscovers the driver, and renews the node's certificate."""

    def __init__(
        self, identity: Identity, connection: DriverWebSocket, on_disconnect: Callable[[], None], random: Random
    ) -> None:
        self.identity = identity
        # `on_disconnect` is called after each lost connection or failed attempt.
        self._connection, self._on_disconnect = connection, on_disconnect
        self._backoff = ExponentialBackoff(INITIAL_DELAY, MAX_DELAY, random)
        self._random = random
        self._retry_now = asyncio.Event()
        self._random, self._check_certificate = random, asyncio.Event()
        self._ever_connected = False
        self.connected = False

    def mark_connected(self) -> bool:
        """Record a successful handshake, and return whether it is the first one."""
        if not self.connected:
            logger.info("Connected to the driver at %s", self._connection.address)
        first, self._ever_connected, self.connected = not self._ever_connected, True, True
        return first

    async def run(self) -> None:
        """Connect and reconnect until cancelled, or until the node leaves.

        Raises
        ------
        RequestRejectedError
            If the driver rejects this node.
        AuthenticationError
            If authentication fails before the first successful connection.
        """
        last_connected, search = float("-inf"), get_drivers(self.identity).has_followers
        first = get_drivers(self.identity).leader
        while True:
            self._retry_now.clear()
            drivers = get_drivers(self.identity)
            try:
                if search:
                    await drivers.locate(first, for_agent=True)
                await self._connection.run()
            except RequestRejectedError:
                raise
            except (AuthenticationError, DriverUnreachableError) as error:
                last_error, first = error, ""
            self._on_disconnect()
            replaced = self.connected and drivers.leader != self._connection.address
            if self.connected:
                self._backoff.reset()
                last_connected = time.monotonic()
            self.connected = False
            if self._connection.leaving:
                return
            refused = isinstance(last_error, NoLeaderError)
            search = (refused or drivers.has_followers) and not replaced
            if replaced:
                continue
            if not refused and time.monotonic() - last_connected > REDISCOVERY_DELAY and await self._rediscover():
                continue
            # At startup this is a setup error. Later it may be a captive portal, so retry.
            if isinstance(last_error, AuthenticationError) and not self._ever_connected:
                raise last_error
            logger.warning("%s", last_error)
            await self._wait(self._choose_failover_delay() if search else self._backoff.next())

    def _choose_failover_delay(self) -> float:
        # The nodes of a large mesh also wait for the election, because their questions would delay it.
        spread = self._connection.spread
        return min(spread, ELECTION_TIME) + self._random.uniform(0, max(spread, FAILOVER_SPREAD))

    def update_trust(self, update: TrustUpdate) -> None:
        """Store the mesh's trust bundle, and schedule a renewal if the CA has changed."""
        try:
            if self.identity.authority.read_bytes() != (bundle := update.bundle.encode()):
                write_private(self.identity.authority, bundle)
                logger.info("Updated the CA certificates of the mesh")
        except OSError as error:
            logger.warning("Cannot store the CA certificates of the mesh: %s", error)
        asyncio.get_running_loop().call_later(self._random.uniform(0, update.spread), self._check_certificate.set)

    async def renew_certificates(self) -> None:
        """Renew the certificate halfway through its lifetime, and after a CA rotation. Runs until cancelled."""
        while True:
            self._check_certificate.clear()
            if self.identity.renewal_due(time.time()):
                try:
                    await asyncio.to_thread(renew, self.identity)
                    logger.info("Renewed the node certificate")
                except (DriverError, OSError) as error:
                    logger.warning("Cannot renew the node certificate: %s", error)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RENEWAL_CHECK_INTERVAL):
                    await self._check_certificate.wait()

    async def _wait(self, delay: float) -> None:
        logger.info("Reconnecting in %.1f s", delay)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay):
                await self._retry_now.wait()
                self._backoff.reset()

    async def _rediscover(self) -> bool:
        """Search for the driver at other addresses, and return whether it was found."""
        identity = await asyncio.to_thread(rediscover_driver, self.identity)
        if identity is not None:
            self.identity = identity
            self._connection.set_identity(identity)
        return identity is not None

    def handle_network_change(self) -> None:
        """Check the connection, and skip the current backoff delay."""
        logger.info("The network has changed. Checking the connection to the driver.")
        self._connection.check_alive()
        self._retry_now.set()

    def handle_system_resume(self) -> None:
        """Reconnect immediately, because the driver may have dropped the connection while the machine slept."""
        self._connection.disconnect()
        self._retry_now.set()


def get_routable_addresses() -> frozenset[str]:
    """Return the IP addresses of the interfaces that are up, except loopback and link-local addresses."""
    import psutil

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    ips = {
        entry.address.partition("%")[0]  # without the IPv6 zone
        for name, entries in psutil.net_if_addrs().items()
        if name in up
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6)
    }
    return frozenset(address for address in ips if _is_routable(address))


def _is_routable(address: str) -> bool:
    ip = ipaddress.ip_address(address)
    return not (ip.is_loopback or ip.is_link_local)


def _subscribe_to_changes() -> Callable[[], bool]:
    """Return a function that reports whether the interfaces may have changed since its last call.

    Without rtnetlink(7), the function always returns True.
    """
    if sys.platform != "linux":
        return lambda: True
    try:
        netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
        netlink.bind((0, RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR))
    except OSError:
        logger.debug("Netlink is unavailable. Falling back to polling.", exc_info=True)
        return lambda: True
    netlink.setblocking(False)

    def poll() -> bool:
        received = False
        while True:
            try:
                received = bool(netlink.recv(65536)) or received
            except BlockingIOError:
                return received
            except OSError:  # the socket's buffer has overflowed
                received = True

    return poll


class NetworkChangeMonitor:
    """Detects changes of this machine's IP addresses, including a link that comes back up."""

    def __init__(self) -> None:
        self._poll_changes = _subscribe_to_changes()
        self._reconciled = True

    def invalidate(self) -> None:
        """Make `watch` call `reconcile` even if the addresses are unchanged, as needed after sleep."""
        self._reconciled = False

    async def watch(self, on_change: Callable[[], None], reconcile: Callable[[], Awaitable[bool]]) -> None:
        """On each change, call `on_change` once and `reconcile` until it returns True. Runs until cancelled.

        Retries are needed because an address often appears before its route.
        `reconcile` adapts the caller to the new addresses, and returns whether it succeeded.
        """
        previous = current = get_routable_addresses()
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            if self._poll_changes():
                current = get_routable_addresses()
            if current and current != previous:
                on_change()
                self._reconciled = False
            previous = current
            if current and not self._reconciled:
                self._reconciled = await reconcile()


@dataclass(frozen=True, slots=True)
class Clocks:
    """Readings of CLOCK_MONOTONIC and, where it exists, CLOCK_BOOTTIME, in seconds."""

    monotonic: float
    boot: float | None


def read_clocks() -> Clocks:
    """Read both clocks."""
    boot = getattr(time, "CLOCK_BOOTTIME", None)
    return Clocks(time.monotonic(), time.clock_gettime(boot) if boot is not None else None)


def compute_sleep_time(before: Clocks, after: Clocks, period: float) -> float:
    """Return the seconds spent asleep between two readings that should be `period` seconds apart.

    On Linux, only CLOCK_BOOTTIME advances during sleep. On other systems, and for a stopped process, the second reading
    is late instead. The wall clock is not used because it can be set.
    """
    delay = after.monotonic - before.monotonic - period
    if before.boot is not None and after.boot is not None:
        slept = (after.boot - before.boot) - (after.monotonic - before.monotonic)
        if slept > MIN_SLEEP_TIME:
            return slept + max(0.0, delay)
    return delay if delay > MAX_POLL_DELAY else 0.0


class SleepDetector:
    """Detects that the machine slept or this process was stopped. Must be polled every `period` seconds."""

    def __init__(self, period: float, read: Callable[[], Clocks] = read_clocks) -> None:
        self._period, self._read = period, read
        self._previous = read()

    def poll(self) -> float:
        """Return the seconds spent asleep since the last poll, or 0."""
        before, self._previous = self._previous, self._read()
        return compute_sleep_time(before, self._previous, self._period)
