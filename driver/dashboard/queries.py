"""Queries to the schedulers of several clusters. A scheduler that fails or hangs affects only its own part."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from computemesh.driver.clusters.cluster import Cluster
from computemesh.driver.dashboard.responses import MAX_POLLED_SIZE, MAX_RESPONSE_SIZE, validate
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Peer, Role

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_ERROR_LENGTH = 2000
POLL_TIMEOUT = 5.0
GRACE_PERIOD = 0.25
"""Seconds for which the feed waits for a response. A later response is used in the next round."""
MIN_REFRESH_INTERVAL = 0.5
MAX_AGE = 10.0
"""Seconds after which a cached response is no longer shown."""


def get_scope(peer: Peer) -> str | None:
    """Return the user whose clusters `peer` may inspect and control, or None for all users."""
    return None if peer.role is Role.ADMIN else peer.name


@dataclass(frozen=True, slots=True)
class Query(Generic[T]):
    """A `SchedulerRequest` and the type of its response."""

    method: str
    model: type[T]
    argument: str = ""
    node: str = ""

    async def send(self, cluster: Cluster, timeout: float = 10.0, max_size: int = MAX_RESPONSE_SIZE) -> T:
        """Return the validated response of one scheduler.

        Raises
        ------
        RequestRejectedError
            If the scheduler is unavailable, reports an error, or sends an invalid response.
        """
        try:
            response = await cluster.request(self.method, self.argument, timeout=timeout, node=self.node)
        except RequestRejectedError as error:
            text = "".join(filter(str.isprintable, str(error)[:MAX_ERROR_LENGTH]))
            raise RequestRejectedError(text, error.status) from None
        return validate(response, self.model, max_size)

    async def send_all(
        self, clusters: Iterable[Cluster], timeout: float = POLL_TIMEOUT, max_size: int = MAX_RESPONSE_SIZE
    ) -> tuple[list[tuple[Cluster, T]], list[RequestRejectedError]]:
        """Query the running clusters concurrently. Return the valid responses and the errors."""
        responses: list[tuple[Cluster, T]] = []
        errors: list[RequestRejectedError] = []

        async def collect(cluster: Cluster) -> None:
            try:
                responses.append((cluster, await self.send(cluster, timeout, max_size)))
            except RequestRejectedError as error:
                logger.debug("Cluster %s did not answer %r: %s", cluster.id, self.method, error)
                errors.append(error)

        await asyncio.gather(*(collect(cluster) for cluster in clusters if cluster.running))
        return sorted(responses, key=lambda pair: pair[0].id), errors


@dataclass(slots=True)
class _CacheEntry:
    response: Any = None
    received_at: float = -math.inf
    requested_at: float = -math.inf
    refresh: asyncio.Task[None] | None = None


class ResponseCache:
    """The latest responses to the feed's queries, shared by all subscribers.

    At most one request per cluster and query is pending, so requests to a hung scheduler do not accumulate.
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[str, Query[Any]], _CacheEntry] = {}
        self._pruned_at = 0.0

    async def collect(self, clusters: Sequence[Cluster], query: Query[T]) -> list[tuple[Cluster, T]]:
        """Return the recent responses of the running clusters. This takes at most `GRACE_PERIOD` seconds."""
        now = time.monotonic()
        self._prune(now)
        entries = [(cluster, self._refresh(cluster, query, now)) for cluster in clusters if cluster.running]
        if new := [entry.refresh for _, entry in entries if entry.refresh and now - entry.requested_at < GRACE_PERIOD]:
            await asyncio.wait(new, timeout=GRACE_PERIOD)
        return [(cluster, entry.response) for cluster, entry in entries if now - entry.received_at < MAX_AGE]

    def _refresh(self, cluster: Cluster, query: Query[Any], now: float) -> _CacheEntry:
        entry = self._entries.setdefault((cluster.id, query), _CacheEntry())
        if entry.refresh is None and now - entry.requested_at >= MIN_REFRESH_INTERVAL:
            entry.requested_at = now
            entry.refresh = asyncio.create_task(self._fetch(cluster, query, entry))
        return entry

    async def _fetch(self, cluster: Cluster, query: Query[Any], entry: _CacheEntry) -> None:
        try:
            entry.response = await query.send(cluster, POLL_TIMEOUT, MAX_POLLED_SIZE)
            entry.received_at = time.monotonic()
        except RequestRejectedError as error:
            logger.debug("Cluster %s did not answer %r: %s", cluster.id, query.method, error)
            entry.response, entry.received_at = None, -math.inf
        finally:
            entry.refresh = None

    def _prune(self, now: float) -> None:
        if now - self._pruned_at > MAX_AGE:
            self._pruned_at = now
            self._entries = {
                key: entry
                for key, entry in self._entries.items()
                if entry.refresh or now - entry.requested_at < MAX_AGE
            }
