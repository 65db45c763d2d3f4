"""Tunnel CRIU's page server protocol through the connection between two agents.

The protocol has no authentication or encryption, so CRIU gets one end of a socket pair instead of a TCP port.

The helper is the root process that runs CRIU for an agent. `transfer.stream` defines *records*.
"""

from __future__ import annotations

import select
import socket
from contextlib import suppress

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer.archive import CHUNK_SIZE, END, MEMORY
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.security.certificates import Peer, Role
from computemesh.utils.errors import log_and_suppress

_CRIU_PEER = Peer(Role.NODE, "the local CRIU process", serial=0)  # Only the name is used, in error messages.


class PageStream(RecordStream):
    """Presents the raw socket of a page server or fault handler as a stream of `MEMORY` records."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(socket.socket(fileno=descriptor), _CRIU_PEER)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Write the data of a `MEMORY` record. Any other kind shuts the socket down."""
        if kind == MEMORY:
            self._socket.sendall(data)
        else:
            self.shutdown()

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Return the available bytes as a `MEMORY` record, or `END` at EOF."""
        received = self._socket.recv_into(buffer)
        return MEMORY if received else END, b"", 0, buffer[:received]


def relay_pages(stream: RecordStream, pages: RecordStream) -> None:
    """Forward records in both directions until either side ends, then notify both and close `pages`.

    Errors are not raised. The target's helper decides whether the process has all its memory.
    """
    buffer, poller = memoryview(bytearray(CHUNK_SIZE)), select.poll()
    routes = {stream.fileno(): (stream, pages), pages.fileno(): (pages, stream)}
    for fd in routes:
        poller.register(fd, select.POLLIN)
    with log_and_suppress(OSError, MigrationError):
        while all(_forward_record(*routes[ready], buffer) for ready, _ in poller.poll()):
            pass
    for endpoint in (stream, pages):
        with suppress(OSError, MigrationError):
            endpoint.send(END)
    pages.close()


def _forward_record(source: RecordStream, target: RecordStream, buffer: memoryview) -> bool:
    """Forward one record. Return False at the end of the stream."""
    record = source.receive(buffer)
    if record[0] == MEMORY:
        target.send(*record)
    return record[0] == MEMORY
