"""Relay the driver's dashboard feed to browsers, in the Jupyter server or in ``mesh ui``.

Credentials stay on the server. A browser receives either the feed or a notice that explains why it is unavailable.
`computemesh.protocol.dashboard` defines the feed's snapshots, deltas and topics.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

from tornado import httpclient, iostream, websocket

from computemesh.dashboard.broadcast import Broadcaster, Subscriber
from computemesh.exceptions import (
    AuthenticationError,
    ComputeMeshError,
    DriverUnreachableError,
    NotConnectedError,
    RequestRejectedError,
)
from computemesh.net.address import driver_url
from computemesh.net.api_client import DriverClient
from computemesh.net.leader import get_drivers
from computemesh.net.websocket import write_nowait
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

logger = logging.getLogger(__name__)
FEED_PATH = "/v1/feed"
INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 0.5, 5.0
"""Bounds of the exponential reconnect backoff, in seconds."""
PING_INTERVAL, FAILOVER_PING_INTERVAL = 5.0, 2.0
"""Seconds, with one driver and with several. An unresponsive driver is detected within two intervals."""
CONNECT_TIMEOUT = 5.0
MAX_MESSAGE_SIZE = 64 * 2**20


class FeedClient:
    """One shared connection to the driver's feed, open only while there are subscribers.

    `get_identity` is called for each connection attempt, so a new login takes effect without a restart.
    """

    def __init__(self, get_identity: Callable[[], Identity], retry_delay: float = INITIAL_RETRY_DELAY) -> None:
        self._get_identity, self._retry_delay = get_identity, retry_delay
        self._broadcaster = Broadcaster(self._snapshot)
        self._state = FeedState()
        self._notice: FeedNotice | None = None
        self._task: asyncio.Task[None] | None = None
        self._connection: websocket.WebSocketClientConnection | None = None

    def set_topics(self, subscriber: Subscriber, topics: Iterable[str]) -> None:
        """Replace a subscriber's topics, and update the subscription at the driver."""
        self._broadcaster.set_topics(subscriber, topics)
        self._send_topics()

    def _send_topics(self) -> None:
        if self._connection is not None:
            with contextlib.suppress(websocket.WebSocketClosedError):
                write_nowait(self._connection, encode(Subscribe(topics=tuple(sorted(self._broadcaster.topics)))))

    def subscribe(self, send: Callable[[bytes], Awaitable[None]]) -> Subscriber:
        """Add a subscriber, and send it the current state or notice. The first subscriber opens the connection."""
        if self._task is None:
            self._notice = FeedNotice(kind="connecting", text="Connecting to the mesh…")
            self._task = asyncio.create_task(self._run())
        return self._broadcaster.subscribe(send)

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber, and close the connection if it was the last one."""
        self._broadcaster.unsubscribe(subscriber)
        if len(self._broadcaster) > 0:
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
                # The certificate is missing or is being renewed.
                self._report_error(AuthenticationError(f"Cannot load this machine's certificate: {error}"))
            self._connection = None
            # Jitter spreads out the reconnects after a driver restart.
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
                f"The driver uses feed version {message.version}, but this machine uses {FEED_VERSION}. Install the "
                "same ComputeMesh version on both, then restart the Jupyter server or `mesh ui`."
            )
        self._state = apply_feed_message(self._state, message)
        self._notice = None
        self._broadcaster.broadcast(encode(message))

    def _report_error(self, error: ComputeMeshError) -> None:
        notice = FeedNotice(kind=_notice_kind(error), text=str(error))
        if notice != self._notice:
            logger.info("%s", error)
            self._notice = notice
            self._broadcaster.broadcast(encode(notice))


def _notice_kind(error: ComputeMeshError) -> str:
    if isinstance(error, NotConnectedError):
        return "no-mesh"
    return "refused" if isinstance(error, AuthenticationError | RequestRejectedError) else "unreachable"


async def _read_feed(
    identity: Identity, on_connect: Callable[[websocket.WebSocketClientConnection], None]
) -> AsyncIterator[FeedMessage]:
    """Yield the driver's messages. When the connection ends, raise a `ComputeMeshError` with the reason."""
    drivers = get_drivers(identity)
    address = await drivers.resolve()
    ping_interval = FAILOVER_PING_INTERVAL if drivers.has_followers else PING_INTERVAL
    request = httpclient.HTTPRequest(
        f"{driver_url(address)}{FEED_PATH}".replace("https", "wss", 1),
        ssl_options=identity.client_context((Role.DRIVER,)),
        connect_timeout=CONNECT_TIMEOUT,
    )
    try:
        connection = await websocket.websocket_connect(
            request,
            compression_options={},
            ping_interval=ping_interval,
            ping_timeout=ping_interval,
            max_message_size=MAX_MESSAGE_SIZE,
        )
    except (OSError, httpclient.HTTPError, iostream.StreamClosedError, websocket.WebSocketError) as error:
        raise await _diagnose_failure(identity, error) from None
    try:
        on_connect(connection)
        while (text := await connection.read_message()) is not None:
            yield decode(text, FeedMessage)
        if connection.close_reason:  # Such as a revoked certificate.
            raise AuthenticationError(connection.close_reason)
        raise DriverUnreachableError(f"The driver at {address} closed the connection. It may be restarting.")
    finally:
        connection.close()


async def _diagnose_failure(identity: Identity, error: Exception) -> ComputeMeshError:
    """Repeat a failed WebSocket request over plain HTTPS, which gives a more useful error message."""
    client = DriverClient(identity, timeout=CONNECT_TIMEOUT)
    try:
        await asyncio.to_thread(client.get, FEED_PATH)
    except RequestRejectedError as rejection:
        if rejection.status in (403, 404):  # A working WebSocket route rejects plain HTTPS too, with status 400.
            return rejection
    except ComputeMeshError as reason:
        return reason
    address = get_drivers(identity).leader
    return DriverUnreachableError(f"The driver at {address} is running, but its feed is unavailable: {error}")
