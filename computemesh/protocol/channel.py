"""Typed requests and notifications between two processes on the same machine.

Each frame is one line of JSON. A notification is a bare `Message`. A request wraps a message and has an ID, which the
response repeats::

    {"op": "busy", "tasks": 2}
    {"op": "channel-request", "id": 1, "message": {"op": "pause", "seconds": 60}}
    {"op": "channel-response", "id": 1, "result": {"state": "paused"}}

Either side may send requests. `AsyncChannel` is for asyncio and `Channel` is for threads; they interoperate.

The peer is untrusted. Frames that are invalid or too large are logged and dropped, and a failing handler does not close
the channel. Sending to a peer that has exited is not an error: the reader detects the exit and fails pending requests.

The migration service runs this module as root, so msgspec is the only third-party package that it may import.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import os
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import UnionType
from typing import Any, BinaryIO, TypeVar

import msgspec

from computemesh.exceptions import ComputeMeshError
from computemesh.protocol.base import Message
from computemesh.protocol.codec import estimate_values

logger = logging.getLogger(__name__)

T = TypeVar("T")
MessageTypes = type[Message] | UnionType | None
"""The messages that a channel accepts. None accepts only responses."""

MAX_FRAME_SIZE = 64 * 2**20
"""Default limit for a received frame, in bytes."""
_CHUNK_SIZE = 2**16
_FRAMES_PER_YIELD = 100
_MIN_PAUSE = 0.02  # seconds
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_NULL = msgspec.Raw(b"null")


class ChannelError(ComputeMeshError):
    """A request failed."""


class ChannelClosedError(ChannelError):
    """The channel was closed before the response arrived."""


class PeerError(ChannelError):
    """The peer responded with an error or an invalid result, or rejected the connection."""


class _RequestFrame(Message, frozen=True, tag="channel-request"):
    id: int
    message: msgspec.Raw


class _ResponseFrame(Message, frozen=True, omit_defaults=True, tag="channel-response"):
    id: int
    result: msgspec.Raw = _NULL
    error: str | None = None


class _RejectionFrame(Message, frozen=True, tag="channel-rejection"):
    reason: str


@dataclass(frozen=True, slots=True)
class Incoming:
    """A received request or notification. The receiver must close `fd`."""

    message: Message
    request_id: int | None = None
    fd: int | None = None


@dataclass(frozen=True, slots=True)
class Reply:
    """A successful response. The receiver must close `fd`."""

    result: msgspec.Raw
    fd: int | None = None

    def decode(self, result_type: type[T]) -> T:
        """Return the result, or raise `PeerError` if it does not match `result_type`."""
        try:
            return msgspec.json.decode(self.result, type=result_type)
        except _DECODE_ERRORS as error:
            raise PeerError(f"Invalid response: {error}") from None


class _BaseChannel:
    """Framing and request tracking, without I/O."""

    def __init__(self, accepts: MessageTypes, peer: str, max_size: int) -> None:
        self._accepts, self._peer, self._max_size = accepts, peer, max_size
        frames = _RequestFrame | _ResponseFrame | _RejectionFrame
        self._decoder = msgspec.json.Decoder(frames if accepts is None else frames | accepts)
        self._buffer = bytearray()
        self._ids = itertools.count(1)
        self._pending: dict[int, Future[Reply]] = {}
        self._failure: ChannelError | None = None
        self._lock = threading.Lock()
        self._log_level = logging.WARNING

    def notify(self, message: Message, fd: int | None = None) -> None:
        """Send a message that gets no response. Only a `Channel` over a Unix socket can attach `fd`."""
        self._send(message, fd)

    def respond(self, incoming: Incoming, result: object = None, fd: int | None = None) -> None:
        """Send the result of a request, and a duplicate of `fd`. Does nothing for a notification."""
        if incoming.request_id is not None:
            self._send(_ResponseFrame(incoming.request_id, msgspec.Raw(msgspec.json.encode(result))), fd)

    def reject(self, reason: str) -> None:
        """Make all pending and future requests of the peer fail with `reason`."""
        self._send(_RejectionFrame(reason))

    @contextmanager
    def reporting_errors(self, incoming: Incoming) -> Iterator[None]:
        """Suppress an exception in the block and send it as the response to `incoming`."""
        try:
            yield
        except Exception as error:
            expected = isinstance(error, ComputeMeshError)
            if not expected or incoming.request_id is None:
                logger.exception("Failed to handle %s from the %s", type(incoming.message).__name__, self._peer)
            if incoming.request_id is not None:
                text = str(error) if expected else f"{type(error).__name__}: {error}"
                # File names in the text may contain surrogates, which JSON cannot encode.
                self._send(_ResponseFrame(incoming.request_id, error=text.encode(errors="replace").decode()))

    def _send(self, frame: Message, fd: int | None = None) -> None:
        raise NotImplementedError

    @contextmanager
    def _start_request(self, message: Message, fd: int | None = None) -> Iterator[Future[Reply]]:
        future: Future[Reply] = Future()
        future.set_running_or_notify_cancel()  # A running future cannot be cancelled, so resolving it never fails.
        with self._lock:
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            request_id = next(self._ids)
            self._pending[request_id] = future
        try:
            self._send(_RequestFrame(request_id, msgspec.Raw(msgspec.json.encode(message))), fd)
            yield future
        finally:
            with self._lock:
                self._pending.pop(request_id, None)

    def _fail_requests(self, error: ChannelError | None = None) -> None:
        with self._lock:
            self._failure = self._failure or error or ChannelClosedError(f"Lost the connection to the {self._peer}.")
            pending, self._pending = self._pending, {}
        for future in pending.values():
            future.set_exception(self._failure)

    def _split_lines(self, chunk: bytes) -> Iterator[bytearray]:
        """Yield the lines that `chunk` completes, truncated to one byte above the size limit."""
        for index, part in enumerate(chunk.split(b"\n")):
            if index:
                line, self._buffer = self._buffer, bytearray()
                yield line
            self._buffer += part[: self._max_size + 1 - len(self._buffer)]

    def _process_line(self, line: bytearray, fd: int | None = None) -> Incoming | None:
        """Return the request or notification in `line`, or handle any other frame. Takes ownership of `fd`."""
        frame = None
        try:
            if len(line) > self._max_size:
                raise msgspec.DecodeError(f"larger than {self._max_size} bytes")
            match frame := self._decoder.decode(line):
                case _RequestFrame():
                    return Incoming(msgspec.json.decode(frame.message, type=self._accepts), frame.id, fd)
                case _ResponseFrame():
                    self._resolve(frame, fd)
                    return None
                case _RejectionFrame():
                    self._fail_requests(PeerError(frame.reason))
                case _:
                    return Incoming(frame, None, fd)
        except _DECODE_ERRORS as error:
            logger.log(self._log_level, "Dropped an invalid message from the %s: %.200s", self._peer, error)
            self._log_level = logging.DEBUG  # The peer must not be able to flood the log.
            if isinstance(frame, _RequestFrame):
                self._send(_ResponseFrame(frame.id, error=f"Invalid request: {error}"))
        close_fd(fd)
        return None

    def _resolve(self, response: _ResponseFrame, fd: int | None) -> None:
        with self._lock:
            future = self._pending.pop(response.id, None)
        if future is not None and response.error is None:
            future.set_result(Reply(response.result, fd))
            return
        close_fd(fd)
        if future is not None:
            future.set_exception(PeerError(response.error))


class AsyncChannel(_BaseChannel):
    """A channel over asyncio streams. Responses arrive only while `serve` runs.

    Parameters
    ----------
    reader, writer
        The streams of a socket or of a subprocess.
    accepts
        The message type, or union of types, that the peer may send.
    peer
        Name of the other side in logs and errors, such as ``"scheduler"``.
    max_size
        Limit for a received frame, in bytes.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        accepts: MessageTypes,
        peer: str,
        max_size: int = MAX_FRAME_SIZE,
    ) -> None:
        super().__init__(accepts, peer, max_size)
        self._reader, self._writer = reader, writer
        self._handlers: set[asyncio.Task[None]] = set()
        self._cost = 0.0
        """CPU seconds that the peer's messages have used since the last pause."""

    async def request(
        self, message: Message, result_type: type[T], timeout: float | None = None, max_values: int | None = None
    ) -> T:
        """Send a request and return its result. A result with more than `max_values` JSON values is invalid.

        Raises
        ------
        PeerError, ChannelClosedError
            If the request fails.
        TimeoutError
            If no response arrives within `timeout` seconds.
        """
        with self._start_request(message) as future:
            async with asyncio.timeout(timeout):
                reply = await asyncio.wrap_future(future)
        start = time.thread_time()
        try:
            if max_values is not None and estimate_values(bytes(reply.result)) > max_values:
                raise PeerError(f"The response of the {self._peer} has more than {max_values:,} values.")
            return reply.decode(result_type)
        finally:
            self._cost += time.thread_time() - start

    async def serve(
        self, handler: Callable[[Any], object] = lambda message: None, once: bool = False, max_load: float = 1.0
    ) -> None:
        """Pass each message to `handler`, in order, until the peer disconnects. Then close the channel.

        The handler's return value or exception is the response to a request. An awaitable runs as a separate task.
        With `once`, close the channel after the first frame, valid or not. The handler must then be synchronous.
        `max_load` is the fraction of this thread's time that the peer's messages may use.
        """
        try:
            while chunk := await self._reader.read(_CHUNK_SIZE):
                for count, line in enumerate(self._split_lines(chunk), 1):
                    start = time.thread_time()
                    if incoming := self._process_line(line):
                        self._dispatch(incoming, handler)
                    if once:
                        return
                    self._cost += time.thread_time() - start
                    if (pause := self._cost * (1 / max_load - 1)) > _MIN_PAUSE:
                        self._cost = 0.0
                        await asyncio.sleep(pause)
                    elif count % _FRAMES_PER_YIELD == 0:
                        await asyncio.sleep(0)  # A flood must not block the event loop.
        except OSError:
            logger.debug("Lost the connection to the %s", self._peer, exc_info=True)
        finally:
            self.close()

    async def drain(self) -> None:
        """Wait until the send buffer has space, or raise `ConnectionError`."""
        await self._writer.drain()

    def close(self) -> None:
        """Disconnect, fail pending requests and cancel running handlers."""
        self._fail_requests()
        for task in self._handlers:
            task.cancel()
        self._writer.close()

    def _dispatch(self, incoming: Incoming, handler: Callable[[Any], object]) -> None:
        with self.reporting_errors(incoming):
            result = handler(incoming.message)
            if inspect.isawaitable(result):
                task = asyncio.create_task(self._respond_later(incoming, asyncio.ensure_future(result)))
                self._handlers.add(task)
                task.add_done_callback(self._handlers.discard)
            else:
                self.respond(incoming, result)

    async def _respond_later(self, incoming: Incoming, result: Awaitable[object]) -> None:
        with self.reporting_errors(incoming):
            self.respond(incoming, await result)

    def _send(self, frame: Message, fd: int | None = None) -> None:
        if self._writer.is_closing():
            return
        # A peer that sends requests and never reads must not exhaust this process's memory.
        if isinstance(frame, _ResponseFrame) and self._writer.transport.get_write_buffer_size() > self._max_size:
            return
        self._writer.write(msgspec.json.encode(frame) + b"\n")


