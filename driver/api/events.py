"""The endpoint that lists and streams events."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from typing import Any

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import AuthenticationError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role

MAX_COUNT = 10_000  # events per request
MAX_BACKLOG = 1000
"""A streaming client is disconnected when it is this many events behind."""


class EventsHandler(ApiHandler):
    """``/v1/events``."""

    events: EventLog
    _streaming = False

    async def get(self) -> None:
        """List the newest events. With ``follow=1``, stream them and all later events as JSON lines."""
        node = self.get_query_argument("node", "")
        records = self.events.newest(self.get_int_argument("count", 100, MAX_COUNT), node)
        if self.get_query_argument("follow", "") == "1":
            await self._stream(records, node)
        else:
            self.write_json(serialize_events(records, self.peer))

    def on_connection_close(self) -> None:
        """Stop streaming when the client disconnects."""
        if self._streaming:
            self._streaming = False
            self._wakeup.set()

    async def _stream(self, backlog: list[JournalRecord], node: str) -> None:
        def on_record(record: JournalRecord) -> None:
            try:
                self.auth.check_not_revoked(self.peer)
            except AuthenticationError:
                self._streaming = False
            if len(backlog) >= MAX_BACKLOG:
                self._streaming = False
            elif not node or record.node == node:
                backlog.append(record)
            self._wakeup.set()

        self._streaming = True
        self._wakeup = asyncio.Event()
        self.set_header("content-type", "application/x-ndjson")
        unsubscribe = self.events.subscribe(on_record)
        try:
            while self._streaming:
                self._wakeup.clear()
                for event in serialize_events(backlog, self.peer):
                    self.write(json.dumps(event) + "\n")
                backlog.clear()
                await self.flush()
                await self._wakeup.wait()
        finally:
            unsubscribe()


def serialize_events(records: Iterable[JournalRecord], peer: Peer) -> list[dict[str, Any]]:
    """Convert the records that `peer` may see. Events of a cluster can contain its task keys and error messages."""
    return [
        serialize_event(record, peer.role)
        for record in records
        if peer.role is Role.ADMIN or "cluster" not in record.data or record.data.get("user") == peer.name
    ]


def serialize_event(record: JournalRecord, role: Role) -> dict[str, Any]:
    """Convert a record to JSON data. Only administrators see the ``data`` field, and never its hashes."""
    event: dict[str, Any] = to_builtins(record)
    event["data"].pop("digest", None)
    if record.kind == "token-created":
        del event["data"]["token"]["digest"]
    if role is not Role.ADMIN:
        del event["data"]
    return event
