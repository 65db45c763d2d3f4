"""Blocking connections to a scheduler's workspace relay. This module does not import Dask."""

from __future__ import annotations

import errno
import json
import os
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from computemesh.net.address import parse_address
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Hello, Purpose, Response
from computemesh.security.certificates import MeshSSLContext, Role
from computemesh.security.cluster_credentials import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    METADATA_FILE,
    read_scheduler_address,
)

CONNECT_TIMEOUT = 10.0  # seconds
PEER_TIMEOUT = 30
"""Seconds after which the operating system closes a connection to an unreachable peer."""
RECONNECT_TIMEOUT = 600.0
"""Seconds for which a node repeats a request while the scheduler is unreachable."""
POLL_INTERVAL = 0.2
"""Seconds between checks whether a waiting request was interrupted, and between connection attempts."""
ADDRESS_POLL_INTERVAL = 2.0
"""Seconds between checks whether the scheduler has moved, while a connection waits for it."""
MAX_IDLE_CONNECTIONS = 8
_EXPLANATIONS = {
    errno.ENOTCONN: (
        "the notebook that shared the workspace has disconnected. Keep it connected, or use relative paths in "
        "a named job"
    ),
    errno.ETIMEDOUT: "the notebook that shares the workspace stayed unreachable. Reconnect it and run the task again",
    errno.EDQUOT: (
        "the staged files exceed the scheduler's storage. Reconnect the notebook to receive the outputs of named jobs, "
        "write large outputs to shared storage, or ask an administrator to raise computemesh.clusters.scheduler-memory"
    ),
}

Operation = (
    messages.Query
    | messages.Change
    | messages.TakeSnapshot
    | messages.Commit
    | messages.Lock
    | messages.StagingOperation
)


def explain_error(error: OSError) -> str:
    """Return the cause of a failed request and its remedy, as the end of a sentence."""
    return _EXPLANATIONS.get(error.errno or 0, str(error))


def enable_keepalive(connection: socket.socket) -> None:
    """Send small messages at once, and detect an unreachable peer within `PEER_TIMEOUT`."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {
        "TCP_NODELAY": 1,
        "TCP_KEEPIDLE": PEER_TIMEOUT // 3,
        "TCP_KEEPALIVE": PEER_TIMEOUT // 3,  # The name of TCP_KEEPIDLE on macOS.
        "TCP_KEEPINTVL": PEER_TIMEOUT // 6,
        "TCP_KEEPCNT": 4,
        "TCP_USER_TIMEOUT": PEER_TIMEOUT * 1000,
    }
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def raise_malloc_thresholds() -> None:
    """Make this process reuse the memory of frames, instead of taking page faults for each one.

    When glibc frees a large block, it raises the thresholds above which it returns memory to the operating system. See
    M_MMAP_THRESHOLD in mallopt(3). Each arena then keeps up to twice the block's size. Other allocators are unaffected.
    """
    bytes(2 * messages.MAX_FRAME_SIZE)


class Connection:
    """One connection. Only one thread may use it at a time. Failures raise `OSError`."""

    def __init__(self, stream: socket.socket, has_moved: Callable[[], bool] = bool) -> None:
        self._stream, self._has_moved = stream, has_moved

    def send(self, message: object) -> None:
        """Send a message."""
        self._stream.settimeout(None)
        self._stream.sendall(messages.encode_frame(message))

    def receive(self, is_interrupted: Callable[[], bool] | None = None) -> bytearray:
        """Return the next frame's payload. Raise `InterruptedError` when `is_interrupted` returns True."""
        self._stream.settimeout(ADDRESS_POLL_INTERVAL if is_interrupted is None else POLL_INTERVAL)
        length = messages.parse_frame_length(self._read(messages.FRAME_LENGTH.size, is_interrupted))
        return self._read(length, is_interrupted)

    def _read(self, size: int, is_interrupted: Callable[[], bool] | None) -> bytearray:
        data = bytearray(size)
        remaining = memoryview(data)
        while remaining:
            try:
                count = self._stream.recv_into(remaining)
            except TimeoutError as error:
                if error.errno == errno.ETIMEDOUT:  # The peer is unreachable.
                    raise
                if self._has_moved():
                    raise ConnectionResetError("The scheduler has moved.") from None
                if is_interrupted is not None and is_interrupted():
                    raise InterruptedError(errno.EINTR, "The request was interrupted") from None
            else:
                if not count:
                    raise ConnectionResetError("The scheduler closed the connection.")
                remaining = remaining[count:]
        return data

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()


