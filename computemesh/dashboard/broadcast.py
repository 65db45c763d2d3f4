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
from computemesh.protocol.control import decode
from computemesh.protocol.dashboard import Subscribe

logger = logging.getLogger("computemesh.screen_socket")


MOST_TOPICS = 20
"""At which one reader may look at a time."""


class Reader:
    """One reader: what it is sent while it still takes in the last message is dropped, and a snapshot makes up for it.

    `send` returns once the reader has taken a message; `snapshot` returns the message that says all there is.
    """

    def __init__(self, send: Callable[[bytes], Awaitable[None]], snapshot: Callable[[], bytes]) -> None:
        self._send, self._snapshot = send, snapshot
        self._writing: asyncio.Task[None] | None = None
        self._behind = False
        self._topics: dict[str, bytes] = {}
        """The newest of each that waits for the reader."""
        self.looks_at: frozenset[str] = frozenset()

    def show(self, topic: str, message: bytes) -> None:
        """Send a topic's newest message, now or when the reader has taken in the last one."""
        if self._writing is not None:
            self._topics[topic] = message
            return
        self._writing = asyncio.create_task(self._write(message))

    def tell(self, message: bytes) -> None:
        """Send `message`, or remember that this reader needs a snapshot."""
        if self._writing is not None:
            self._behind = True
            return
        self._writing = asyncio.create_task(self._write(message))

    async def _write(self, message: bytes) -> None:
        try:
            await self._send(message)
            while self._behind or self._topics:
                if self._behind:
                    self._behind = False
                    await self._send(self._snapshot())
                else:
                    await self._send(self._topics.pop(next(iter(self._topics))))
        finally:
            self._writing = None

    def leave(self) -> None:
        """Stop what is being sent."""
        if self._writing is not None:
            self._writing.cancel()


class Audience:
    """All readers of one stream. `snapshot` returns the message that says all there is."""

    def __init__(self, snapshot: Callable[[], bytes]) -> None:
        self._snapshot = snapshot
        self._readers: set[Reader] = set()
        self._shown: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._readers)

    def join(self, send: Callable[[bytes], Awaitable[None]]) -> Reader:
        """Add a reader and send it a snapshot. `send` must not raise when the reader has gone."""
        reader = Reader(send, self._snapshot)
        self._readers.add(reader)
        reader.tell(self._snapshot())
        return reader

    def leave(self, reader: Reader) -> None:
        """Take a reader out; one that is not there is ignored."""
        self._readers.discard(reader)
        reader.leave()
        self._forget()

    def tell(self, message: bytes) -> None:
        """Send `message` to everybody who keeps up."""
        for reader in tuple(self._readers):
            reader.tell(message)

    # ------------------------------------------------------------ topics

    @property
    def topics(self) -> frozenset[str]:
        """What anybody looks at."""
        return frozenset().union(*(reader.looks_at for reader in self._readers))

    def look(self, reader: Reader, at: Iterable[str]) -> None:
        """Have `reader` look at these topics and no others; what is known of new ones is sent at once."""
        topics = frozenset(list(at)[:MOST_TOPICS])
        new, reader.looks_at = topics - reader.looks_at, topics
        self._forget()
        for topic in sorted(new & self._shown.keys()):
            reader.show(topic, self._shown[topic])

    def show(self, topic: str, message: bytes) -> None:
        """Send a topic's message to those who look at it, unless it is the last one again."""
        if self._shown.get(topic) == message:
            return
        self._shown[topic] = message
        for reader in tuple(self._readers):
            if topic in reader.looks_at:
                reader.show(topic, message)

    def _forget(self) -> None:
        """Drop what nobody looks at: it grows old."""
        for topic in self._shown.keys() - self.topics:
            del self._shown[topic]


# A screen, or a server of screens, at the other end of a WebSocket: it is told of the mesh, and says what it shows.


class Source(Protocol):
    """Who tells of the mesh: the driver's feed, or an `Upstream` that follows it."""

    def join(self, send: Callable[[bytes], Awaitable[None]]) -> Reader:
        """Begin to tell."""

    def look(self, reader: Reader, at: Iterable[str]) -> None:
        """Tell of these topics too."""

    def leave(self, reader: Reader) -> None:
        """Tell nothing more."""


class ScreenSocket(websocket.WebSocketHandler):
    """Passes on what its source tells. Who may open it is for the subclass to say."""

    def initialize(self, upstream: Source) -> None:
        """Keep the source, which all share; called by tornado."""
        self._upstream = upstream
        self._mesh_reader: Reader | None = None

    def get_compression_options(self) -> dict[str, Any]:
        """Compress; called by tornado."""
        return {}

    def open(self, *args: str, **kwargs: str) -> None:
        """Begin to tell; called by tornado."""
        super().open(*args, **kwargs)
        self._mesh_reader = self._upstream.join(self._tell)

    async def _tell(self, message: bytes) -> None:
        with contextlib.suppress(websocket.WebSocketClosedError):
            await self.write_message(message)

    def on_message(self, message: str | bytes) -> None:
        """Hear what a screen shows; called by tornado."""
        try:
            looks = decode(message, Subscribe)
        except ComputeMeshError as error:
            self.misunderstood(error)
            return
        if self._mesh_reader is not None:
            self._upstream.look(self._mesh_reader, looks.topics)

    def misunderstood(self, error: ComputeMeshError) -> None:
        """The other end has said something that it should not."""
        logger.warning("a screen said what is not understood: %s", error)

    def on_close(self) -> None:
        """Stop telling; called by tornado."""
        super().on_close()
        if self._mesh_reader is not None:
            self._upstream.leave(self._mesh_reader)
