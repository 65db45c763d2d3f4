"""An HTTP client for engines. It works on any socket, and cancelling a request closes its connection."""

from __future__ import annotations

import asyncio
import http.client
import socket
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing, suppress
from typing import BinaryIO, TypeVar

import msgspec

from computemesh import config
from computemesh.exceptions import ComputeMeshError
from computemesh.net.transfer import CHUNK_SIZE
from computemesh.protocol.codec import estimate_values

T = TypeVar("T")

MAX_RESPONSE_SIZE = 64 * 10**6
MAX_RESPONSE_VALUES, LINE_VALUES = 3 * 10**6, 8
"""The JSON values of a response, and those that each line counts for. Small values take much more memory than text."""


class EngineError(ComputeMeshError):
    """A request to an engine has failed. `status` is the HTTP status, or 0 if the engine did not respond properly."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class _ErrorDetails(msgspec.Struct):
    message: str


class _ErrorBody(msgspec.Struct):
    error: str | _ErrorDetails  # from Ollama and from llama.cpp


class EngineClient:
    """Sends each request on a new connection, in a thread. All methods raise `EngineError` on failure.

    Parameters
    ----------
    connect
        Returns a connected, blocking socket.
    host
        The value of the Host header. Ollama refuses names that are not its own.
    limited
        Whether ``computemesh.agent.models.response-timeout`` applies.
    """

    def __init__(self, connect: Callable[[], socket.socket], host: str = "127.0.0.1", limited: bool = True) -> None:
        self._connect, self._host = connect, host
        self._timeout = config.get_seconds("agent.models.response-timeout") if limited else None

    def without_timeout(self) -> EngineClient:
        """Return a client for requests whose duration depends on the size of a model."""
        return EngineClient(self._connect, self._host, limited=False)

    async def call(self, method: str, path: str, body: object, response_type: type[T]) -> T:
        """Send `body` as JSON, unless it is None, and return the decoded response."""
        async with aclosing(self.stream(method, path, None if body is None else msgspec.json.encode(body))) as lines:
            return decode_response(b"".join([line async for line in lines]) or b"null", response_type)

    async def stream(self, method: str, path: str, body: bytes | BinaryIO | None) -> AsyncGenerator[bytes]:
        """Yield each line of the response when it arrives."""
        loop, lines = asyncio.get_running_loop(), asyncio.Queue[bytes | EngineError]()
        connection = http.client.HTTPConnection(self._host, blocksize=CHUNK_SIZE)
        cancelled, sockets = threading.Event(), list[socket.socket]()

        def put(item: bytes | EngineError) -> None:
            with suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(lines.put_nowait, item)

        async def get() -> bytes | EngineError:
            try:
                async with asyncio.timeout(self._timeout):
                    return await lines.get()
            except TimeoutError:
                return EngineError(f"it sent nothing for {self._timeout:g} s")

        def run() -> None:
            try:
                with closing(connection):
                    sockets.append(self._connect())
                    connection.sock = sockets[0]
                    if not cancelled.is_set():
                        connection.request(method, path, body, {"content-type": "application/json"})
                        _read_response(connection.getresponse(), put)
                put(b"")
            except EngineError as error:
                put(error)
            except (OSError, ValueError, http.client.HTTPException) as error:
                put(EngineError(f"the connection failed ({type(error).__name__})"))

        threading.Thread(target=run, daemon=True).start()
        try:
            while line := await get():
                if isinstance(line, EngineError):
                    raise line
                yield line
        finally:
            cancelled.set()
            for opened in sockets:
                with suppress(OSError):
                    opened.shutdown(socket.SHUT_RDWR)


def decode_response(data: bytes, response_type: type[T]) -> T:
    """Decode JSON from an engine, or raise `EngineError`."""
    try:
        return msgspec.json.decode(data, type=response_type)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise EngineError(f"the response is invalid ({error!s:.200})") from None


def _read_response(response: http.client.HTTPResponse, put: Callable[[bytes], None]) -> None:
    with response:
        if response.status >= 300:
            try:
                error = msgspec.json.decode(response.read(100_000), type=_ErrorBody).error
            except (msgspec.DecodeError, UnicodeError, RecursionError):
                error = f"HTTP status {response.status}"
            raise EngineError(f"{error if isinstance(error, str) else error.message:.500}", response.status)
        remaining, values = MAX_RESPONSE_SIZE, 0
        while line := response.readline(remaining):
            remaining, values = remaining - len(line), values + LINE_VALUES + estimate_values(line)
            if remaining <= 0 or values > MAX_RESPONSE_VALUES:
                raise EngineError("the response is too large")
            put(line)
