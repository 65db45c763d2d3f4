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
from computemesh.node_agent.connection.backoff import BackOff
from computemesh.node_agent.connection.client import Link
from computemesh.security.credentials import Identity

logger = logging.getLogger("computemesh.node_agent")


FIRST_DELAY = 0.5
LONGEST_DELAY = 15.0
RENEWAL_SECONDS = 60.0
"""How often the certificate's age is looked at."""
LOST_SECONDS = 6.0
"""Without the driver, after which it is looked for elsewhere; one that is restarted is back by then."""


class Reaching:
    """One agent's way to its driver; `broke` is called at the end of each connection."""

    def __init__(self, identity: Identity, link: Link, broke: Callable[[], None], random: Random) -> None:
        self.identity = identity
        """It says where the driver is."""
        self._link, self._broke = link, broke
        self._backoff = BackOff(FIRST_DELAY, LONGEST_DELAY, random)
        self._hurry = asyncio.Event()
        self._known = False
        self.connected = False
        """The driver has welcomed this node, and the connection stands."""

    def welcomed(self) -> bool:
        """Take note that the driver has admitted this node; return whether it is the first time."""
        if not self.connected:
            logger.info("connected to the driver at %s", self.identity.driver)
        first, self._known, self.connected = not self._known, True, True
        return first

    async def stay_connected(self) -> None:
        """Speak with the driver, for ever; the worker runs on while it is away.

        Raises:
            Refused: the driver turned this node away for good.
            AuthenticationError: at the first try, what answers is not this mesh's driver.
        """
        heard = float("-inf")
        while True:
            self._hurry.clear()
            try:
                await self._link.converse()
            except RequestRejectedError:
                raise
            except (AuthenticationError, DriverUnreachableError) as error:
                failed = error
            self._broke()
            if self.connected:
                self._backoff.reset()
                heard = time.monotonic()
            self.connected = False
            if time.monotonic() - heard > LOST_SECONDS and await self._find_driver():
                continue
            # At the first try it is for a person to mend; later it may be a captive portal on another network.
            if isinstance(failed, AuthenticationError) and not self._known:
                raise failed
            logger.warning("%s", failed)
            await self._wait()

    async def stay_certified(self, renewed: Callable[[], None]) -> None:
        """Renew the certificate at half of its life, for ever, and call `renewed` then."""
        while True:
            if self.identity.renewal_due(time.time()):
                try:
                    await asyncio.to_thread(renew, self.identity)
                    logger.info("renewed the certificate")
                    renewed()
                except DriverError as error:
                    logger.warning("the certificate could not be renewed: %s", error)
            await asyncio.sleep(RENEWAL_SECONDS)

    async def _wait(self) -> None:
        delay = self._backoff.next()
        logger.info("tries the driver again in %.1f s", delay)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay):
                await self._hurry.wait()
                self._backoff.reset()

    async def _find_driver(self) -> bool:
        """Look for the driver elsewhere; return whether it was found there."""
        found = await asyncio.to_thread(rediscover_driver, self.identity)
        if found is not None:
            self.identity = found
            self._link.driver_is(found)
        return found is not None

    def moved(self) -> None:
        """This machine has another address, or a cable is back: the connection may stand or not."""
        logger.info("the network is another; asks the driver at once")
        self._link.doubt()
        self._hurry.set()

    def woke(self) -> None:
        """This machine slept: what is at the other end may have given the connection up long ago."""
        self._link.hang_up()
        self._hurry.set()


# Notices that this machine has another address, or that a cable or Wi-Fi is back, without having slept.  On Linux the
# kernel says when a look is worth it (rtnetlink(7)); elsewhere one is taken each second.


LOOK_SECONDS = 1.0
LINKS, ADDRESSES_4, ADDRESSES_6 = 0x1, 0x10, 0x100
"""Groups of rtnetlink's messages."""


def addresses() -> frozenset[str]:
    """Return the addresses under which others may reach this machine now: those of interfaces with a carrier."""
    import psutil

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    found = {
        each.address.partition("%")[0]
        for name, all_of_it in psutil.net_if_addrs().items()
        if name in up
        for each in all_of_it
        if each.family in (socket.AF_INET, socket.AF_INET6)
    }
    return frozenset(address for address in found if _leads_anywhere(address))


def _leads_anywhere(address: str) -> bool:
    known = ipaddress.ip_address(address)
    return not (known.is_loopback or known.is_link_local)


def stirrings() -> Callable[[], bool]:
    """Return what tells whether anything has happened to interfaces or addresses since it was last asked."""
    if sys.platform != "linux":
        return lambda: True
    try:
        kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
        kernel.bind((0, LINKS | ADDRESSES_4 | ADDRESSES_6))
    except OSError:  # some containers have none
        return lambda: True
    kernel.setblocking(False)

    def stirred() -> bool:
        any_news = False
        while True:
            try:
                any_news = bool(kernel.recv(65536)) or any_news
            except BlockingIOError:
                return any_news
            except OSError:  # more has happened than the kernel kept for us
                any_news = True

    return stirred


class Roaming:
    """Looks again and again whether the machine is attached otherwise."""

    def __init__(self) -> None:
        self._stirred = stirrings()
        self._settled = True

    def doubt(self) -> None:
        """Find out anew at the next look, though no address may be another: the machine slept."""
        self._settled = False

    async def follow(self, changed: Callable[[], None], settle: Callable[[], Awaitable[bool]]) -> None:
        """Call `changed` at each change, and then `settle` until it returns that all is well; for ever.

        An address often comes before the route that makes it useful, so one try would not do.
        """
        before = now = addresses()
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if self._stirred():
                now = addresses()
            if now and now != before:
                changed()
                self._settled = False
            before = now
            if now and not self._settled:
                self._settled = await settle()


# Notices that the machine, or this process, has slept: connections are then not what they seem.  Linux counts
# suspended time in CLOCK_BOOTTIME and not in CLOCK_MONOTONIC, so their difference grows by a sleep. Where there is no
# such clock, and for a process that was stopped, a timer of our own that comes late tells. The wall clock counts for
# nothing: it may be set.


LATE_SECONDS = 5.0
"""A look that comes later than that was not merely kept waiting by a busy machine."""
ASLEEP_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Clocks:
    """Both clocks in seconds; `boot` is None where there is none."""

    monotonic: float
    boot: float | None


def clocks() -> Clocks:
    """Read them."""
    boot = getattr(time, "CLOCK_BOOTTIME", None)
    return Clocks(time.monotonic(), time.clock_gettime(boot) if boot is not None else None)


def slept(before: Clocks, after: Clocks, period: float) -> float:
    """Return for how many seconds machine or process slept between two looks that should be `period` apart; 0: it did
    not."""
    late = after.monotonic - before.monotonic - period
    if before.boot is not None and after.boot is not None:
        asleep = (after.boot - before.boot) - (after.monotonic - before.monotonic)
        if asleep > ASLEEP_SECONDS:
            return asleep + max(0.0, late)
    return late if late > LATE_SECONDS else 0.0


class Wakefulness:
    """Looks again and again."""

    def __init__(self, period: float, read: Callable[[], Clocks] = clocks) -> None:
        self._period, self._read = period, read
        self._before = read()

    def look(self) -> float:
        """Return for how many seconds there was sleep since the last look; 0 when there was none."""
        before, self._before = self._before, self._read()
        return slept(before, self._before, self._period)
