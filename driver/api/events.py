"""Endpoints that list, stream and search events."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterable
from typing import Annotated, Any

from msgspec import Meta

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonNegative
from computemesh.driver.state.event_kinds import AUDIT_ONLY_KINDS, KNOWN_KINDS
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.journal import RecordFilter
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role
from computemesh.utils.time import parse_duration

MAX_COUNT = 10_000  # events per request
MAX_BACKLOG = 1000
"""A streaming client is disconnected when it is this many events behind."""
JSON_LINES = "application/x-ndjson"

Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]


class EventsHandler(ApiHandler):
    """``/v1/events``."""

    events: EventLog
    _streaming = False

    @operation(response=list[dict[str, Any]], produces=(JSON_LINES,))
    async def get(self, *, node: str = "", count: Count = 100, after: NonNegative = 0, follow: bool = False) -> None:
        """List the newest events whose sequence number exceeds ``after``.

        With ``follow=1``, stream them and all later events as JSON lines.
        """
        if follow:
            await self._stream(count, node, after)
        else:
            self.write_json(await _search(self, count, RecordFilter(node=node, after=after)))

    def on_connection_close(self) -> None:
        """Stop streaming when the client disconnects."""
        if self._streaming:
            self._streaming = False
            self._wakeup.set()

    async def _stream(self, count: int, node: str, after: int) -> None:
        backlog: list[JournalRecord] = []

        def on_record(record: JournalRecord) -> None:
            try:
                self.auth.check_not_revoked(self.peer)
            except AuthenticationError:
                self._streaming = False
            if len(backlog) >= MAX_BACKLOG:
                self._streaming = False
            elif node in ("", record.node) and record.kind not in AUDIT_ONLY_KINDS:
                backlog.append(record)
            self._wakeup.set()

        self._streaming = True
        self._wakeup = asyncio.Event()
        self.set_header("content-type", JSON_LINES)
        unsubscribe = self.events.subscribe(on_record)
        try:
            # Records that are written during the query arrive through the subscription.
            history = RecordFilter(node=node, after=after, before=self.events.last_sequence + 1)
            for event in await _search(self, count, history):
                self.write(json.dumps(event) + "\n")
            while self._streaming:
                self._wakeup.clear()
                for event in serialize_events(backlog, self.peer):
                    self.write(json.dumps(event) + "\n")
                backlog.clear()
                await self.flush()
                await self._wakeup.wait()
        finally:
            unsubscribe()


class AuditHandler(ApiHandler):
    """``/v1/audit``."""

    allowed_roles = ADMIN_ROLES
    events: EventLog

    @operation()
    async def get(
        self,
        *,
        user: str = "",
        node: str = "",
        kind: str = "",
        since: str = "",
        before: NonNegative = 0,
        count: Count = 100,
    ) -> list[dict[str, Any]]:
        """List the newest ``count`` events that match ``user``, ``node``, ``kind`` and the duration ``since``.

        To get the previous page, set ``before`` to the sequence number of the first event.
        """
        if kind and kind not in KNOWN_KINDS:
            raise RequestRejectedError(f"Unknown event kind {kind!r}. Use one of {', '.join(sorted(KNOWN_KINDS))}.")
        try:
            start = time.time() - parse_duration(since) if since else 0.0
        except ValueError:
            raise RequestRejectedError(
                f"Invalid since={since!r:.100}. Use a duration such as 30min, 24h or 7d."
            ) from None
        return await _search(self, count, RecordFilter(node, user, kind, start, before, audit=True))


async def _search(handler: EventsHandler | AuditHandler, count: int, selection: RecordFilter) -> list[dict[str, Any]]:
    async with handler.caller_lock:
        records = await handler.events.search(count, selection)
        return await asyncio.to_thread(serialize_events, records, handler.peer)


def serialize_events(records: Iterable[JournalRecord], peer: Peer) -> list[dict[str, Any]]:
    """Convert the records that `peer` may see. Events of a cluster can contain its task keys and error messages."""
    return [
        serialize_event(record, peer.role)
        for record in records
        if peer.role is Role.ADMIN
        or record.data.keys().isdisjoint(("cluster", "environment", "batch_job", "account"))
        or record.data.get("user") == peer.name
    ]


def serialize_event(record: JournalRecord, role: Role) -> dict[str, Any]:
    """Convert a record to JSON data. Only administrators see ``actor``, ``source`` and ``data``, without hashes."""
    event: dict[str, Any] = to_builtins(record)
    event["data"].pop("digest", None)
    if record.kind == "cluster-started":
        event["data"]["record"].pop("authority", None)
    if record.kind == "token-created":
        del event["data"]["token"]["digest"]
    if role is not Role.ADMIN:
        del event["data"], event["actor"], event["source"]
    return event
