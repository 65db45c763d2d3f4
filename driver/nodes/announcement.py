"""Advertises the driver with mDNS, so that nodes can join without its address."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING

from computemesh.net.discovery import SERVICE_TYPE, announcement_properties
from computemesh.utils.errors import log_and_suppress

if TYPE_CHECKING:
    from zeroconf.asyncio import AsyncZeroconf
logger = logging.getLogger("computemesh.driver")
SHUTDOWN_STEP_TIMEOUT = 5.0
PIN_CHECK_INTERVAL = 1.0


@contextlib.asynccontextmanager
async def announce(host: str, port: int, get_pin: Callable[[], str], bind_address: str) -> AsyncIterator[None]:
    """Advertise ``host:port`` and the current CA fingerprint while the context is active.

    An empty `bind_address` uses the default interface. If multicast is unavailable, the failure is only logged.
    """
    stop = asyncio.Event()

    async def run() -> None:
        while not stop.is_set():
            pin = get_pin()
            async with _announce_pin(host, port, pin, bind_address):
                while not stop.is_set() and get_pin() == pin:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(stop.wait(), PIN_CHECK_INTERVAL)

    task = asyncio.create_task(run())
    try:
        yield
    finally:
        stop.set()
        await task


@contextlib.asynccontextmanager
async def _announce_pin(host: str, port: int, pin: str, bind_address: str) -> AsyncIterator[None]:
    registration = asyncio.create_task(_register(host, port, pin, bind_address))
    try:
        yield
    finally:
        with log_and_suppress(TimeoutError):
            zeroconf = await asyncio.wait_for(asyncio.shield(registration), SHUTDOWN_STEP_TIMEOUT)
            if zeroconf is not None:
                await asyncio.wait_for(zeroconf.async_unregister_all_services(), SHUTDOWN_STEP_TIMEOUT)
                await asyncio.wait_for(zeroconf.async_close(), SHUTDOWN_STEP_TIMEOUT)


async def _register(host: str, port: int, pin: str, bind_address: str) -> AsyncZeroconf | None:
    from zeroconf import InterfaceChoice, NonUniqueNameException
    from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

    interfaces = [bind_address] if bind_address not in ("", "0.0.0.0", "::") else InterfaceChoice.Default  # noqa: S104
    name = f"{socket.gethostname().split('.')[0]}-{port}"
    try:
        zeroconf = AsyncZeroconf(interfaces=interfaces)
    except OSError as error:
        logger.info("Cannot advertise the driver with mDNS: %s", error)
        return None
    try:
        info = AsyncServiceInfo(
            SERVICE_TYPE,
            f"{name}.{SERVICE_TYPE}",
            parsed_addresses=[host],
            port=port,
            properties=announcement_properties(pin),
            server=f"{name}.local.",
        )
        await (await zeroconf.async_register_service(info, allow_name_change=True))  # registration, then broadcast
        logger.info("Advertising the driver as %s at %s:%d", name, host, port)
    except (OSError, ValueError, NonUniqueNameException) as error:
        logger.info("Cannot advertise the driver with mDNS: %s", error)
    return zeroconf
