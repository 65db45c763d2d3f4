"""Carries the memory of a capsule that runs elsewhere already: what two CRIUs, each on its machine, say of it.

CRIU speaks openly, to whoever connects. So it gets no port: on each machine it has one end of a pair of sockets that
nobody else can reach, and between the machines its words go over the agents' own connection.
"""

from __future__ import annotations

import select
import socket
from contextlib import suppress

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer.archive import CHUNK_SIZE, END, MEMORY
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.security.certificates import Peer, Role

_CRIU_PEER = Peer(Role.NODE, "this machine's CRIU", 0)


class PageStream(RecordStream):
    """What CRIU, or the program in its place, says: it knows no records, so whatever has come is one."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(socket.socket(fileno=descriptor), _CRIU_PEER)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Let it have the data, or the end."""
        if kind == MEMORY:
            self._socket.sendall(data)
        else:
            self.shutdown()

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Wait for something that it says."""
        received = self._socket.recv_into(buffer)
        return MEMORY if received else END, b"", 0, buffer[:received]


def relay_pages(stream: RecordStream, pages: RecordStream) -> None:
    """Carry what is said between `wire` and this machine's CRIU until one of the ends has ended; then both hear it.

    The copy here may live without the rest or not: its mover knows.
    """
    buffer, poller = memoryview(bytearray(CHUNK_SIZE)), select.poll()
    routes = {stream.fileno(): (stream, pages), pages.fileno(): (pages, stream)}
    for fd in routes:
        poller.register(fd, select.POLLIN)
    with suppress(OSError, MigrationError):
        while all(_forward_record(*routes[ready], buffer) for ready, _ in poller.poll()):
            pass
    for endpoint in (stream, pages):
        with suppress(OSError, MigrationError):
            endpoint.send(END)
    pages.close()


def _forward_record(source: RecordStream, target: RecordStream, buffer: memoryview) -> bool:
    """Pass one record on; return whether it was not the last."""
    record = source.receive(buffer)
    if record[0] == MEMORY:
        target.send(*record)
    return record[0] == MEMORY
