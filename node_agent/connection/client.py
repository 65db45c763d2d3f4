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


REFUSED_CODE = 4403
"""WebSocket close code of the driver: the reason is for the person at this machine."""
PATIENCE_SECONDS = 10.0
DOUBT_SECONDS = 2.0
"""How long the driver may take to answer after the network has changed."""
GOODBYE_SECONDS = 2.0
SILENT_BEATS = 5
"""Beats without an answer after which the connection counts as gone."""
SMOOTHING = 0.2
"""Weight of the newest round trip in the running mean."""
PROBE_BYTES = 2_000_000


class Link:
    """One connection to the driver, from hello to its end."""

    def __init__(
        self,
        identity: Identity,
        hello: Hello,
        beat: Callable[[int], Heartbeat],
        ordered: Callable[[Message], None],
        measured: Callable[[float], None],
        kept: Callable[[int], None] = lambda sequence: None,
    ) -> None:
        """`beat` makes the next beat, `ordered` takes what the driver says, `measured` a round trip in seconds, and
        `kept` the number of the last beat whose samples the driver has on disk."""
        self._identity = identity
        self._hello = hello
        self._beat = beat
        self._ordered = ordered
        self._measured = measured
        self._kept = kept
        self._socket: WebSocketClientConnection | None = None
        self._sent: dict[int, float] = {}
        self._sequence = self._asked_after = 0
        self._beat_seconds = 2.0
        self._hurry = asyncio.Event()
        self._hung_up = asyncio.Event()
        self._answered = asyncio.Event()
        self._welcomed = asyncio.Event()
        self._conversing = False
        self.gates: tuple[str, ...] = ()
        """Why the driver gives this node no tasks, as it last said."""

    async def converse(self) -> None:
        """Connect and speak until the connection ends or is given up; it always ends by an error.

        Raises:
            Refused: the driver wants nothing of this node, with its reason.
            AuthenticationError: one of the two certificates does not count.
            DriverUnreachableError: nobody answers, or the connection broke.
        """
        self._hung_up.clear()
        self._conversing = True
        speaking = asyncio.create_task(self._speak())
        hung_up = asyncio.create_task(self._hung_up.wait())
        try:
            await asyncio.wait({speaking, hung_up}, return_when=asyncio.FIRST_COMPLETED)
            if speaking.done():
                speaking.result()
            raise DriverUnreachableError(f"The connection to the driver at {self._identity.driver} is made anew")
        finally:
            speaking.cancel()
            hung_up.cancel()
            await asyncio.gather(speaking, hung_up, return_exceptions=True)
            self._conversing = False

    async def _speak(self) -> None:
        host, port = parse_address(self._identity.driver)
        self._socket = await _open(self._identity, host, port)
        try:
            self._write(self._hello)
            async with asyncio.timeout(PATIENCE_SECONDS):
                welcome = await self._read()
            self._take(welcome)
            self._welcomed.set()
            beating = asyncio.create_task(self._beat_for_ever())
            reading = asyncio.create_task(self._read_for_ever())
            try:
                await asyncio.wait({beating, reading}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                beating.cancel()
                reading.cancel()
                ended = await asyncio.gather(beating, reading, return_exceptions=True)
            for error in reversed(ended):
                if isinstance(error, Exception):
                    raise error
        except TimeoutError:
            raise DriverUnreachableError(f"The driver at {host}:{port} took the connection but says nothing") from None
        except WebSocketClosedError:
            raise self._why_closed() from None
        finally:
            self._welcomed.clear()
            self._socket.close()
            self._socket = None

    def driver_is(self, identity: Identity) -> None:
        """Speak with the driver at another address from the next connection on."""
        self._identity = identity

    @property
    def facts(self) -> NodeInfo:
        """What the driver is told that this node is."""
        return self._hello.info

    def says(self, facts: NodeInfo) -> None:
        """Tell the driver of other facts, by a new hello, if they are other."""
        if facts != self._hello.info:
            self._hello = msgspec.structs.replace(self._hello, info=facts)
            self.hang_up()

    def hang_up(self) -> None:
        """Let go of the connection: what is at its other end may have given it up long ago."""
        self._hung_up.set()

    def doubt(self) -> None:
        """The network is another: hang up unless the driver answers soon, and try no longer on the old one."""
        if self._socket is None:
            self.hang_up()
        else:
            self._doubting = asyncio.create_task(self._ask_back())

    async def _ask_back(self) -> None:
        if not await self.told(DOUBT_SECONDS):
            self.hang_up()

    def beat_now(self) -> None:
        """Beat outside the rhythm: something has changed that the driver should know at once."""
        self._hurry.set()

    async def told(self, patience: float) -> bool:
        """Beat now and wait for the driver's answer; return whether it came within `patience` seconds."""
        if self._socket is None:
            return False
        self._answered.clear()
        self._asked_after = self._sequence
        self._hurry.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience):
                return await self._answered.wait()
        return False

    def say(self, message: Message) -> bool:
        """Send `message` if the connection stands; returns whether it does."""
        if self._socket is None:
            return False
        with contextlib.suppress(WebSocketClosedError):
            self._write(message)
            return True
        return False

    async def leave(self, reason: str, lasting: bool = False) -> None:
        """Say goodbye, on the connection that is being made if need be, and wait a moment for it to be heard."""
        if not self._conversing:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_SECONDS):
                await self._welcomed.wait()
                socket = self._socket
                if socket is None or not self.say(Leaving(reason=reason, permanent=lasting)):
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
            raise self._why_closed()
        return decode_known(data, DriverToAgent)

    def _why_closed(self) -> DriverError:
        code = self._socket.close_code if self._socket is not None else None
        reason = self._socket.close_reason if self._socket is not None else None
        if code == REFUSED_CODE:
            return RequestRejectedError(
                f"The driver at {self._identity.driver} turned this node away: {reason or 'no reason'}", 403
            )
        return DriverUnreachableError(f"The connection to the driver at {self._identity.driver} broke")

    def _take(self, order: Message | None) -> None:
        if order is None:
            return
        if isinstance(order, HeartbeatAck):
            sent = self._sent.pop(order.sequence, None)
            if sent is not None:
                self._measured(time.monotonic() - sent)
            self._kept(order.persisted_sequence)
            self.gates = order.unschedulable_reasons
            if order.sequence > self._asked_after:
                self._answered.set()
            return
        if isinstance(order, Welcome):
            self._beat_seconds = order.heartbeat_interval
        if isinstance(order, Leave):
            raise RequestRejectedError(f"The driver sent this node away: {order.reason}", 403)
        self._ordered(order)

    async def _read_for_ever(self) -> None:
        while True:
            self._take(await self._read())

    async def _beat_for_ever(self) -> None:
        self._sequence = self._asked_after = 0
        self._sent.clear()
        while True:
            self._sequence = sequence = self._sequence + 1
            self._hurry.clear()
            self._sent[sequence] = time.monotonic()
            self._write(self._beat(sequence))
            silent = [moment for moment in self._sent.values() if time.monotonic() - moment > self._beat_seconds / 2]
            if len(silent) > SILENT_BEATS:
                raise DriverUnreachableError(f"The driver at {self._identity.driver} has stopped answering")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._beat_seconds):
                    await self._hurry.wait()


