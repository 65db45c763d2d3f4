"""Connects two asyncio streams."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

CHUNK_SIZE = 2**18  # bytes

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def splice(first: Stream, second: Stream, reserve_bandwidth: Callable[[int], float] = lambda size: 0) -> None:
    """Copy data in both directions until one of the streams ends. The caller closes them.

    `reserve_bandwidth` returns the seconds to wait after copying a number of bytes.
    """

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(CHUNK_SIZE):
                writer.write(data)
                await writer.drain()
                if delay := reserve_bandwidth(len(data)):
                    await asyncio.sleep(delay)

    copies = [asyncio.create_task(copy(first[0], second[1])), asyncio.create_task(copy(second[0], first[1]))]
    try:
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in copies:
            task.cancel()
