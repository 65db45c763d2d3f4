"""Subprocess that stores one snapshot from the migration helper.

Hashing runs outside the agent, so that the agent stays responsive to the owner and can cancel the snapshot at once.
The agent sends `BeginSnapshot`, `StoreFiles` and `StoreMemory` over the standard streams, in this order.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from contextlib import suppress
from math import inf
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.snapshots.store import BLOCK, HASH, Record, Shelf, packed, pieces_of, write
from computemesh.node_agent.migration.transfer.relay import SERVICE
from computemesh.node_agent.migration.transfer.stream import WORD, Wire
from computemesh.node_agent.platforms.processes import lower_own_priority
from computemesh.protocol.base import Message
from computemesh.protocol.channel import Channel, PipeTransport

SHORT = 256
"""Bytes of data that stand in the image's index."""


class BeginSnapshot(Message, frozen=True, tag="begin"):
    """Request to load the previous snapshot's index and wait until the helper is ready."""

    snapshot_id: str
    directory: str
    stream_fd: int
    """Inherited socket that the helper writes to."""
    quota: int
    """Maximum number of new bytes to store."""
    dedicated: bool
    manifest: str


class StoreFiles(Message, frozen=True, tag="store-files"):
    """Request to suspend and dump the task and to store its files. Afterwards the task may be resumed."""


class StoreMemory(Message, frozen=True, tag="store-memory"):
    """Request to store the CRIU images and commit the snapshot. The result has statistics."""


class Tape:
    """Takes the records of a move as a `Wire` does, and keeps them; what the newest image has already it keeps once."""

    speed = inf
    """What is kept here is not compressed for a slow way."""

    def __init__(self, shelf: Shelf, room: int) -> None:
        self._room = room
        self.records: list[Record] = []
        self._known: dict[bytes, int] = {}
        self._hash_of = shelf.hashing()
        for image in shelf.images()[:1]:
            with suppress(MigrationError):  # of one that is damaged nothing is used
                for record in shelf.records(image):
                    blocks = (block for first, count in record.runs for block in range(first, first + count))
                    hashes = (record.hashes[at : at + HASH] for at in range(0, len(record.hashes), HASH))
                    self._known.update(zip(hashes, blocks, strict=True))
        shelf.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._blocks = shelf.opened(os.O_RDWR | os.O_CREAT)
        self._next = -(-os.fstat(self._blocks).st_size // BLOCK)
        """The block that is written next."""
        self.size = self.kept = 0
        """Bytes of all records, and how many of them were new."""

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Take one record. The last has the image's seal.

        Raises:
            MigrationError: there is no room for it.
        """
        size = len(data)
        if size <= SHORT:
            self.records.append(Record(kind, name, number, size, bytes(data)))
            return
        runs: list[tuple[int, int]] = []
        hashes, new = bytearray(), list[memoryview]()
        view, known, hash_of, start, after = memoryview(data), self._known, self._hash_of, self._next, -1
        for at in range(0, size, BLOCK):
            block = view[at : at + BLOCK]
            found = hash_of(block)
            hashes += found
            place = known.setdefault(found, start + len(new))
            if place == start + len(new):
                new.append(block)
            if place == after:
                runs[-1] = runs[-1][0], runs[-1][1] + 1
            else:
                runs.append((place, 1))
            after = place + 1
        self._write(b"".join(new), len(new))
        self.size += size
        self.records.append(Record(kind, name, number, size, runs=runs, hashes=bytes(hashes)))

    def _write(self, data: bytes, blocks: int) -> None:
        self.kept += len(data)
        if self.kept > self._room:
            raise MigrationError(
                "there is no room for it where images are kept (computemesh.checkpoints.snapshot-quota)"
            )
        write(self._blocks, data, self._next * BLOCK)
        self._next += blocks


class _SnapshotWriter:
    def __init__(self, request: BeginSnapshot) -> None:
        self._request = request
        self._store = Shelf(Path(request.directory))
        self._recorder = Tape(self._store, request.quota)
        self._helper = Wire(socket.socket(fileno=request.stream_fd), SERVICE)
        self._helper.hear()

    def store_files(self) -> None:
        self._helper.say()
        self._store_records()

    def store_memory(self) -> dict[str, float]:
        lower_own_priority(self._request.dedicated)
        self._store_records()
        self._store.add(self._request.snapshot_id, packed(self._recorder.records), self._request.manifest.encode())
        return {"bytes": self._recorder.size, "kept": self._recorder.kept, "busy": time.process_time()}

    def _store_records(self) -> None:
        for record in pieces_of(self._helper):
            if record[0] == WORD:
                return
            self._recorder.send(*record)


def main() -> None:
    """Handle requests until the agent disconnects."""
    transport = PipeTransport(sys.stdin.buffer, sys.stdout.buffer)
    channel = Channel(transport, BeginSnapshot | StoreFiles | StoreMemory, "agent")
    for incoming in channel:
        with channel.reporting_errors(incoming):
            statistics: dict[str, float] = {}
            match incoming.message:
                case BeginSnapshot() as request:
                    writer = _SnapshotWriter(request)
                case StoreFiles():
                    writer.store_files()
                case StoreMemory():
                    statistics = writer.store_memory()
            channel.respond(incoming, statistics)


if __name__ == "__main__":
    main()