async def _open(identity: Identity, host: str, port: int) -> WebSocketClientConnection:
    request = HTTPRequest(
        f"wss://{f'[{host}]' if ':' in host else host}:{port}/v1/agent",
        ssl_options=identity.client_context((Role.DRIVER,)),
        connect_timeout=PATIENCE_SECONDS,
        request_timeout=PATIENCE_SECONDS,
    )
    try:
        return await websocket_connect(request)
    except HTTPClientError as error:
        raise _refusal(error, host, port) from None
    except WebSocketError:
        raise DriverUnreachableError(f"What answers at {host}:{port} is no driver") from None
    except (OSError, TimeoutError) as error:
        from computemesh.net.api_client import translate_connection_error

        raise translate_connection_error(error if isinstance(error, OSError) else TimeoutError(), host, port) from None


def _refusal(error: HTTPClientError, host: str, port: int) -> DriverError:
    said = ""
    if error.response is not None and error.response.body:
        with contextlib.suppress(ValueError, AttributeError):
            said = json.loads(error.response.body).get("error", "")
    if error.code == 401:
        return AuthenticationError(
            said or f"The driver at {host}:{port} does not accept this node's certificate: join again"
        )
    if error.code == 599:
        return DriverUnreachableError(f"No answer from the driver at {host}:{port}: {error.message}")
    if error.code >= 500:
        return DriverUnreachableError(f"The driver at {host}:{port} answered with status {error.code}")
    return RequestRejectedError(said or f"The driver at {host}:{port} answered with status {error.code}", error.code)


