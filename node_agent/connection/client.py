"""The agent's WebSocket to the driver, its outgoing queue, and network measurements."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections import deque
from collections.abc import Callable, Iterable

import msgspec
from tornado.httpclient import HTTPClientError, HTTPRequest
from tornado.websocket import WebSocketClientConnection, WebSocketClosedError, WebSocketError, websocket_connect

from computemesh.exceptions import (
    AuthenticationError,
    DriverError,
    DriverUnreachableError,
    NoLeaderError,
    RequestRejectedError,
)
from computemesh.models.node import NodeInfo, Sample
from computemesh.net.address import format_address, parse_address
from computemesh.net.connection import Connection, translate_connection_error
from computemesh.net.leader import STALL_TIME, Effect, get_drivers
from computemesh.net.websocket import write_nowait
from computemesh.protocol.agent import (
    DriversUpdate,
    DriverToAgent,
    Heartbeat,
    HeartbeatAck,
    Hello,
    Leave,
    Leaving,
    Welcome,
)
from computemesh.protocol.base import Message, NodeEvent
from computemesh.protocol.codec import decode_known, encode
from computemesh.security.allowlist import AllowlistUpdate
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity
from computemesh.utils.concurrency import run_in_daemon_thread
from computemesh.utils.errors import log_and_suppress

REJECTED_CLOSE_CODE = 4403
"""WebSocket close code with which the driver rejects a node. The close reason is shown to the user."""
CONNECT_TIMEOUT = 10.0
LIVENESS_TIMEOUT = 2.0
"""Seconds that the driver has to respond after a network change."""
LEAVE_TIMEOUT = 2.0
MAX_SPREAD = 120.0  # seconds
MAX_MISSED_ACKS = 5
SMOOTHING = 0.2
"""Weight of the newest value in the moving average of round-trip times."""
THROUGHPUT_TEST_BYTES = 2_000_000
MAX_QUEUED_SAMPLES = 600
MAX_QUEUED_EVENTS = 200
SAMPLES_PER_HEARTBEAT = 120


class DriverWebSocket:
    """Sends heartbeats to the driver and receives its commands. Each call of `run` opens a new connection.

    `on_round_trip` receives each heartbeat's round-trip time in seconds. `on_persisted` receives the sequence number of
    the last heartbeat whose samples the driver has written to disk.
    """

    def __init__(
        self,
        identity: Identity,
        hello: Hello,
        make_heartbeat: Callable[[int], Heartbeat],  # Takes the heartbeat's sequence number.
        on_message: Callable[[Message], None],  # Receives the driver's welcome and commands.
        on_round_trip: Callable[[float], None],
        on_persisted: Callable[[int], None] = lambda sequence: None,
    ) -> None:
        self._identity = identity
        self.address = get_drivers(identity).leader
        """The driver of the current or last connection."""
        self._hello = hello
        self._lease_expired = False
        self.spread = 0.0
        """See `DriversUpdate.spread`."""
        self._successor_search: asyncio.Task[None] | None = None
        self._make_heartbeat = make_heartbeat
        self._on_message = on_message
        self._on_round_trip = on_round_trip
        self._on_persisted = on_persisted
        self._socket: WebSocketClientConnection | None = None
        self._send_times: dict[int, float] = {}
        self._sequence = self._sync_sequence = 0
        self._heartbeat_interval = 2.0  # until the driver sends its value
        self._heartbeat_due = asyncio.Event()
        self._disconnect_requested = asyncio.Event()
        self._acknowledged = asyncio.Event()
        self._welcomed = asyncio.Event()
        self._running = False
        self.leaving = False
        """Whether `leave` was called, so that a disconnect is expected."""
        self.unschedulable_reasons: tuple[str, ...] = ()
        """Why the driver assigns no tasks to this node, as of the last acknowledgment."""

    async def run(self) -> None:
        """Connect and exchange messages until the connection closes. Never returns normally.

        Raises
        ------
        RequestRejectedError
            If the driver rejects or removes this node.
        AuthenticationError
            If either certificate is not trusted.
        DriverUnreachableError
            If the connection fails or `disconnect` is called.
        """
        self._disconnect_requested.clear()
        self._running, self._lease_expired = True, False
        self.address = get_drivers(self._identity).leader
        communication = asyncio.create_task(self._communicate())
        disconnect = asyncio.create_task(self._disconnect_requested.wait())
        try:
            await asyncio.wait({communication, disconnect}, return_when=asyncio.FIRST_COMPLETED)
            if communication.done():
                communication.result()
            raise DriverUnreachableError(f"Reconnecting to the driver at {self.address}.")
        finally:
            communication.cancel()
            disconnect.cancel()
            await asyncio.gather(communication, disconnect, return_exceptions=True)
            self._running = False

    async def _communicate(self) -> None:
        host, port = parse_address(self.address)
        self._socket = await _connect(self._identity, host, port)
        try:
            if self._socket.protocol is not None:
                self._socket.protocol.set_nodelay(True)  # A result must not wait for the previous message's ACK.
            self._write(self._hello)
            async with asyncio.timeout(CONNECT_TIMEOUT):
                welcome = await self._read()
            self._handle_message(welcome)
            self._welcomed.set()
            heartbeats = asyncio.create_task(self._heartbeat_loop())
            reader = asyncio.create_task(self._read_loop())
            try:
                await asyncio.wait({heartbeats, reader}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                heartbeats.cancel()
                reader.cancel()
                results = await asyncio.gather(heartbeats, reader, return_exceptions=True)
            for error in reversed(results):  # prefer the reader's error, which has the driver's reason
                if isinstance(error, Exception):
                    raise error
        except TimeoutError:
            raise DriverUnreachableError(f"The handshake with the driver at {host}:{port} timed out.") from None
        except WebSocketClosedError:
            raise self._make_close_error() from None
        finally:
            if self._successor_search is not None:
                self._successor_search.cancel()
            self._welcomed.clear()
            self._socket.close()
            self._socket = None

    def set_identity(self, identity: Identity) -> None:
        """Use this identity and its driver address for subsequent connections."""
        self._identity = identity

    @property
    def info(self) -> NodeInfo:
        """The inventory that is advertised to the driver."""
        return self._hello.info

    def update_info(self, info: NodeInfo) -> None:
        """Reconnect if the inventory has changed, because it is sent only in the handshake."""
        if info != self._hello.info:
            self._hello = msgspec.structs.replace(self._hello, info=info)
            self.disconnect()

    def disconnect(self) -> None:
        """Close the connection, or cancel the current connection attempt."""
        self._disconnect_requested.set()

    def check_alive(self) -> None:
        """Disconnect unless the driver responds within `LIVENESS_TIMEOUT`. Cancel any pending connection attempt."""
        if self._socket is None:
            self.disconnect()
        else:
            self._probe_task = asyncio.create_task(self._probe())

    async def _probe(self) -> None:
        if not await self.sync(LIVENESS_TIMEOUT):
            self.disconnect()

    def send_heartbeat(self) -> None:
        """Send the next heartbeat immediately."""
        self._heartbeat_due.set()

    async def sync(self, timeout: float) -> bool:
        """Send a heartbeat, and return whether the driver acknowledged it within `timeout` seconds."""
        if self._socket is None:
            return False
        self._acknowledged.clear()
        self._sync_sequence = self._sequence
        self._heartbeat_due.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return await self._acknowledged.wait()
        return False

    def send(self, message: Message) -> bool:
        """Send a message. Return False if there is no connection."""
        if self._socket is None:
            return False
        with contextlib.suppress(WebSocketClosedError):
            self._write(message)
            return True
        return False

    async def leave(self, reason: str, permanent: bool = False) -> None:
        """Announce that this node leaves, and wait up to `LEAVE_TIMEOUT` for the driver to close the connection."""
        self.leaving = True
        if not self._running:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT):
                await self._welcomed.wait()
                socket = self._socket
                if socket is None or not self.send(Leaving(reason=reason, permanent=permanent)):
                    return
                while socket.close_code is None:  # noqa: ASYNC110 - tornado has no event for it
                    await asyncio.sleep(0.02)

    def _write(self, message: Message) -> None:
        if self._socket is None:
            raise WebSocketClosedError
        write_nowait(self._socket, encode(message))

    async def _read(self) -> Message | None:
        if self._socket is None:
            raise WebSocketClosedError
        data = await self._socket.read_message()
        if data is None:
            raise self._make_close_error()
        message: Message | None = decode_known(data, DriverToAgent)
        return message

    def _make_close_error(self) -> DriverError:
        code = self._socket.close_code if self._socket is not None else None
        reason = self._socket.close_reason if self._socket is not None else None
        if code == REJECTED_CLOSE_CODE:
            return RequestRejectedError(
                f"The driver at {self.address} rejected this node: {reason or 'no reason given'}", 403
            )
        return DriverUnreachableError(f"Lost the connection to the driver at {self.address}.")

    def _handle_message(self, message: Message | None) -> None:
        if message is None:
            return
        if isinstance(message, HeartbeatAck):
            sent = self._send_times.pop(message.sequence, None)
            if sent is not None:
                self._on_round_trip(time.monotonic() - sent)
            self._on_persisted(message.persisted_sequence)
            self.unschedulable_reasons = message.unschedulable_reasons
            if message.sequence > self._sync_sequence:
                self._acknowledged.set()
            return
        if isinstance(message, DriversUpdate):
            get_drivers(self._identity).set_addresses(message.addresses)
            self._lease_expired, self.spread = message.lease_expired, min(message.spread, MAX_SPREAD)
            return
        if isinstance(message, Welcome):
            self._heartbeat_interval = message.heartbeat_interval
        if isinstance(message, Leave):
            raise RequestRejectedError(f"The driver removed this node: {message.reason}", 403)
        self._on_message(message)
        if isinstance(update := message.allowlist if isinstance(message, Welcome) else message, AllowlistUpdate):
            self._hello = msgspec.structs.replace(self._hello, allowlist_version=update.version)

    def _is_leader_suspected(self) -> bool:
        cutoff = time.monotonic() - STALL_TIME
        return self._lease_expired or any(sent < cutoff for sent in tuple(self._send_times.values()))

    async def _follow_successor(self) -> None:
        """Disconnect if another driver becomes the leader. Until then, work continues with this one."""
        await asyncio.sleep(random.uniform(0, self.spread))
        drivers, socket = get_drivers(self._identity), self._socket

        def is_cancelled() -> bool:
            return self._socket is not socket or not self._is_leader_suspected()

        if await run_in_daemon_thread(lambda: drivers.find_successor(self.address, is_cancelled)):
            self.disconnect()

    async def _read_loop(self) -> None:
        while True:
            self._handle_message(await self._read())

    async def _heartbeat_loop(self) -> None:
        self._sequence = self._sync_sequence = 0
        self._send_times.clear()
        while True:
            self._sequence = sequence = self._sequence + 1
            self._heartbeat_due.clear()
            self._send_times[sequence] = time.monotonic()
            self._write(self._make_heartbeat(sequence))
            # Heartbeats can be sent in bursts, so recent ones do not count as missed.
            cutoff = time.monotonic() - self._heartbeat_interval / 2
            if sum(sent < cutoff for sent in self._send_times.values()) > MAX_MISSED_ACKS:
                raise DriverUnreachableError(f"The driver at {self.address} has stopped responding.")
            searching = self._successor_search is not None and not self._successor_search.done()
            if not searching and self._is_leader_suspected() and get_drivers(self._identity).has_followers:
                self._successor_search = asyncio.create_task(self._follow_successor())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._heartbeat_interval):
                    await self._heartbeat_due.wait()


async def _connect(identity: Identity, host: str, port: int) -> WebSocketClientConnection:
    request = HTTPRequest(
        f"wss://{format_address(host, port)}/v1/agent",
        ssl_options=identity.client_context((Role.DRIVER,)),
        connect_timeout=CONNECT_TIMEOUT,
        request_timeout=CONNECT_TIMEOUT,
    )
    try:
        return await websocket_connect(request)
    except HTTPClientError as error:
        raise _translate_http_error(error, host, port) from None
    except WebSocketError:
        raise DriverUnreachableError(
            f"The server at {host}:{port} is not a ComputeMesh driver. Check the host and port."
        ) from None
    except OSError as error:
        raise translate_connection_error(error, host, port) from None


def _translate_http_error(error: HTTPClientError, host: str, port: int) -> DriverError:
    message = ""
    if error.response is not None and error.response.body:
        with log_and_suppress(ValueError, AttributeError):
            message = json.loads(error.response.body).get("error", "")
    if error.code == 401:
        return AuthenticationError(
            message
            or f"The driver at {host}:{port} rejected this node's certificate. Run `mesh join` with a new token."
        )
    if error.code == 599:  # Tornado's code for a request without a response
        return DriverUnreachableError(f"No response from the driver at {host}:{port}: {error.message}")
    fallback = f"The driver at {host}:{port} returned HTTP status {error.code}."
    if error.code == 503:
        return NoLeaderError(message or fallback)
    if error.code >= 500:
        return DriverUnreachableError(fallback)
    return RequestRejectedError(message or fallback, error.code)


def update_moving_average(mean: float, newest: float) -> float:
    """Add a value to an exponential moving average. A `mean` of 0 stands for no previous values."""
    return newest if mean == 0 else mean + SMOOTHING * (newest - mean)


def measure_throughput(identity: Identity, size: int = THROUGHPUT_TEST_BYTES) -> float:
    """Return the lower of the upload and download rates to the driver, in bits per second.

    This call blocks. It raises `DriverError` if a transfer fails.
    """

    def measure(connection: Connection) -> float:
        with connection:
            upload = _time_request(connection, "POST", "/v1/throughput", bytes(size))
            return max(upload, _time_request(connection, "GET", f"/v1/throughput?bytes={size}", None), 1e-6)

    return 8 * size / get_drivers(identity).call(measure, Effect.NONE, 6 * CONNECT_TIMEOUT)


def _time_request(connection: Connection, method: str, path: str, body: bytes | None) -> float:
    start = time.monotonic()
    connection.send(method, path, body)
    connection.read()
    return time.monotonic() - start


class Outbox:
    """Bounded queues of samples and events for the driver. Samples are retained until the driver has persisted them."""

    def __init__(self, events: Iterable[NodeEvent] = ()) -> None:
        self._samples: deque[Sample] = deque(maxlen=MAX_QUEUED_SAMPLES)
        self._unacknowledged: deque[tuple[int, list[Sample]]] = deque(maxlen=MAX_QUEUED_SAMPLES)
        self._events = deque(events, maxlen=MAX_QUEUED_EVENTS)

    def add_sample(self, sample: Sample) -> None:
        """Queue a sample, which holds the node's metrics for one interval."""
        self._samples.append(sample)

    def add_event(self, event: NodeEvent) -> None:
        """Queue an event for the driver's journal."""
        self._events.append(event)

    def flush_events(self, send: Callable[[NodeEvent], bool]) -> None:
        """Pass the queued events to `send` until it returns False."""
        while self._events and send(self._events[0]):
            self._events.popleft()

    def pop_samples(self, sequence: int) -> tuple[Sample, ...]:
        """Return the samples to send with heartbeat number `sequence`."""
        samples = [self._samples.popleft() for _ in range(min(len(self._samples), SAMPLES_PER_HEARTBEAT))]
        self._unacknowledged.append((sequence, samples))
        return tuple(samples)

    def acknowledge(self, sequence: int) -> None:
        """Discard the samples of all heartbeats up to and including `sequence`."""
        while self._unacknowledged and self._unacknowledged[0][0] <= sequence:
            self._unacknowledged.popleft()

    def requeue(self) -> None:
        """Queue the unacknowledged samples again after a disconnect."""
        while self._unacknowledged:
            _, samples = self._unacknowledged.pop()
            self._samples.extendleft(reversed(samples))
