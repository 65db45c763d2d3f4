"""Broadcast the dashboard feed without letting slow subscribers block the sender or grow a queue.

Every subscriber receives a snapshot followed by deltas. It can also subscribe to topics, in which each message
supersedes the previous one. Producers compute only the topics that have subscribers.
`computemesh.protocol.dashboard` defines the messages and lists the topics.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

from tornado import websocket

from computemesh.exceptions import ComputeMeshError
from computemesh.protocol.codec import decode
from computemesh.protocol.dashboard import Subscribe

logger = logging.getLogger(__name__)

MAX_TOPICS_PER_SUBSCRIBER = 20
MAX_REQUEST_SIZE = 2**16


class Subscriber:
    """One recipient of the feed. Deltas that arrive during a write are dropped and replaced by a snapshot.

    `send` completes when a message has been written. `snapshot` returns the encoded current state.
    """

    def __init__(self, send: Callable[[bytes], Awaitable[None]], snapshot: Callable[[], bytes]) -> None:
        self._send, self._snapshot = send, snapshot
        self._write_task: asyncio.Task[None] | None = None
        self._needs_snapshot = False
        self._pending: dict[str, bytes] = {}
        """The latest unsent message of each topic."""
        self.topics: frozenset[str] = frozenset()

    def send_topic(self, topic: str, message: bytes) -> None:
        """Send a topic message, after the current write if there is one."""
        if self._write_task is not None:
            self._pending[topic] = message
            return
        self._write_task = asyncio.create_task(self._write(message))

    def send(self, message: bytes) -> None:
        """Send `message`, or schedule a snapshot instead if a write is in progress."""
        if self._write_task is not None:
            self._needs_snapshot = True
            return
        self._write_task = asyncio.create_task(self._write(message))

    async def _write(self, message: bytes) -> None:
        try:
            await self._send(message)
            while self._needs_snapshot or self._pending:
                if self._needs_snapshot:
                    self._needs_snapshot = False
                    await self._send(self._snapshot())
                else:
                    await self._send(self._pending.pop(next(iter(self._pending))))
        finally:
            self._write_task = None

    def close(self) -> None:
        """Cancel the current write."""
        if self._write_task is not None:
            self._write_task.cancel()


class Broadcaster:
    """Distributes one feed to its subscribers. `snapshot` returns the encoded current state."""

    def __init__(self, snapshot: Callable[[], bytes]) -> None:
        self._snapshot = snapshot
        self._subscribers: set[Subscriber] = set()
        self._latest: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._subscribers)

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Add a subscriber and send it a snapshot. `send` must not raise if its connection is closed."""
        subscriber = Subscriber(send, self._snapshot)
        self._subscribers.add(subscriber)
        subscriber.send(self._snapshot())
        return subscriber

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber, if present."""
        self._subscribers.discard(subscriber)
        subscriber.close()
        self._drop_unused_topics()

    def broadcast(self, message: bytes) -> None:
        """Send `message` to all subscribers."""
        for subscriber in tuple(self._subscribers):
            subscriber.send(message)

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have at least one subscriber."""
        return frozenset().union(*(subscriber.topics for subscriber in self._subscribers))

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Replace a subscriber's topics, and send the cached message of each added topic."""
        selected = frozenset(itertools.islice(topics, MAX_TOPICS_PER_SUBSCRIBER))
        new, subscriber.topics = selected - subscriber.topics, selected
        self._drop_unused_topics()
        for topic in sorted(new & self._latest.keys()):
            subscriber.send_topic(topic, self._latest[topic])

    def publish(self, topic: str, message: bytes) -> None:
        """Send `message` to the topic's subscribers, unless it equals the previous message."""
        if self._latest.get(topic) == message:
            return
        self._latest[topic] = message
        for subscriber in tuple(self._subscribers):
            if topic in subscriber.topics:
                subscriber.send_topic(topic, message)

    def _drop_unused_topics(self) -> None:
        """Drop cached messages that would go stale, because topics without subscribers are not updated."""
        for topic in self._latest.keys() - self.topics:
            del self._latest[topic]


class FeedSource(Protocol):
    """A source of dashboard updates: the driver's feed, or a `FeedClient` connected to it."""

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Add a subscriber that receives messages through `send`."""

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Replace a subscriber's topics."""

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber."""


class DashboardSocket(websocket.WebSocketHandler):
    """Serves a `FeedSource` to a browser or a `FeedClient`. Subclasses must authorize the request."""

    def initialize(self, upstream: FeedSource) -> None:
        """Store the source that all connections share."""
        self._upstream = upstream
        self._subscriber: Subscriber | None = None

    @property
    def max_message_size(self) -> int:
        """The largest `Subscribe` request, in bytes after decompression."""
        return MAX_REQUEST_SIZE

    def get_compression_options(self) -> dict[str, Any]:
        """Enable compression with the default options."""
        return {}

    def open(self, *args: str, **kwargs: str) -> None:
        """Subscribe to the feed."""
        super().open(*args, **kwargs)
        self._subscriber = self._upstream.subscribe(self._send_update)

    async def _send_update(self, message: bytes) -> None:
        with contextlib.suppress(websocket.WebSocketClosedError):
            await self.write_message(message)

    def on_message(self, message: str | bytes) -> None:
        """Handle a `Subscribe` request."""
        try:
            request = decode(message, Subscribe)
        except ComputeMeshError as error:
            self.on_invalid_message(error)
            return
        if self._subscriber is not None:
            self._upstream.set_topics(self._subscriber, request.topics)

    def on_invalid_message(self, error: ComputeMeshError) -> None:
        """Handle a message that could not be decoded."""
        logger.warning("Invalid message from a dashboard client: %s", error)

    def on_close(self) -> None:
        """Unsubscribe from the feed."""
        super().on_close()
        if self._subscriber is not None:
            self._upstream.unsubscribe(self._subscriber)
