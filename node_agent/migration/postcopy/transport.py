"""Carries the memory of a capsule that runs elsewhere already: what two CRIUs, each on its machine, say of it.

CRIU speaks openly, to whoever connects. So it gets no port: on each machine it has one end of a pair of sockets that
nobody else can reach, and between the machines its words go over the agents' own connection.
"""

from __future__ import annotations

import select
import socket
from contextlib import suppress

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer.archive import END, MEMORY, PIECE
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.security.certificates import Peer, Role

OURS = Peer(Role.NODE, "this machine's CRIU", 0)


class Pages(Wire):
    """What CRIU, or the program in its place, says: it knows no records, so whatever has come is one."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(socket.socket(fileno=descriptor), OURS)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Let it have the data, or the end."""
        if kind == MEMORY:
            self._channel.sendall(data)
        else:
            self.hang_up()

    def take(self, piece: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Wait for something that it says."""
        taken = self._channel.recv_into(piece)
        return MEMORY if taken else END, b"", 0, piece[:taken]


def follow(wire: Wire, pages: Wire) -> None:
    """Carry what is said between `wire` and this machine's CRIU until one of the ends has ended; then both hear it.

    The copy here may live without the rest or not: its mover knows.
    """
    piece, waiting = memoryview(bytearray(PIECE)), select.poll()
    ways = {wire.fileno(): (wire, pages), pages.fileno(): (pages, wire)}
    for end in ways:
        waiting.register(end, select.POLLIN)
    with suppress(OSError, MigrationError):
        while all(_carry(*ways[ready], piece) for ready, _ in waiting.poll()):
            pass
    for each in (wire, pages):
        with suppress(OSError, MigrationError):
            each.send(END)
    pages.close()


def _carry(source: Wire, target: Wire, piece: memoryview) -> bool:
    """Pass one record on; return whether it was not the last."""
    record = source.take(piece)
    if record[0] == MEMORY:
        target.send(*record)
    return record[0] == MEMORY
