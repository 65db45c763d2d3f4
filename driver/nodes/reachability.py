"""Checks with a TLS handshake that the driver can reach a worker."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable

from computemesh.exceptions import ComputeMeshError
from computemesh.net.address import parse_address

PROBE_TIMEOUT = 5.0
RETRY_INTERVAL = 5.0


async def probe_worker(context: ssl.SSLContext, address: str, timeout: float = PROBE_TIMEOUT) -> str:
    """Connect to ``tls://host:port``. Return an error message, or an empty string on success."""
    try:
        host, port = parse_address(address.removeprefix("tls://"))
        async with asyncio.timeout(timeout):
            _, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname="")
    except TimeoutError:
        return f"no response within {timeout:g} s, possibly because of a firewall"
    except OSError as error:
        return error.strerror or str(error)
    except (ComputeMeshError, ValueError):
        return "its address is invalid"
    # A failed TLS shutdown leaves an error in OpenSSL's queue, which would then break another connection.
    writer.transport.abort()
    return ""


async def probe_until_reachable(
    probe: Callable[[], Awaitable[str]], on_result: Callable[[str], bool], interval: float = RETRY_INTERVAL
) -> None:
    """Repeat `probe` every `interval` seconds, until it succeeds or `on_result` returns False.

    `probe` returns an error message, which is empty on success. `on_result` receives that message.
    """
    while True:
        error = await probe()
        if not on_result(error) or not error:
            return
        await asyncio.sleep(interval)