class Channel(_BaseChannel):
    """A blocking channel. Any thread may send. Responses arrive only while one thread iterates over the channel.

    The parameters after `transport` are those of `AsyncChannel`.
    """

    def __init__(
        self,
        transport: PipeTransport | SocketTransport,
        accepts: MessageTypes,
        peer: str,
        max_size: int = MAX_FRAME_SIZE,
    ) -> None:
        super().__init__(accepts, peer, max_size)
        self._transport = transport
        self._send_lock = threading.Lock()

    def request(self, message: Message, timeout: float | None = None, fd: int | None = None) -> Reply:
        """Send a request with a duplicate of `fd` and wait for the response. Raises like `AsyncChannel.request`."""
        with self._start_request(message, fd) as future:
            return future.result(timeout)

    def read_responses(self) -> None:
        """Read until the peer disconnects, and discard everything but responses."""
        for incoming in self:
            close_fd(incoming.fd)

    def __iter__(self) -> Channel:
        """Iterate over the peer's requests and notifications until it disconnects."""
        return self

    def __next__(self) -> Incoming:
        """Wait for the next request or notification."""
        fd = None
        while True:
            try:
                chunk, received_fds = self._transport.read()
            except OSError:
                logger.debug("Lost the connection to the %s", self._peer, exc_info=True)
                break
            if not chunk:
                break
            for received in received_fds:
                close_fd(fd)  # A frame has at most one descriptor, so keep only the last.
                fd = received
            for line in self._split_lines(chunk):
                if incoming := self._process_line(line, fd):
                    return incoming
                fd = None
        close_fd(fd)
        self._fail_requests()
        raise StopIteration

    def _send(self, frame: Message, fd: int | None = None) -> None:
        with self._send_lock, suppress(OSError):
            self._transport.write(msgspec.json.encode(frame) + b"\n", fd)


