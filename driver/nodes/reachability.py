"""Asks whether a worker's address can be reached from here, with a TLS handshake and nothing more."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from computemesh.net.address import parse_address
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity

PATIENCE = 5.0
"""Seconds."""
AGAIN = 5.0
"""Seconds until one that did not answer is asked again: its cable may be back."""


async def probe_worker(identity: Identity, address: str, timeout: float = PATIENCE) -> str:
    """Return why a worker at `address` (``tls://host:port``) does not answer; empty when it does."""
    host, port = parse_address(address.removeprefix("tls://"))
    context = identity.client_context((Role.NODE,))
    try:
        async with asyncio.timeout(timeout):
            _, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname="")
    except TimeoutError:
        return f"no answer within {timeout:g} s, a firewall may block it"
    except OSError as error:
        return error.strerror or str(error)
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return ""


async def probe_until_reachable(
    ask: Callable[[], Awaitable[str]], hear: Callable[[str], bool], again: float = AGAIN
) -> None:
    """Ask why a worker does not answer until it does, and tell `hear` each time, which returns whether to go on."""
    while True:
        fault = await ask()
        if not hear(fault) or not fault:
            return
        await asyncio.sleep(again)
