"""The agent's side of its WebSocket to the driver: hello, beats out, orders in, and what the network is like."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from tornado.httpclient import HTTPClientError, HTTPRequest
from tornado.websocket import WebSocketClientConnection, WebSocketClosedError, WebSocketError, websocket_connect

from computemesh.exceptions import AuthenticationError, DriverError, DriverUnreachableError, RequestRejectedError
from computemesh.models.node import NodeInfo, Sample
from computemesh.net.address import parse_address
from computemesh.protocol.agent import DriverToAgent, Heartbeat, HeartbeatAck, Hello, Leave, Leaving, Welcome
from computemesh.protocol.base import PROTOCOL_VERSION, Message, NodeEvent
from computemesh.protocol.codec import decode_known, encode
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity

logger = logging.getLogger("computemesh.node_agent")


REJECTED_CLOSE_CODE = 4403
"""WebSocket close code of the driver: the reason is for the person at this machine."""
CONNECT_TIMEOUT = 10.0
PROBE_TIMEOUT = 2.0
"""How long the driver may take to answer after the network has changed."""
LEAVE_TIMEOUT = 2.0
MAX_MISSED_ACKS = 5
"""Beats without an answer after which the connection counts as gone."""
SMOOTHING = 0.2
"""Weight of the newest round trip in the running mean."""
PROBE_BYTES = 2_000_000


class DriverWebSocket:
    """One connection to the driver, from hello to its end."""

    def __init__(
        self,
        identity: Identity,
        hello: Hello,
        make_heartbeat: Callable[[int], Heartbeat],
        on_message: Callable[[Message], None],
        on_round_trip: Callable[[float], None],
        on_persisted: Callable[[int], None] = lambda sequence: None,
    ) -> None:
        """`beat` makes the next beat, `ordered` takes what the driver says, `measured` a round trip in seconds, and
        `kept` the number of the last beat whose samples the driver has on disk."""
        self._identity = identity
        self._hello = hello
        self._make_heartbeat = make_heartbeat
        self._on_message = on_message
        self._on_round_trip = on_round_trip
        self._on_persisted = on_persisted
        self._socket: WebSocketClientConnection | None = None
        self._send_times: dict[int, float] = {}
        self._sequence = self._sync_sequence = 0
        self._heartbeat_interval = 2.0
        self._heartbeat_due = asyncio.Event()
        self._disconnect_requested = asyncio.Event()
        self._acknowledged = asyncio.Event()
        self._welcomed = asyncio.Event()
        self._running = False
        self.unschedulable_reasons: tuple[str, ...] = ()
        """Why the driver gives this node no tasks, as it last said."""

    async def run(self) -> None:
        """Connect and speak until the connection ends or is given up; it always ends by an error.

        Raises:
            Refused: the driver wants nothing of this node, with its reason.
            AuthenticationError: one of the two certificates does not count.
            DriverUnreachableError: nobody answers, or the connection broke.
        """
        self._disconnect_requested.clear()
        self._running = True
        communication = asyncio.create_task(self._communicate())
        disconnect = asyncio.create_task(self._disconnect_requested.wait())
        try:
            await asyncio.wait({communication, disconnect}, return_when=asyncio.FIRST_COMPLETED)
            if communication.done():
                communication.result()
            raise DriverUnreachableError(f"The connection to the driver at {self._identity.driver} is made anew")
        finally:
            communication.cancel()
            disconnect.cancel()
            await asyncio.gather(communication, disconnect, return_exceptions=True)
            self._running = False

    async def _communicate(self) -> None:
        host, port = parse_address(self._identity.driver)
        self._socket = await _connect(self._identity, host, port)
        try:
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
            for error in reversed(results):
                if isinstance(error, Exception):
                    raise error
        except TimeoutError:
            raise DriverUnreachableError(f"The driver at {host}:{port} took the connection but says nothing") from None
        except WebSocketClosedError:
            raise self._make_close_error() from None
        finally:
            self._welcomed.clear()
            self._socket.close()
            self._socket = None

    def set_identity(self, identity: Identity) -> None:
        """Speak with the driver at another address from the next connection on."""
        self._identity = identity

    @property
    def info(self) -> NodeInfo:
        """What the driver is told that this node is."""
        return self._hello.info

    def update_info(self, info: NodeInfo) -> None:
        """Tell the driver of other facts, by a new hello, if they are other."""
        if info != self._hello.info:
            self._hello = msgspec.structs.replace(self._hello, info=info)
            self.disconnect()

    def disconnect(self) -> None:
        """Let go of the connection: what is at its other end may have given it up long ago."""
        self._disconnect_requested.set()

    def check_alive(self) -> None:
        """The network is another: hang up unless the driver answers soon, and try no longer on the old one."""
        if self._socket is None:
            self.disconnect()
        else:
            self._probe_task = asyncio.create_task(self._probe())

    async def _probe(self) -> None:
        if not await self.sync(PROBE_TIMEOUT):
            self.disconnect()

    def send_heartbeat(self) -> None:
        """Beat outside the rhythm: something has changed that the driver should know at once."""
        self._heartbeat_due.set()

    async def sync(self, timeout: float) -> bool:
        """Beat now and wait for the driver's answer; return whether it came within `patience` seconds."""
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
        """Send `message` if the connection stands; returns whether it does."""
        if self._socket is None:
            return False
        with contextlib.suppress(WebSocketClosedError):
            self._write(message)
            return True
        return False

    async def leave(self, reason: str, permanent: bool = False) -> None:
        """Say goodbye, on the connection that is being made if need be, and wait a moment for it to be heard."""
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
        self._socket.write_message(encode(message))

    async def _read(self) -> Any:
        if self._socket is None:
            raise WebSocketClosedError
        data = await self._socket.read_message()
        if data is None:
            raise self._make_close_error()
        return decode_known(data, DriverToAgent)

    def _make_close_error(self) -> DriverError:
        code = self._socket.close_code if self._socket is not None else None
        reason = self._socket.close_reason if self._socket is not None else None
        if code == REJECTED_CLOSE_CODE:
            return RequestRejectedError(
                f"The driver at {self._identity.driver} turned this node away: {reason or 'no reason'}", 403
            )
        return DriverUnreachableError(f"The connection to the driver at {self._identity.driver} broke")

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
        if isinstance(message, Welcome):
            self._heartbeat_interval = message.heartbeat_interval
        if isinstance(message, Leave):
            raise RequestRejectedError(f"The driver sent this node away: {message.reason}", 403)
        self._on_message(message)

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
            overdue = [sent for sent in self._send_times.values() if time.monotonic() - sent > self._heartbeat_interval / 2]
            if len(overdue) > MAX_MISSED_ACKS:
                raise DriverUnreachableError(f"The driver at {self._identity.driver} has stopped answering")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._heartbeat_interval):
                    await self._heartbeat_due.wait()


