"""Readers of one stream of snapshots and deltas, of which none can make the sender wait or grow a queue.

Beside the stream there are topics, each one message that replaces the one before. A reader gets those that it looks at,
and nobody makes a topic at which nobody looks.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

from tornado import websocket

from computemesh.exceptions import ComputeMeshError
from computemesh.protocol.codec import decode
from computemesh.protocol.dashboard import Subscribe

logger = logging.getLogger("computemesh.screen_socket")


MAX_TOPICS = 20
"""At which one reader may look at a time."""


class Subscriber:
    """One reader: what it is sent while it still takes in the last message is dropped, and a snapshot makes up for it.

    `send` returns once the reader has taken a message; `snapshot` returns the message that says all there is.
    """

    def __init__(self, send: Callable[[bytes], Awaitable[None]], snapshot: Callable[[], bytes]) -> None:
        self._send, self._snapshot = send, snapshot
        self._write_task: asyncio.Task[None] | None = None
        self._needs_snapshot = False
        self._pending: dict[str, bytes] = {}
        """The newest of each that waits for the reader."""
        self.topics: frozenset[str] = frozenset()

    def send_topic(self, topic: str, message: bytes) -> None:
        """Send a topic's newest message, now or when the reader has taken in the last one."""
        if self._write_task is not None:
            self._pending[topic] = message
            return
        self._write_task = asyncio.create_task(self._write(message))

    def send(self, message: bytes) -> None:
        """Send `message`, or remember that this reader needs a snapshot."""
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
        """Stop what is being sent."""
        if self._write_task is not None:
            self._write_task.cancel()


class Broadcaster:
    """All readers of one stream. `snapshot` returns the message that says all there is."""

    def __init__(self, snapshot: Callable[[], bytes]) -> None:
        self._snapshot = snapshot
        self._subscribers: set[Subscriber] = set()
        self._latest: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._subscribers)

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Add a reader and send it a snapshot. `send` must not raise when the reader has gone."""
        subscriber = Subscriber(send, self._snapshot)
        self._subscribers.add(subscriber)
        subscriber.send(self._snapshot())
        return subscriber

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Take a reader out; one that is not there is ignored."""
        self._subscribers.discard(subscriber)
        subscriber.close()
        self._drop_unused_topics()

    def broadcast(self, message: bytes) -> None:
        """Send `message` to everybody who keeps up."""
        for subscriber in tuple(self._subscribers):
            subscriber.send(message)

    # ------------------------------------------------------------ topics

    @property
    def topics(self) -> frozenset[str]:
        """What anybody looks at."""
        return frozenset().union(*(subscriber.topics for subscriber in self._subscribers))

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Have `reader` look at these topics and no others; what is known of new ones is sent at once."""
        selected = frozenset(list(topics)[:MAX_TOPICS])
        new, subscriber.topics = selected - subscriber.topics, selected
        self._drop_unused_topics()
        for topic in sorted(new & self._latest.keys()):
            subscriber.send_topic(topic, self._latest[topic])

    def publish(self, topic: str, message: bytes) -> None:
        """Send a topic's message to those who look at it, unless it is the last one again."""
        if self._latest.get(topic) == message:
            return
        self._latest[topic] = message
        for subscriber in tuple(self._subscribers):
            if topic in subscriber.topics:
                subscriber.send_topic(topic, message)

    def _drop_unused_topics(self) -> None:
        """Drop what nobody looks at: it grows old."""
        for topic in self._latest.keys() - self.topics:
            del self._latest[topic]


# A screen, or a server of screens, at the other end of a WebSocket: it is told of the mesh, and says what it shows.


class FeedSource(Protocol):
    """Who tells of the mesh: the driver's feed, or an `Upstream` that follows it."""

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Begin to tell."""

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Tell of these topics too."""

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Tell nothing more."""


class DashboardSocket(websocket.WebSocketHandler):
    """Passes on what its source tells. Who may open it is for the subclass to say."""

    def initialize(self, upstream: FeedSource) -> None:
        """Keep the source, which all share; called by tornado."""
        self._upstream = upstream
        self._subscriber: Subscriber | None = None

    def get_compression_options(self) -> dict[str, Any]:
        """Compress; called by tornado."""
        return {}

    def open(self, *args: str, **kwargs: str) -> None:
        """Begin to tell; called by tornado."""
        super().open(*args, **kwargs)
        self._subscriber = self._upstream.subscribe(self._send_update)

    async def _send_update(self, message: bytes) -> None:
        with contextlib.suppress(websocket.WebSocketClosedError):
            await self.write_message(message)

    def on_message(self, message: str | bytes) -> None:
        """Hear what a screen shows; called by tornado."""
        try:
            request = decode(message, Subscribe)
        except ComputeMeshError as error:
            self.on_invalid_message(error)
            return
        if self._subscriber is not None:
            self._upstream.set_topics(self._subscriber, request.topics)

    def on_invalid_message(self, error: ComputeMeshError) -> None:
        """The other end has said something that it should not."""
        logger.warning("a screen said what is not understood: %s", error)

    def on_close(self) -> None:
        """Stop telling; called by tornado."""
        super().on_close()
        if self._subscriber is not None:
            self._upstream.unsubscribe(self._subscriber)
