"""How images go from agent to agent: as a copy to keep, or as the move of a task that has no other source any more.

    who has it                          who keeps a copy
    offer, shelf                    →
                                    ←   which images are there already
    blocks that these lack, index   →
                                    ←   kept

To whoever makes the task anew it is a move like any other (`crossing`).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.helper.protocol import ReplaySnapshot
from computemesh.node_agent.migration.snapshots.store import (
    BLOCK_SIZE,
    INDEX_FILE,
    SnapshotStore,
    StreamRecord,
    subtract_extents,
    validate_id,
    write_at,
)
from computemesh.node_agent.migration.transfer import protocol, relay
from computemesh.node_agent.migration.transfer.archive import CHUNK_SIZE, END, MANIFEST
from computemesh.node_agent.migration.transfer.protocol import TransferOffer
from computemesh.node_agent.migration.transfer.stream import RecordStream

BLOCK_CHUNK, METADATA_CHUNK = b"B", b"M"
"""Kinds of records: blocks from this place on, and a file of the image's own."""


def send_replica(stream: RecordStream, offer: TransferOffer, store: SnapshotStore, snapshot_id: str) -> None:
    """Have another agent keep an image, too.

    Raises:
        MigrationError: it cannot, or the connection breaks; as all functions here.
    """
    stream.send_message(name=offer.name, transfer_id=offer.transfer_id)
    required = store.get_extents([snapshot_id])
    stream.send_message(store=store.directory.name, size=sum(count for _, count in required) * BLOCK_SIZE)
    existing = set(stream.receive_message()["has"])
    common = [candidate for candidate in store.list_snapshots() if candidate in existing][:1]
    missing = subtract_extents(required, store.get_extents(common))
    try:
        blocks_fd = store.open_blocks()
        try:
            for first, count in missing:
                for offset in range(first * BLOCK_SIZE, (first + count) * BLOCK_SIZE, CHUNK_SIZE):
                    size = min(CHUNK_SIZE, (first + count) * BLOCK_SIZE - offset)
                    stream.send(BLOCK_CHUNK, number=offset, data=os.pread(blocks_fd, size, offset))
        finally:
            os.close(blocks_fd)
        for name in (MANIFEST, INDEX_FILE):
            data = (store.directory / snapshot_id / name).read_bytes()
            for offset in range(0, len(data), CHUNK_SIZE):
                stream.send(METADATA_CHUNK, name.encode(), offset, data[offset : offset + CHUNK_SIZE])
    except OSError as error:
        raise MigrationError(f"its image cannot be read: {error}") from None
    stream.send(END)
    stream.receive_message()


def receive_replica(stream: RecordStream, directory: Path, snapshot_id: str, quota: int) -> dict[str, Any]:
    """Keep an image that another agent sends, in the folder for all of its capsule; return figures.

    `room` is how many bytes its blocks may take.
    """
    header = stream.receive_message()
    store = SnapshotStore(directory / validate_id(str(header.get("shelf"))))
    existing = store.list_snapshots()
    if not existing and int(header.get("size", 0)) > quota:
        raise MigrationError(f"{quota >> 20} MB are left here for images, and it needs {int(header['size']) >> 20}")
    stream.send_message(has=existing)
    files = {MANIFEST: bytearray(), INDEX_FILE: bytearray()}
    received = 0
    try:
        store.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        blocks_fd = store.open_blocks(os.O_WRONLY | os.O_CREAT)
        try:
            while (record := stream.read_header())[0] != END:
                kind, name, number, size = record
                received += size
                if received > quota or size > CHUNK_SIZE:
                    raise MigrationError(f"{quota >> 20} MB are left here for images, and it needs more")
                data = stream.read(size)
                if kind == BLOCK_CHUNK:
                    write_at(blocks_fd, data, number)
                elif kind == METADATA_CHUNK and name.decode("ascii", "replace") in files:
                    files[name.decode("ascii")] += data
                else:
                    raise MigrationError(f"{stream.peer.name} sends what is no part of an image")
        finally:
            os.close(blocks_fd)
        store.commit(snapshot_id, bytes(files[INDEX_FILE]), bytes(files[MANIFEST]))
    except OSError as error:
        raise MigrationError(f"it cannot be written here: {error}") from None
    return {"bytes": received}


def send_for_restore(stream: RecordStream, offer: TransferOffer, store: SnapshotStore, snapshot_id: str) -> None:
    """Have another agent make a task anew from its image, as though it came from here.

    The helper verifies the stored signature. When this returns its copy there stands still and waits for a worker.
    """
    manifest = msgspec.json.decode((store.directory / snapshot_id / MANIFEST).read_bytes(), type=Manifest)
    nonce = str(protocol.send_offer(stream, offer, manifest)["nonce"])
    relay.replay(
        stream, ReplaySnapshot(offer.name, snapshot_id, offer.transfer_id, nonce), _read_records(store, snapshot_id)
    )
    stream.receive_message()
    protocol.hand_off(stream, {"bytes": stream.bytes_sent, "snapshot_id": snapshot_id})


def _read_records(store: SnapshotStore, snapshot_id: str) -> Iterator[StreamRecord]:
    blocks_fd = store.open_blocks()
    try:
        for record in store.read_index(snapshot_id):
            yield record.kind, record.name, record.number, store.read_data(blocks_fd, record)
    finally:
        os.close(blocks_fd)