async def _connect(identity: Identity, host: str, port: int) -> WebSocketClientConnection:
    request = HTTPRequest(
        f"wss://{f'[{host}]' if ':' in host else host}:{port}/v1/agent",
        ssl_options=identity.client_context((Role.DRIVER,)),
        connect_timeout=CONNECT_TIMEOUT,
        request_timeout=CONNECT_TIMEOUT,
    )
    try:
        return await websocket_connect(request)
    except HTTPClientError as error:
        raise _translate_http_error(error, host, port) from None
    except WebSocketError:
        raise DriverUnreachableError(f"What answers at {host}:{port} is no driver") from None
    except (OSError, TimeoutError) as error:
        from computemesh.net.api_client import translate_connection_error

        raise translate_connection_error(error if isinstance(error, OSError) else TimeoutError(), host, port) from None


def _translate_http_error(error: HTTPClientError, host: str, port: int) -> DriverError:
    message = ""
    if error.response is not None and error.response.body:
        with contextlib.suppress(ValueError, AttributeError):
            message = json.loads(error.response.body).get("error", "")
    if error.code == 401:
        return AuthenticationError(
            message or f"The driver at {host}:{port} does not accept this node's certificate: join again"
        )
    if error.code == 599:
        return DriverUnreachableError(f"No answer from the driver at {host}:{port}: {error.message}")
    if error.code >= 500:
        return DriverUnreachableError(f"The driver at {host}:{port} answered with status {error.code}")
    return RequestRejectedError(message or f"The driver at {host}:{port} answered with status {error.code}", error.code)


