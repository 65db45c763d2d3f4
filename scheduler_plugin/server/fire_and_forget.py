"""Stores the unfinished tasks of `distributed.fire_and_forget`, so that they outlive their client and their scheduler.

The tasks are stored in *batches*, which are datasets that are not published. A key leaves its batch when its task ends.
The result is kept until that is recorded, so that a new scheduler finds either the record or the result.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import NamedTuple, TypeVar

from dask.typing import Key

from computemesh.exceptions import RequestRejectedError, SerializationError
from computemesh.protocol.failover import FIRE_AND_FORGET, STORE_OP
from computemesh.scheduler_plugin.compat import restore
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.recovery.adoption import Adoption
from computemesh.scheduler_plugin.server.datasets import DurableDatasets
from computemesh.utils.formatting import format_count

logger = logging.getLogger("computemesh.scheduler_plugin")

INTERVAL = 1.0
"""Seconds between updates of the batches. A task that ends within this time is not stored."""
FAILURE_DELAY = 10.0
"""Seconds after a failure to store a batch before the next attempt, unless a client is closing."""
MAX_BATCHES = 16
KEYS_PER_SECOND = 50_000
"""An update visits each stored key, so the interval grows with their number."""
HOLDER = "mesh-fire-and-forget"
"""The Dask client that wants results while the stored batches do not reflect them."""

T = TypeVar("T")


class _Request(NamedTuple):
    number: int
    urgent: bool
    received_at: float


def select_merged(sizes: Mapping[T, int]) -> list[T]:
    """Return the batches that a new batch must absorb, given their numbers of keys.

    Batches of a similar size are merged, so that a key is rewritten only a few times.
    """
    if len(sizes) < MAX_BATCHES:
        return []
    ordered = sorted(sizes, key=sizes.__getitem__)
    merged, total = ordered[:1], sizes[ordered[0]]
    for batch in ordered[1:]:
        if len(merged) > 1 and sizes[batch] > total:
            break
        merged.append(batch)
        total += sizes[batch]
    return merged


class FireAndForgetBatches:
    """Handles `STORE_OP`. `run` keeps the batches up to date, and passes the number of unfinished tasks to `report`."""

    def __init__(
        self, adapter: SchedulerAdapter, datasets: DurableDatasets, adoption: Adoption, report: Callable[[int], None]
    ) -> None:
        self._scheduler, self._datasets, self._adoption, self._report = adapter.scheduler, datasets, adoption, report
        self._unstored: dict[Key, float] = {}
        """The monotonic time at which each key has arrived."""
        self._requests: dict[str, _Request] = {}
        self._retry_at = -math.inf
        self._wake = asyncio.Event()
        self._scheduler.client_desires_keys((), HOLDER)
        adoption.keys_defined.connect(self._release_reused)
        adapter.observe_desired_keys(self._on_keys_desired)
        adapter.add_handlers({STORE_OP: self._handle_request}, stream=True)

    def _on_keys_desired(self, keys: Collection[Key], client: str) -> None:
        if client == FIRE_AND_FORGET:
            for key in keys:
                self._unstored.setdefault(key, time.monotonic())
            if not self._datasets.restored.is_set():  # A batch would run the task again if its result were gone.
                self._hold(keys)

    def _handle_request(self, client: str, number: int, urgent: bool) -> None:
        self._requests[client] = _Request(number, urgent, time.monotonic())
        if urgent:
            self._wake.set()

    async def run(self) -> None:
        """Update the batches until cancelled."""
        await self._datasets.wait_until_restored()
        while True:
            await self._remove_ended()
            self._release_held()
            stored = {key for batch in self._datasets.batches for key in batch.wanted}
            self._prune_unstored(stored)
            self._report(count := len(stored) + len(self._unstored))
            await self._store()
            self._release_held()
            with suppress(TimeoutError):
                async with asyncio.timeout(max(INTERVAL, count / KEYS_PER_SECOND)):
                    await self._wake.wait()
            self._wake.clear()

    def _release_reused(self, keys: Collection[Key]) -> None:
        """Release the ended tasks that keep these keys in use. Otherwise a new graph would get their old results."""
        tasks = self._scheduler.tasks
        owners = [HOLDER, *(batch.client for batch in self._datasets.batches)]
        if len(owners) == 1 and not self._scheduler.clients[HOLDER].wants_what:
            return
        pending, ended = [tasks[key] for key in keys if key in tasks], set()
        while pending:
            if (ts := pending.pop()) not in ended and self._has_ended(ts.key):
                ended.add(ts)
                pending += ts.dependents
        released = {owner: [ts.key for ts in ended & self._scheduler.clients[owner].wants_what] for owner in owners}
        for owner in filter(released.get, owners):
            self._scheduler.client_releases_keys(released[owner], owner)
        # A key that is still known stays held until its release is stored.
        self._hold([key for keys in released.values() for key in keys])

    def _has_ended(self, key: Key) -> bool:
        return (ts := self._scheduler.tasks.get(key)) is None or ts.state in ("memory", "erred", "released")

    def _hold(self, keys: Collection[Key]) -> None:
        with restore.mute_reports(self._scheduler):
            self._scheduler.client_desires_keys([key for key in keys if key in self._scheduler.tasks], HOLDER)

    def _release_held(self) -> None:
        if keys := [ts.key for ts in self._scheduler.clients[HOLDER].wants_what]:
            self._scheduler.client_releases_keys(keys, HOLDER)

    async def _remove_ended(self) -> None:
        for batch in self._datasets.batches:
            if not batch.lacks_variables and (ended := list(filter(self._has_ended, batch.wanted))):
                self._log_losses(ended)
                self._hold(ended)
                self._adoption.hold(ended)
                self._scheduler.client_releases_keys(ended, batch.client)
            if not batch.wanted:
                self._datasets.remove_batch(batch)
        await self._datasets.save_releases()

    def _log_losses(self, keys: Collection[Key]) -> None:
        """Log the tasks that a restart has failed. They may have no client that could raise the error."""
        causes = [ts.exception_blame for ts in map(self._scheduler.tasks.get, keys) if ts is not None]
        if lost := [ts for ts in causes if ts is not None and restore.is_placeholder(ts)]:
            logger.error("Lost %s: %s", format_count(len(lost), "fire_and_forget task"), lost[0].exception_text)

    def _prune_unstored(self, stored: Collection[Key]) -> None:
        # Dask never releases a key whose task had ended before the call of `fire_and_forget`.
        if ended := list(filter(self._has_ended, self._unstored)):
            self._log_losses(ended)
            self._scheduler.client_releases_keys(ended, FIRE_AND_FORGET)
        tasks, wanted = self._scheduler.tasks, self._scheduler.clients[FIRE_AND_FORGET].wants_what
        self._unstored = {k: at for k, at in self._unstored.items() if k not in stored and tasks.get(k) in wanted}

    async def _store(self) -> None:
        """Store the new keys if they are due, and reply to the requests that this settles."""
        requests, now, error = dict(self._requests), time.monotonic(), ""
        oldest = next(iter(self._unstored.values()), math.inf)
        is_urgent = any(request.urgent for request in requests.values())
        if self._unstored and (is_urgent or now >= max(oldest + INTERVAL, self._retry_at)):
            if error := await self._add_batch():
                logger.warning("%s", error)
                self._retry_at = time.monotonic() + FAILURE_DELAY
            else:
                oldest = math.inf
        for client, request in requests.items():
            if (is_stored := request.received_at < oldest) or request.urgent:
                reply = {"op": STORE_OP, "number": request.number, "error": "" if is_stored else error}
                self._scheduler.client_send(client, reply)
                if self._requests[client] is request:
                    del self._requests[client]

    async def _add_batch(self) -> str:
        """Store the unstored keys. Return the error, or an empty string."""
        sizes = {batch: len(batch.wanted) for batch in self._datasets.batches if not batch.lacks_variables}
        merged = select_merged(sizes)
        new, self._unstored = self._unstored, {}
        keys = list(dict.fromkeys([*(key for batch in merged for key in batch.wanted), *new]))
        self._hold(new)
        try:
            await self._datasets.add_batch(keys)
        except (RequestRejectedError, SerializationError) as error:
            self._unstored = new | self._unstored
            return str(error)
        for batch in merged:
            self._datasets.remove_batch(batch)
        return ""