def smoothed(mean: float, newest: float) -> float:
    """Return the running mean of round trips, in seconds; the first counts whole."""
    return newest if mean == 0 else mean + SMOOTHING * (newest - mean)


def measure_throughput(identity: Identity, size: int = PROBE_BYTES) -> float:
    """Return bits per second between this machine and the driver, the slower direction; blocks meanwhile.

    Raises:
        DriverUnreachableError: it could not be measured.
    """
    host, port = parse_address(identity.driver)
    connection = http.client.HTTPSConnection(
        host, port, context=identity.client_context((Role.DRIVER,)), timeout=6 * PATIENCE_SECONDS
    )
    try:
        connection.connect()
        times = [
            _timed(connection, "POST", "/v1/throughput", bytes(size), 204),
            _timed(connection, "GET", f"/v1/throughput?bytes={size}", None, 200),
        ]
    except (OSError, http.client.HTTPException) as error:
        raise DriverUnreachableError(f"The throughput to {host}:{port} could not be measured: {error}") from None
    finally:
        connection.close()
    return 8 * size / max(*times, 1e-6)


def _timed(connection: http.client.HTTPSConnection, method: str, path: str, body: bytes | None, good: int) -> float:
    began = time.monotonic()
    connection.request(method, path, body)
    response = connection.getresponse()
    response.read()
    if response.status != good:
        raise http.client.HTTPException(f"{method} {path} was answered with status {response.status}")
    return time.monotonic() - began


def hello_of(facts: NodeInfo, incarnation: int) -> Hello:
    """Return the first word of a connection."""
    return Hello(version=PROTOCOL_VERSION, incarnation=incarnation, info=facts)


# What an agent has to tell its driver, kept while that is away and until it is on disk there.


SAMPLES_KEPT = 600
"""Samples that wait for a driver that is away."""
SAMPLES_PER_BEAT = 120
REPORTS_KEPT = 200


class Outbox:
    """Samples, which go with the beats, and reports for the journal."""

    def __init__(self, reports: Iterable[NodeEvent] = ()) -> None:
        self._samples: deque[Sample] = deque(maxlen=SAMPLES_KEPT)
        self._unkept: deque[tuple[int, list[Sample]]] = deque(maxlen=SAMPLES_KEPT)
        self._reports = deque(reports, maxlen=REPORTS_KEPT)

    def add(self, sample: Sample) -> None:
        """Take a new sample."""
        self._samples.append(sample)

    def report(self, report: NodeEvent) -> None:
        """Take something for the journal, told now or when the driver is there again."""
        self._reports.append(report)

    def tell(self, say: Callable[[NodeEvent], bool]) -> None:
        """Hand the reports to `say` for as long as it returns that it could."""
        while self._reports and say(self._reports[0]):
            self._reports.popleft()

    def samples_for(self, beat: int) -> tuple[Sample, ...]:
        """Return what goes with the beat of this number."""
        samples = [self._samples.popleft() for _ in range(min(len(self._samples), SAMPLES_PER_BEAT))]
        self._unkept.append((beat, samples))
        return tuple(samples)

    def kept(self, beat: int) -> None:
        """The driver has what was said up to a beat on disk."""
        while self._unkept and self._unkept[0][0] <= beat:
            self._unkept.popleft()

    def say_again(self) -> None:
        """Say again to the next connection what this one's driver may not have kept."""
        while self._unkept:
            _, samples = self._unkept.pop()
            self._samples.extendleft(reversed(samples))
