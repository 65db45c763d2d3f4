"""Send stored snapshots to other agents. All functions block and raise `MigrationError` on failure.

Replication is incremental::

    source                                  target
    offer, store name and size        ->
                                      <-    IDs of existing snapshots
    missing blocks, manifest, index   ->
                                      <-    acknowledgment

See `computemesh.node_agent.migration` for the terms *manifest* and *adopt*.
`store` defines *blocks*, *extents* and the *index*.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.helper.protocol import ReplaySnapshot
from computemesh.node_agent.migration.snapshots.store import (
    BLOCK_SIZE,
    INDEX_FILE,
    SnapshotStore,
    subtract_extents,
    validate_id,
)
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.archive import CHUNK_SIZE, END, MANIFEST, StreamRecord, write_at
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream

BLOCK_CHUNK, METADATA_CHUNK = b"B", b"M"
"""Record kinds for a part of the blocks file, and for a part of the manifest or index."""


def send_replica(stream: RecordStream, offer: TransferOffer, store: SnapshotStore, snapshot_id: str) -> None:
    """Send a snapshot, without the blocks of the newest snapshot that both agents have."""
    stream.send_message(cluster=offer.cluster, name=offer.name, transfer_id=offer.transfer_id)
    required = store.get_extents([snapshot_id])
    stream.send_message(store=store.directory.name, size=sum(count for _, count in required) * BLOCK_SIZE)
    existing = set(stream.receive_message()["existing"])
    common = [candidate for candidate in store.list_snapshots() if candidate in existing][:1]
    missing = subtract_extents(required, store.get_extents(common))
    try:
        with protocol.closing_fd(store.open_blocks()) as blocks_fd:
            for first, count in missing:
                for offset in range(first * BLOCK_SIZE, (first + count) * BLOCK_SIZE, CHUNK_SIZE):
                    size = min(CHUNK_SIZE, (first + count) * BLOCK_SIZE - offset)
                    stream.send(BLOCK_CHUNK, number=offset, data=os.pread(blocks_fd, size, offset))
        for name in (MANIFEST, INDEX_FILE):
            data = (store.directory / snapshot_id / name).read_bytes()
            for offset in range(0, len(data), CHUNK_SIZE):
                stream.send(METADATA_CHUNK, name.encode(), offset, data[offset : offset + CHUNK_SIZE])
    except OSError as error:
        raise MigrationError(f"cannot read snapshot {snapshot_id}: {error}") from None
    stream.send(END)
    stream.receive_message()


def receive_replica(stream: RecordStream, directory: Path, snapshot_id: str, quota: int) -> int:
    """Receive up to `quota` bytes into a store below `directory`, and return the number of bytes received."""
    header = stream.receive_message()
    store = SnapshotStore(directory / validate_id(str(header.get("store"))))
    existing = store.list_snapshots()
    if not existing and int(header.get("size", 0)) > quota:
        raise MigrationError(f"the snapshot needs {int(header['size']) >> 20} MiB, but {quota >> 20} MiB are available")
    stream.send_message(existing=existing)
    files = {MANIFEST: bytearray(), INDEX_FILE: bytearray()}
    received = 0
    try:
        store.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with protocol.closing_fd(store.open_blocks(os.O_WRONLY | os.O_CREAT)) as blocks_fd:
            while (record := stream.read_header())[0] != END:
                kind, name, number, size = record
                received += size
                if received > quota or size > CHUNK_SIZE:
                    raise MigrationError(f"the snapshot exceeds the available {quota >> 20} MiB")
                data = stream.read(size)
                if kind == BLOCK_CHUNK:
                    write_at(blocks_fd, data, number)
                elif kind == METADATA_CHUNK and name.decode("ascii", "replace") in files:
                    files[name.decode("ascii")] += data
                else:
                    raise MigrationError(f"{stream.peer.name} sent an unexpected record of kind {kind!r}")
        store.commit(snapshot_id, bytes(files[INDEX_FILE]), bytes(files[MANIFEST]))
    except OSError as error:
        raise MigrationError(f"cannot write snapshot {snapshot_id}: {error}") from None
    return received


def send_for_restore(stream: RecordStream, offer: TransferOffer, store: SnapshotStore, snapshot_id: str) -> None:
    """Send a snapshot as an ordinary migration. The restored process stays suspended until a worker adopts it."""
    manifest = msgspec.json.decode((store.directory / snapshot_id / MANIFEST).read_bytes(), type=Manifest)
    request = ReplaySnapshot(
        offer.cluster, offer.name, snapshot_id, offer.transfer_id, protocol.send_offer(stream, offer, manifest)
    )
    relay.replay(stream, request, _read_records(store, snapshot_id))
    stream.receive_message()  # The target has restored the process.
    protocol.hand_off(stream, {"bytes": stream.bytes_sent, "snapshot_id": snapshot_id})


def _read_records(store: SnapshotStore, snapshot_id: str) -> Iterator[StreamRecord]:
    with protocol.closing_fd(store.open_blocks()) as blocks_fd:
        for record in store.read_index(snapshot_id):
            yield record.kind, record.name, record.number, store.read_data(blocks_fd, record)
