"""The one connection from a server of screens to the driver, shared by all screens and open only while there is one.

Such a server is Jupyter's, or `mesh ui`. Certificates and the driver's address stay on this side: a browser gets rows
to show, or a sentence that says why not.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from tornado import httpclient, iostream, websocket

from computemesh.dashboard.broadcast import Audience, Reader
from computemesh.exceptions import AuthenticationError, ComputeMeshError, DriverUnreachable, NotConnectedError, Refused
from computemesh.net.api_client import DriverClient, url_of
from computemesh.protocol.control import Message, decode, encode
from computemesh.protocol.dashboard import (
    FEED_VERSION,
    FeedDelta,
    FeedMessage,
    FeedNotice,
    FeedSnapshot,
    FeedState,
    FeedTopic,
    Subscribe,
    apply_feed_message,
)
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity

logger = logging.getLogger("computemesh.upstream")
PATH = "/v1/feed"
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 5.0
"""Seconds between two attempts; doubled from the first to the longest while none succeeds."""
PING_SECONDS = 5.0
"""A driver that vanished without a word is noticed after two of these."""
CONNECT_SECONDS = 5.0
LARGEST_MESSAGE = 64 * 2**20


class Upstream:
    """Follows the driver's feed while anybody reads. `find` returns the identity to use, looked up at each attempt."""

    def __init__(self, find: Callable[[], Identity], first_pause: float = FIRST_PAUSE) -> None:
        self._find, self._first_pause = find, first_pause
        self._audience = Audience(self._whole)
        self._picture = FeedState()
        self._notice: FeedNotice | None = None
        self._following: asyncio.Task[None] | None = None
        self._connection: websocket.WebSocketClientConnection | None = None

    def look(self, reader: Reader, at: Iterable[str]) -> None:
        """Have a screen look at these topics beside the nodes."""
        self._audience.look(reader, at)
        self._say_what_is_looked_at()

    def _say_what_is_looked_at(self) -> None:
        if self._connection is not None:
            with contextlib.suppress(websocket.WebSocketClosedError):
                self._connection.write_message(encode(Subscribe(topics=tuple(sorted(self._audience.topics)))))

    def join(self, send: Callable[[bytes], Awaitable[None]]) -> Reader:
        """Begin to tell a screen: all that is known at once, or why nothing is, then what changes."""
        if self._following is None:
            self._notice = FeedNotice(kind="connecting", text="Connecting to the mesh…")
            self._following = asyncio.create_task(self._follow())
        return self._audience.join(send)

    def leave(self, reader: Reader) -> None:
        """Tell a screen nothing more; the connection closes after the last one."""
        self._audience.leave(reader)
        if self._audience:
            self._say_what_is_looked_at()
        else:
            self.close()

    def close(self) -> None:
        """Close the connection."""
        if self._following is not None:
            self._following.cancel()
            self._following = None

    @property
    def following(self) -> bool:
        """Whether the connection is open or being opened."""
        return self._following is not None

    def _whole(self) -> bytes:
        return encode(self._notice or self._picture.snapshot())

    def _tell(self, message: Message) -> None:
        self._audience.tell(encode(message))

    # ------------------------------------------------------------ the driver

    async def _follow(self) -> None:
        pause = self._first_pause
        while True:
            try:
                async for message in _feed(self._find(), self._connected):
                    self._hear(message)
                    pause = self._first_pause
            except ComputeMeshError as error:
                self._explain(error)
            except OSError as error:
                # A certificate that is missing, or that is just being renewed.
                self._explain(AuthenticationError(f"This machine's certificate cannot be used: {error}"))
            self._connection = None
            # Many servers whose driver was restarted shall not come back in one moment.
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))
            pause = min(LONGEST_PAUSE, pause * 2)

    def _connected(self, connection: websocket.WebSocketClientConnection) -> None:
        self._connection = connection
        if self._audience.topics:
            self._say_what_is_looked_at()

    def _hear(self, message: FeedSnapshot | FeedDelta | FeedTopic) -> None:
        if isinstance(message, FeedTopic):
            self._audience.show(message.topic, encode(message))
            return
        if isinstance(message, FeedSnapshot) and message.version != FEED_VERSION:
            raise Refused(
                f"The driver's feed is of version {message.version}, this machine's {FEED_VERSION}: install the same "
                "computemesh on both, and restart the Jupyter server or `mesh ui`"
            )
        self._picture = apply_feed_message(self._picture, message)
        self._notice = None
        self._tell(message)

    def _explain(self, error: ComputeMeshError) -> None:
        notice = FeedNotice(kind=_kind_of(error), text=str(error))
        if notice != self._notice:
            logger.info("%s", error)
            self._notice = notice
            self._tell(notice)


def _kind_of(error: ComputeMeshError) -> str:
    if isinstance(error, NotConnectedError):
        return "no-mesh"
    return "refused" if isinstance(error, AuthenticationError | Refused) else "unreachable"


async def _feed(identity: Identity, connected: Callable[[websocket.WebSocketClientConnection], None]) -> Any:
    """Yield the driver's messages until the connection ends, and then raise why; `connected` is given it first.

    Raises:
        ComputeMeshError: there is no connection any more, in words.
    """
    request = httpclient.HTTPRequest(
        f"{url_of(identity.driver)}{PATH}".replace("https", "wss", 1),
        ssl_options=identity.client_context((Role.DRIVER,)),
        connect_timeout=CONNECT_SECONDS,
    )
    try:
        connection = await websocket.websocket_connect(
            request,
            compression_options={},
            ping_interval=PING_SECONDS,
            ping_timeout=PING_SECONDS,
            max_message_size=LARGEST_MESSAGE,
        )
    except (OSError, httpclient.HTTPError, iostream.StreamClosedError, websocket.WebSocketError) as error:
        raise await _why_not(identity, error) from None
    try:
        connected(connection)
        while (text := await connection.read_message()) is not None:
            yield decode(text, FeedMessage)
        if connection.close_reason:
            raise AuthenticationError(connection.close_reason)
        raise DriverUnreachable(f"The driver at {identity.driver} ended the connection: is it being restarted?")
    finally:
        connection.close()


async def _why_not(identity: Identity, error: Exception) -> ComputeMeshError:
    """Ask once more by plain HTTPS, whose answers are words."""
    client = DriverClient(identity, timeout=CONNECT_SECONDS)
    try:
        await asyncio.to_thread(client.get, PATH)
    except Refused as refusal:
        if refusal.status in (403, 404):
            return refusal
    except ComputeMeshError as reason:
        return reason
    return DriverUnreachable(f"The driver at {identity.driver} answers, but its feed does not: {error}")
