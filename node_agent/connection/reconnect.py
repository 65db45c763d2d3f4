"""Keeps the way to the driver open: tries again, at once when the network has changed, elsewhere when it has moved."""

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

from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.net.api_client import rediscover_driver, renew
from computemesh.node_agent.connection.backoff import ExponentialBackoff
from computemesh.node_agent.connection.client import DriverWebSocket
from computemesh.security.credentials import Identity

logger = logging.getLogger("computemesh.node_agent")


INITIAL_DELAY = 0.5
MAX_DELAY = 15.0
RENEWAL_CHECK_INTERVAL = 60.0
"""How often the certificate's age is looked at."""
REDISCOVERY_DELAY = 6.0
"""Without the driver, after which it is looked for elsewhere; one that is restarted is back by then."""


class Reconnector:
    """One agent's way to its driver; `broke` is called at the end of each connection."""

    def __init__(self, identity: Identity, connection: DriverWebSocket, on_disconnect: Callable[[], None], random: Random) -> None:
        self.identity = identity
        """It says where the driver is."""
        self._connection, self._on_disconnect = connection, on_disconnect
        self._backoff = ExponentialBackoff(INITIAL_DELAY, MAX_DELAY, random)
        self._retry_now = asyncio.Event()
        self._ever_connected = False
        self.connected = False
        """The driver has welcomed this node, and the connection stands."""

    def mark_connected(self) -> bool:
        """Take note that the driver has admitted this node; return whether it is the first time."""
        if not self.connected:
            logger.info("connected to the driver at %s", self.identity.driver)
        first, self._ever_connected, self.connected = not self._ever_connected, True, True
        return first

    async def run(self) -> None:
        """Speak with the driver, for ever; the worker runs on while it is away.

        Raises:
            Refused: the driver turned this node away for good.
            AuthenticationError: at the first try, what answers is not this mesh's driver.
        """
        last_connected = float("-inf")
        while True:
            self._retry_now.clear()
            try:
                await self._connection.run()
            except RequestRejectedError:
                raise
            except (AuthenticationError, DriverUnreachableError) as error:
                last_error = error
            self._on_disconnect()
            if self.connected:
                self._backoff.reset()
                last_connected = time.monotonic()
            self.connected = False
            if time.monotonic() - last_connected > REDISCOVERY_DELAY and await self._rediscover():
                continue
            # At the first try it is for a person to mend; later it may be a captive portal on another network.
            if isinstance(last_error, AuthenticationError) and not self._ever_connected:
                raise last_error
            logger.warning("%s", last_error)
            await self._wait()

    async def renew_certificates(self, on_renewed: Callable[[], None]) -> None:
        """Renew the certificate at half of its life, for ever, and call `renewed` then."""
        while True:
            if self.identity.renewal_due(time.time()):
                try:
                    await asyncio.to_thread(renew, self.identity)
                    logger.info("renewed the certificate")
                    on_renewed()
                except DriverError as error:
                    logger.warning("the certificate could not be renewed: %s", error)
            await asyncio.sleep(RENEWAL_CHECK_INTERVAL)

    async def _wait(self) -> None:
        delay = self._backoff.next()
        logger.info("tries the driver again in %.1f s", delay)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay):
                await self._retry_now.wait()
                self._backoff.reset()

    async def _rediscover(self) -> bool:
        """Look for the driver elsewhere; return whether it was found there."""
        identity = await asyncio.to_thread(rediscover_driver, self.identity)
        if identity is not None:
            self.identity = identity
            self._connection.set_identity(identity)
        return identity is not None

    def handle_network_change(self) -> None:
        """This machine has another address, or a cable is back: the connection may stand or not."""
        logger.info("the network is another; asks the driver at once")
        self._connection.check_alive()
        self._retry_now.set()

    def handle_system_resume(self) -> None:
        """This machine slept: what is at the other end may have given the connection up long ago."""
        self._connection.disconnect()
        self._retry_now.set()


# Notices that this machine has another address, or that a cable or Wi-Fi is back, without having slept.  On Linux the
# kernel says when a look is worth it (rtnetlink(7)); elsewhere one is taken each second.


POLL_INTERVAL = 1.0
RTMGRP_LINK, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR = 0x1, 0x10, 0x100
"""Groups of rtnetlink's messages."""


def get_routable_addresses() -> frozenset[str]:
    """Return the addresses under which others may reach this machine now: those of interfaces with a carrier."""
    import psutil

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    ips = {
        entry.address.partition("%")[0]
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
    """Return what tells whether anything has happened to interfaces or addresses since it was last asked."""
    if sys.platform != "linux":
        return lambda: True
    try:
        netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
        netlink.bind((0, RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR))
    except OSError:  # some containers have none
        return lambda: True
    netlink.setblocking(False)

    def stirred() -> bool:
        received = False
        while True:
            try:
                received = bool(netlink.recv(65536)) or received
            except BlockingIOError:
                return received
            except OSError:  # more has happened than the kernel kept for us
                received = True

    return stirred


class NetworkChangeMonitor:
    """Looks again and again whether the machine is attached otherwise."""

    def __init__(self) -> None:
        self._poll_changes = _subscribe_to_changes()
        self._reconciled = True

    def invalidate(self) -> None:
        """Find out anew at the next look, though no address may be another: the machine slept."""
        self._reconciled = False

    async def watch(self, on_change: Callable[[], None], reconcile: Callable[[], Awaitable[bool]]) -> None:
        """Call `changed` at each change, and then `settle` until it returns that all is well; for ever.

        An address often comes before the route that makes it useful, so one try would not do.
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


# Notices that the machine, or this process, has slept: connections are then not what they seem.  Linux counts
# suspended time in CLOCK_BOOTTIME and not in CLOCK_MONOTONIC, so their difference grows by a sleep. Where there is no
# such clock, and for a process that was stopped, a timer of our own that comes late tells. The wall clock counts for
# nothing: it may be set.


MAX_POLL_DELAY = 5.0
"""A look that comes later than that was not merely kept waiting by a busy machine."""
MIN_SUSPEND_TIME = 2.0


@dataclass(frozen=True, slots=True)
class Clocks:
    """Both clocks in seconds; `boot` is None where there is none."""

    monotonic: float
    boot: float | None


def read_clocks() -> Clocks:
    """Read them."""
    boot = getattr(time, "CLOCK_BOOTTIME", None)
    return Clocks(time.monotonic(), time.clock_gettime(boot) if boot is not None else None)


def compute_suspend_time(before: Clocks, after: Clocks, period: float) -> float:
    """Return for how many seconds machine or process slept between two looks that should be `period` apart; 0: it did
    not."""
    delay = after.monotonic - before.monotonic - period
    if before.boot is not None and after.boot is not None:
        suspended = (after.boot - before.boot) - (after.monotonic - before.monotonic)
        if suspended > MIN_SUSPEND_TIME:
            return suspended + max(0.0, delay)
    return delay if delay > MAX_POLL_DELAY else 0.0


class SuspendDetector:
    """Looks again and again."""

    def __init__(self, period: float, read: Callable[[], Clocks] = read_clocks) -> None:
        self._period, self._read = period, read
        self._previous = read()

    def poll(self) -> float:
        """Return for how many seconds there was sleep since the last look; 0 when there was none."""
        before, self._previous = self._previous, self._read()
        return compute_suspend_time(before, self._previous, self._period)