def update_moving_average(mean: float, newest: float) -> float:
    """Return the running mean of round trips, in seconds; the first counts whole."""
    return newest if mean == 0 else mean + SMOOTHING * (newest - mean)


def measure_throughput(identity: Identity, size: int = PROBE_BYTES) -> float:
    """Return bits per second between this machine and the driver, the slower direction; blocks meanwhile.

    Raises:
        DriverUnreachableError: it could not be measured.
    """
    host, port = parse_address(identity.driver)
    connection = http.client.HTTPSConnection(
        host, port, context=identity.client_context((Role.DRIVER,)), timeout=6 * CONNECT_TIMEOUT
    )
    try:
        connection.connect()
        times = [
            _time_request(connection, "POST", "/v1/throughput", bytes(size), 204),
            _time_request(connection, "GET", f"/v1/throughput?bytes={size}", None, 200),
        ]
    except (OSError, http.client.HTTPException) as error:
        raise DriverUnreachableError(f"The throughput to {host}:{port} could not be measured: {error}") from None
    finally:
        connection.close()
    return 8 * size / max(*times, 1e-6)


def _time_request(connection: http.client.HTTPSConnection, method: str, path: str, body: bytes | None, expected_status: int) -> float:
    start = time.monotonic()
    connection.request(method, path, body)
    response = connection.getresponse()
    response.read()
    if response.status != expected_status:
        raise http.client.HTTPException(f"{method} {path} was answered with status {response.status}")
    return time.monotonic() - start


def hello_of(info: NodeInfo, incarnation: int) -> Hello:
    """Return the first word of a connection."""
    return Hello(version=PROTOCOL_VERSION, incarnation=incarnation, info=info)


# What an agent has to tell its driver, kept while that is away and until it is on disk there.


MAX_SAMPLES = 600
"""Samples that wait for a driver that is away."""
SAMPLES_PER_HEARTBEAT = 120
MAX_EVENTS = 200


class Outbox:
    """Samples, which go with the beats, and reports for the journal."""

    def __init__(self, events: Iterable[NodeEvent] = ()) -> None:
        self._samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self._unacknowledged: deque[tuple[int, list[Sample]]] = deque(maxlen=MAX_SAMPLES)
        self._events = deque(events, maxlen=MAX_EVENTS)

    def add_sample(self, sample: Sample) -> None:
        """Take a new sample."""
        self._samples.append(sample)

    def add_event(self, event: NodeEvent) -> None:
        """Take something for the journal, told now or when the driver is there again."""
        self._events.append(event)

    def flush_events(self, send: Callable[[NodeEvent], bool]) -> None:
        """Hand the reports to `say` for as long as it returns that it could."""
        while self._events and send(self._events[0]):
            self._events.popleft()

    def pop_samples(self, sequence: int) -> tuple[Sample, ...]:
        """Return what goes with the beat of this number."""
        samples = [self._samples.popleft() for _ in range(min(len(self._samples), SAMPLES_PER_HEARTBEAT))]
        self._unacknowledged.append((sequence, samples))
        return tuple(samples)

    def acknowledge(self, sequence: int) -> None:
        """The driver has what was said up to a beat on disk."""
        while self._unacknowledged and self._unacknowledged[0][0] <= sequence:
            self._unacknowledged.popleft()

    def requeue(self) -> None:
        """Say again to the next connection what this one's driver may not have kept."""
        while self._unacknowledged:
            _, samples = self._unacknowledged.pop()
            self._samples.extendleft(reversed(samples))
