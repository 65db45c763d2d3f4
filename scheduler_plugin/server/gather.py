"""Relays gathered results from workers to a client in pieces, so that the scheduler never holds them in full."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections import defaultdict
from collections.abc import Collection
from typing import Any

from dask.typing import Key
from distributed import Scheduler
from distributed.comm import Comm
from distributed.core import send_recv

from computemesh.net.pieces import PIECE_SIZE
from computemesh.net.resumable import ResumableComm
from computemesh.protocol.dask_extensions import GET_PIECES_OP

logger = logging.getLogger("computemesh.scheduler_plugin")

MAX_WORKERS = 64
"""Workers from which one gather requests a first piece at the same time."""
MAX_PIECES = 2
"""Further pieces that one gather requests at the same time."""
WINDOW = 2 * PIECE_SIZE
"""No piece is requested while the client has not acknowledged this many bytes."""


async def gather(
    scheduler: Scheduler, comm: Comm, keys: Collection[Key], serializers: list[str] | None = None
) -> dict[Any, Any]:
    """Handle `distributed.Client.gather`. Only a resumable connection can receive pieces."""
    if not isinstance(comm, ResumableComm):
        return await scheduler.gather(keys, serializers)
    return await _Relay(scheduler, comm, serializers).run(keys)


class _Relay:
    """One gather."""

    def __init__(self, scheduler: Scheduler, client: ResumableComm, serializers: list[str] | None) -> None:
        self._scheduler, self._client, self._serializers = scheduler, client, serializers
        self._numbers = itertools.count()
        self._workers, self._pieces = asyncio.Semaphore(MAX_WORKERS), asyncio.Semaphore(MAX_PIECES)
        self._pending: set[Key] = set()
        self._unreachable: set[str] = set()
        self._unsupported: list[Key] = []
        """Keys that a worker did not send as pieces, such as actors. Dask's own gather handles them."""

    async def run(self, keys: Collection[Key]) -> dict[Any, Any]:
        self._pending.update(keys)
        while self._pending and not self._client.closed():
            by_worker: defaultdict[str, list[Key]] = defaultdict(list)
            missing = []
            for key, addresses in self._scheduler.get_who_has(self._pending).items():
                if holders := [address for address in addresses if address not in self._unreachable]:
                    by_worker[random.choice(holders)].append(key)
                else:
                    missing.append(key)
            if missing:
                logger.warning("No worker provides %d gathered results, such as %s", len(missing), missing[0])
                return {"status": "error", "keys": missing}  # The client waits for them, and gathers again.
            await asyncio.gather(*itertools.starmap(self._fetch, by_worker.items()))
        if self._unsupported:
            return await self._scheduler.gather(self._unsupported, self._serializers)
        return {"status": "OK", "data": {}}

    async def _fetch(self, address: str, keys: list[Key]) -> None:
        try:
            async with self._workers:
                await self._client.drain(WINDOW)
                worker = await self._scheduler.rpc.connect(address)
                try:
                    sent = set(await self._forward(worker, keys))
                except BaseException:
                    worker.abort()  # The worker may be waiting for the next request of this transfer.
                    raise
                finally:
                    self._scheduler.rpc.reuse(address, worker)
        except OSError:
            self._unreachable.add(address)
            return
        except Exception:
            logger.exception("Worker %s cannot send results in pieces", address)
            sent = set()
        self._pending.difference_update(keys)
        self._unsupported += [key for key in keys if key not in sent]

    async def _forward(self, worker: Comm, keys: list[Key]) -> Collection[Key]:
        """Pass the results of `keys` from a worker to the client. Return the keys that the worker had."""
        response = await send_recv(worker, op=GET_PIECES_OP, keys=keys, serializers=self._serializers)
        if response is None:  # The worker runs a version of ComputeMesh without this operation.
            return ()
        number = next(self._numbers)
        await self._client.write_part(number, response["sizes"], response.pop("piece").frames)
        for _ in range(response["pieces"] - 1):
            async with self._pieces:
                await self._client.drain(WINDOW)
                await worker.write("next")
                await self._client.write_part(number, (), (await worker.read()).frames)
        sent: Collection[Key] = response["keys"]
        return sent
