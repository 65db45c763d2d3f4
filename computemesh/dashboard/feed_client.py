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

from computemesh.dashboard.broadcast import Broadcaster, Subscriber
from computemesh.exceptions import (
    AuthenticationError,
    ComputeMeshError,
    DriverUnreachableError,
    NotConnectedError,
    RequestRejectedError,
)
from computemesh.net.api_client import DriverClient, driver_url
from computemesh.protocol.base import Message
from computemesh.protocol.codec import decode, encode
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
FEED_PATH = "/v1/feed"
INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 0.5, 5.0
"""Seconds between two attempts; doubled from the first to the longest while none succeeds."""
PING_INTERVAL = 5.0
"""A driver that vanished without a word is noticed after two of these."""
CONNECT_TIMEOUT = 5.0
MAX_MESSAGE_SIZE = 64 * 2**20


class FeedClient:
    """Follows the driver's feed while anybody reads. `find` returns the identity to use, looked up at each attempt."""

    def __init__(self, get_identity: Callable[[], Identity], retry_delay: float = INITIAL_RETRY_DELAY) -> None:
        self._get_identity, self._retry_delay = get_identity, retry_delay
        self._broadcaster = Broadcaster(self._snapshot)
        self._state = FeedState()
        self._notice: FeedNotice | None = None
        self._task: asyncio.Task[None] | None = None
        self._connection: websocket.WebSocketClientConnection | None = None

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Have a screen look at these topics beside the nodes."""
        self._broadcaster.set_topics(subscriber, topics)
        self._send_topics()

    def _send_topics(self) -> None:
        if self._connection is not None:
            with contextlib.suppress(websocket.WebSocketClosedError):
                self._connection.write_message(encode(Subscribe(topics=tuple(sorted(self._broadcaster.topics)))))

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Begin to tell a screen: all that is known at once, or why nothing is, then what changes."""
        if self._task is None:
            self._notice = FeedNotice(kind="connecting", text="Connecting to the mesh…")
            self._task = asyncio.create_task(self._run())
        return self._broadcaster.subscribe(send)

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Tell a screen nothing more; the connection closes after the last one."""
        self._broadcaster.unsubscribe(subscriber)
        if self._broadcaster:
            self._send_topics()
        else:
            self.close()

    def close(self) -> None:
        """Close the connection."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    @property
    def running(self) -> bool:
        """Whether the connection is open or being opened."""
        return self._task is not None

    def _snapshot(self) -> bytes:
        return encode(self._notice or self._state.snapshot())

    def _broadcast(self, message: Message) -> None:
        self._broadcaster.broadcast(encode(message))

    # ------------------------------------------------------------ the driver

    async def _run(self) -> None:
        delay = self._retry_delay
        while True:
            try:
                async for message in _read_feed(self._get_identity(), self._on_connect):
                    self._handle_message(message)
                    delay = self._retry_delay
            except ComputeMeshError as error:
                self._report_error(error)
            except OSError as error:
                # A certificate that is missing, or that is just being renewed.
                self._report_error(AuthenticationError(f"This machine's certificate cannot be used: {error}"))
            self._connection = None
            # Many servers whose driver was restarted shall not come back in one moment.
            await asyncio.sleep(delay * random.uniform(0.75, 1.25))
            delay = min(MAX_RETRY_DELAY, delay * 2)

    def _on_connect(self, connection: websocket.WebSocketClientConnection) -> None:
        self._connection = connection
        if self._broadcaster.topics:
            self._send_topics()

    def _handle_message(self, message: FeedSnapshot | FeedDelta | FeedTopic) -> None:
        if isinstance(message, FeedTopic):
            self._broadcaster.publish(message.topic, encode(message))
            return
        if isinstance(message, FeedSnapshot) and message.version != FEED_VERSION:
            raise RequestRejectedError(
                f"The driver's feed is of version {message.version}, this machine's {FEED_VERSION}: install the same "
                "computemesh on both, and restart the Jupyter server or `mesh ui`"
            )
        self._state = apply_feed_message(self._state, message)
        self._notice = None
        self._broadcast(message)

    def _report_error(self, error: ComputeMeshError) -> None:
        notice = FeedNotice(kind=_notice_kind(error), text=str(error))
        if notice != self._notice:
            logger.info("%s", error)
            self._notice = notice
            self._broadcast(notice)


def _notice_kind(error: ComputeMeshError) -> str:
    if isinstance(error, NotConnectedError):
        return "no-mesh"
    return "refused" if isinstance(error, AuthenticationError | RequestRejectedError) else "unreachable"


async def _read_feed(identity: Identity, on_connect: Callable[[websocket.WebSocketClientConnection], None]) -> Any:
    """Yield the driver's messages until the connection ends, and then raise why; `connected` is given it first.

    Raises:
        ComputeMeshError: there is no connection any more, in words.
    """
    request = httpclient.HTTPRequest(
        f"{driver_url(identity.driver)}{FEED_PATH}".replace("https", "wss", 1),
        ssl_options=identity.client_context((Role.DRIVER,)),
        connect_timeout=CONNECT_TIMEOUT,
    )
    try:
        connection = await websocket.websocket_connect(
            request,
            compression_options={},
            ping_interval=PING_INTERVAL,
            ping_timeout=PING_INTERVAL,
            max_message_size=MAX_MESSAGE_SIZE,
        )
    except (OSError, httpclient.HTTPError, iostream.StreamClosedError, websocket.WebSocketError) as error:
        raise await _diagnose_failure(identity, error) from None
    try:
        on_connect(connection)
        while (text := await connection.read_message()) is not None:
            yield decode(text, FeedMessage)
        if connection.close_reason:
            raise AuthenticationError(connection.close_reason)
        raise DriverUnreachableError(f"The driver at {identity.driver} ended the connection: is it being restarted?")
    finally:
        connection.close()


async def _diagnose_failure(identity: Identity, error: Exception) -> ComputeMeshError:
    """Ask once more by plain HTTPS, whose answers are words."""
    client = DriverClient(identity, timeout=CONNECT_TIMEOUT)
    try:
        await asyncio.to_thread(client.get, FEED_PATH)
    except RequestRejectedError as rejection:
        if rejection.status in (403, 404):
            return rejection
    except ComputeMeshError as reason:
        return reason
    return DriverUnreachableError(f"The driver at {identity.driver} answers, but its feed does not: {error}")
