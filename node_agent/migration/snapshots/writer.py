"""Subprocess that stores one snapshot from the migration helper.

Hashing runs outside the agent, so that the agent stays responsive to the owner and can cancel the snapshot at once.
The agent sends `BeginSnapshot`, `StoreFiles` and `StoreMemory` over the standard streams, in this order.

The helper is the root process that runs CRIU for an agent. `store` defines *records*, *blocks* and *extents*.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.snapshots.store import (
    BLOCK_SIZE,
    HASH_SIZE,
    IndexEntry,
    SnapshotStore,
    encode_index,
)
from computemesh.node_agent.migration.transfer.archive import iter_records, write_at
from computemesh.node_agent.migration.transfer.relay import HELPER_PEER
from computemesh.node_agent.migration.transfer.stream import MESSAGE, RecordStream
from computemesh.node_agent.platforms.processes import lower_own_priority
from computemesh.protocol.base import Message
from computemesh.protocol.channel import Channel, PipeTransport
from computemesh.utils.errors import log_and_suppress

MAX_INLINE_SIZE = 256
"""Records of up to this many bytes are stored in the index."""


class BeginSnapshot(Message, frozen=True, tag="begin"):
    """Request to load the previous snapshot's index and wait until the helper is ready."""

    snapshot_id: str
    directory: str
    stream_fd: int
    """Inherited socket that the helper writes to."""
    quota: int
    """Maximum number of new bytes to store."""
    dedicated: bool  # Whether the machine has no interactive owner to yield to.
    manifest: str  # The requirements for restoring the process, as JSON.


class StoreFiles(Message, frozen=True, tag="store-files"):
    """Request to suspend and dump the task and to store its files. Afterwards the task may be resumed."""


class StoreMemory(Message, frozen=True, tag="store-memory"):
    """Request to store the CRIU images and commit the snapshot. The result has statistics."""


class BlockWriter:
    """Appends records to a store, reusing the blocks of its newest snapshot."""

    def __init__(self, store: SnapshotStore, quota: int) -> None:
        self._quota = quota
        self.records: list[IndexEntry] = []
        self._block_by_hash: dict[bytes, int] = {}
        self._hash_block = store.create_hasher()
        for snapshot_id in store.list_snapshots()[:1]:
            with log_and_suppress(MigrationError):  # Reuse nothing if the index is damaged.
                for record in store.read_index(snapshot_id):
                    blocks = (block for first, count in record.extents for block in range(first, first + count))
                    hashes = (record.hashes[i : i + HASH_SIZE] for i in range(0, len(record.hashes), HASH_SIZE))
                    self._block_by_hash.update(zip(hashes, blocks, strict=True))
        store.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._blocks_fd = store.open_blocks(os.O_RDWR | os.O_CREAT)
        self._next_block = (os.fstat(self._blocks_fd).st_size + BLOCK_SIZE - 1) // BLOCK_SIZE
        self.size = self.new_bytes = 0
        """Bytes before and after deduplication."""

    def append(self, kind: bytes, name: bytes, number: int, data: bytes | memoryview) -> None:
        """Store a record, or raise `MigrationError` if it exceeds the quota."""
        size = len(data)
        if size <= MAX_INLINE_SIZE:
            self.records.append(IndexEntry(kind, name, number, size, bytes(data)))
            return
        extents: list[tuple[int, int]] = []
        hashes, new_blocks = bytearray(), list[memoryview]()
        view, start, extent_end = memoryview(data), self._next_block, -1
        for offset in range(0, size, BLOCK_SIZE):
            block = view[offset : offset + BLOCK_SIZE]
            digest = self._hash_block(block)
            hashes += digest
            index = self._block_by_hash.setdefault(digest, start + len(new_blocks))
            if index == start + len(new_blocks):
                new_blocks.append(block)
            if index == extent_end:
                extents[-1] = extents[-1][0], extents[-1][1] + 1
            else:
                extents.append((index, 1))
            extent_end = index + 1
        new_data = b"".join(new_blocks)
        self.new_bytes += len(new_data)
        if self.new_bytes > self._quota:
            raise MigrationError(
                f"not enough space for the snapshot: {self._quota >> 20} MiB are available "
                "(see computemesh.checkpoints.snapshot-quota)"
            )
        write_at(self._blocks_fd, new_data, start * BLOCK_SIZE)
        self._next_block += len(new_blocks)
        self.size += size
        self.records.append(IndexEntry(kind, name, number, size, extents=extents, hashes=bytes(hashes)))


class _SnapshotWriter:
    def __init__(self, request: BeginSnapshot) -> None:
        self._request = request
        self._store = SnapshotStore(Path(request.directory))
        self._blocks = BlockWriter(self._store, request.quota)
        self._helper = RecordStream(socket.socket(fileno=request.stream_fd), HELPER_PEER)
        self._helper.receive_message()  # The helper has reserved memory for the dump.

    def store_files(self) -> None:
        self._helper.send_message()  # The helper may now suspend the process.
        self._store_records()

    def store_memory(self) -> dict[str, float]:
        lower_own_priority(self._request.dedicated)
        self._store_records()
        index = encode_index(self._blocks.records)
        self._store.commit(self._request.snapshot_id, index, self._request.manifest.encode())
        return {"bytes": self._blocks.size, "new_bytes": self._blocks.new_bytes, "cpu_seconds": time.process_time()}

    def _store_records(self) -> None:
        for record in iter_records(self._helper):
            if record[0] == MESSAGE:  # It separates the task's files from the images.
                return
            self._blocks.append(*record)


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