@dataclass(frozen=True, slots=True)
class PipeTransport:
    """A pair of binary files, such as the standard streams. Cannot pass file descriptors."""

    reader: BinaryIO
    writer: BinaryIO

    def read(self) -> tuple[bytes, list[int]]:
        """Read at most one line."""
        return self.reader.readline(_CHUNK_SIZE), []

    def write(self, data: bytes, fd: int | None) -> None:
        """Write all of `data`."""
        self.writer.write(data)
        self.writer.flush()


@dataclass(frozen=True, slots=True)
class SocketTransport:
    """A stream socket. With `accept_fds`, a Unix socket receives one file descriptor per frame."""

    sock: socket.socket
    accept_fds: bool = False

    def read(self) -> tuple[bytes, list[int]]:
        """Read at most one line, so that a descriptor stays with the frame that carried it."""
        available = self.sock.recv(_CHUNK_SIZE, socket.MSG_PEEK)
        size = available.find(b"\n") + 1 or len(available)
        if not size:
            return b"", []
        if not self.accept_fds:
            return self.sock.recv(size), []
        data, fds, _, _ = socket.recv_fds(self.sock, size, 1)
        return data, fds

    def write(self, data: bytes, fd: int | None) -> None:
        """Write all of `data`, with a duplicate of `fd`."""
        sent = 0 if fd is None else socket.send_fds(self.sock, [data], [fd])
        if sent < len(data):
            self.sock.sendall(data[sent:])


def request_once(sock: socket.socket, message: Message, peer: str, timeout: float, fd: int | None = None) -> Reply:
    """Send one request over a connected socket, then close the socket. See `Channel.request`."""
    channel = Channel(SocketTransport(sock), None, peer)
    reader = threading.Thread(target=channel.read_responses, name="channel-reader", daemon=True)
    with sock:
        reader.start()
        try:
            return channel.request(message, timeout, fd)
        finally:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            reader.join()


def close_fd(fd: int | None) -> None:
    """Close the descriptor of a message, if it has one."""
    if fd is not None:
        os.close(fd)