class Connector:
    """Opens connections with the cluster credentials in `directory`."""

    def __init__(self, directory: Path) -> None:
        metadata = json.loads((directory / METADATA_FILE).read_bytes())
        self._read_address = partial(read_scheduler_address, directory, metadata["scheduler"])
        own = directory / CERTIFICATE_FILE
        self._context = MeshSSLContext.from_files(
            ssl.PROTOCOL_TLS_CLIENT, directory / AUTHORITY_FILE, own, own, (Role.SCHEDULER,)
        )
        self._context.server_name = metadata["cluster"]
        self._context.set_alpn_protocols([messages.ALPN_PROTOCOL])
        raise_malloc_thresholds()

    def connect(self, hello: Hello) -> Connection:
        """Open a connection and send `hello`. Raise `OSError` on failure."""
        address = self._read_address()
        with socket.create_connection(parse_address(address.removeprefix("tls://")), CONNECT_TIMEOUT) as plain:
            enable_keepalive(plain)
            stream = self._context.wrap_socket(plain)
        connection = Connection(stream, lambda: self._read_address() != address)
        try:
            if stream.selected_alpn_protocol() != messages.ALPN_PROTOCOL:
                raise ConnectionRefusedError("The scheduler does not relay workspace requests.")
            connection.send(hello)
        except OSError:
            connection.close()
            raise
        return connection


class WorkspaceClient:
    """Sends a node's requests. Each concurrent request has its own connection."""

    def __init__(self, credentials: Path, purpose: Purpose = Purpose.FILES) -> None:
        self._credentials, self._hello = credentials, Hello(purpose)
        self._connector: Connector | None = None  # The worker saves the credentials after the mount has started.
        self._idle: list[Connection] = []
        self.failed_connections = 0

    def call(self, operation: Operation, is_interrupted: Callable[[], bool] = bool) -> Response:
        """Send a request and return its response. This waits while the client is unreachable.

        Raises
        ------
        OSError
            With the error of the operation. It is ENOTCONN if the client has exited, ETIMEDOUT if the client or the
            scheduler stayed unreachable, and EINTR if `is_interrupted` returned True.
        """
        request: object = operation
        if isinstance(operation, messages.StagingOperation):
            request = messages.StagingRequest(os.urandom(16), operation)
        elif not isinstance(operation, messages.Lock):
            request = messages.Request(os.urandom(16), operation)
        deadline = None
        while True:
            try:
                response = self._exchange(request, is_interrupted)
                break
            except InterruptedError:
                raise
            except OSError as error:
                deadline = deadline or time.monotonic() + RECONNECT_TIMEOUT
                if time.monotonic() > deadline or is_interrupted():
                    raise OSError(errno.EINTR if is_interrupted() else errno.ETIMEDOUT, str(error)) from None
                time.sleep(POLL_INTERVAL)
        return response.check()

    def _exchange(self, request: object, is_interrupted: Callable[[], bool]) -> Response:
        try:
            connection = self._idle.pop()
        except IndexError:
            self._connector = self._connector or Connector(self._credentials)
            connection = self._connector.connect(self._hello)
        try:
            connection.send(request)
            response = msgspec.msgpack.decode(connection.receive(is_interrupted), type=Response)
        except BaseException:
            self.failed_connections += 1
            connection.close()
            raise
        if len(self._idle) < MAX_IDLE_CONNECTIONS:
            self._idle.append(connection)
        else:
            connection.close()
        return response

    def close(self) -> None:
        """Close the idle connections."""
        with suppress(IndexError):
            while True:
                self._idle.pop().close()
