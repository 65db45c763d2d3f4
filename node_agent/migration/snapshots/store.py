"""Deduplicated snapshot storage.

A snapshot contains the records that a migration would send (see `transfer.archive`). The snapshots in a store share one
file of blocks, so each needs space only for changed data. A snapshot's index lists the blocks of each record, with
hashes to detect corruption. Its *manifest* lists the requirements for restoring the process.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path

import msgspec

from computemesh.node_agent.executors.process.channel import OUTBOX_FILE, generation_filename
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer import archive
from computemesh.node_agent.migration.transfer.archive import CHUNK_SIZE, END, FILE, IMAGE_CHUNK, MANIFEST, StreamRecord
from computemesh.node_agent.migration.transfer.hmac import DIGEST_SIZE, RecordHmac
from computemesh.node_agent.migration.transfer.protocol import closing_fd
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms.linux.namespaces import punch_hole
from computemesh.utils.errors import log_and_suppress

BLOCK_SIZE = 4096
"""The unit of deduplication in bytes: one memory page."""
HASH_SIZE = 16  # Bytes per block hash (see `SnapshotStore.create_hasher`).
EMPTY_FILE_METADATA = archive.FILE_METADATA.pack(0, 0)
BLOCKS_FILE, INDEX_FILE = "blocks", "index"
ID_PATTERN = re.compile(r"[0-9a-f]{16}")

Extents = Sequence[tuple[int, int]]
"""Ranges of blocks, each given as its first block and a count."""


class IndexEntry(msgspec.Struct, frozen=True, array_like=True):
    """A stored record."""

    kind: bytes
    name: bytes
    number: int  # A file offset or a file mode, depending on `kind`.
    size: int
    data: bytes = b""
    """Small records are stored inline and have no extents."""
    extents: list[tuple[int, int]] = []
    hashes: bytes = b""
    """The concatenated hashes of the blocks."""


def validate_id(transfer_id: str) -> str:
    """Return a transfer or snapshot ID that is safe to use in a path, or raise `MigrationError`."""
    if not ID_PATTERN.fullmatch(transfer_id):
        raise MigrationError(f"invalid snapshot ID {transfer_id!r}")
    return transfer_id


def merge_extents(extents: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort extents and merge those that overlap or touch."""
    result: list[tuple[int, int]] = []
    for first, count in sorted(extents):
        end = first + count
        if result and first <= sum(result[-1]):  # The sum of an extent is its end.
            start = result[-1][0]
            result[-1] = start, max(end, sum(result[-1])) - start
        else:
            result.append((first, count))
    return result


def subtract_extents(extents: Extents, others: Extents) -> list[tuple[int, int]]:
    """Return the parts of `extents` that are not in `others`. Both must be sorted."""
    result: list[tuple[int, int]] = []
    cursor = 0
    for first, count in extents:
        start, end = first, first + count
        while cursor < len(others) and sum(others[cursor]) <= start:
            cursor += 1
        for index in range(cursor, len(others)):
            other, length = others[index]
            if other >= end:
                break
            if other > start:
                result.append((start, other - start))
            start = max(start, other + length)
        if start < end:
            result.append((start, end - start))
    return result


@dataclass(frozen=True, slots=True)
class SnapshotStore:
    """The snapshots that one agent has taken of one process, or a replica of them. All methods block."""

    directory: Path

    def create_hasher(self) -> Callable[[bytes | memoryview], bytes]:
        """Return the hash function for this store's blocks.

        GMAC is more than twice as fast as SHA-256. Constructing a collision requires the key, which is derived from the
        store's random name, so a task's input cannot be crafted to collide. The snapshot's HMAC protects against
        attackers with access to the store.
        """
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # Not available in the migration service.

        # GMAC is AES-GCM with an empty plaintext. The block is the associated data, and the nonce is zero.
        return partial(AESGCM(sha256(self.directory.name.encode()).digest()).encrypt, bytes(12), b"")

    def list_snapshots(self) -> list[str]:
        """Return the IDs of the committed snapshots, newest first."""
        with suppress(OSError):
            paths = [path for path in self.directory.iterdir() if ID_PATTERN.fullmatch(path.name)]
            return [path.name for path in sorted(paths, key=lambda path: path.stat().st_mtime_ns, reverse=True)]
        return []

    def read_index(self, snapshot_id: str) -> list[IndexEntry]:
        """Read a snapshot's index, or raise `MigrationError` if it is missing or damaged."""
        try:
            contents = (self.directory / validate_id(snapshot_id) / INDEX_FILE).read_bytes()
            digest, payload = contents[:DIGEST_SIZE], contents[DIGEST_SIZE:]
            if sha256(payload).digest() == digest:
                return msgspec.msgpack.decode(payload, type=list[IndexEntry])
        except (OSError, msgspec.DecodeError) as error:
            raise MigrationError(f"cannot read snapshot {snapshot_id}: {error}") from None
        raise MigrationError(f"the index of snapshot {snapshot_id} is damaged")

    def get_extents(self, snapshot_ids: Iterable[str]) -> list[tuple[int, int]]:
        """Return the blocks that these snapshots use, ignoring damaged indexes."""
        result: list[tuple[int, int]] = []
        for snapshot_id in snapshot_ids:
            with log_and_suppress(MigrationError):
                result += [extent for record in self.read_index(snapshot_id) for extent in record.extents]
        return merge_extents(result)

    def read_data(self, blocks_fd: int, record: IndexEntry) -> bytes:
        """Read a record's data, or raise `MigrationError` if it is damaged."""
        if not record.extents:
            return record.data
        if max(record.size, sum(count for _, count in record.extents) * BLOCK_SIZE) > CHUNK_SIZE:
            raise MigrationError(f"a snapshot record exceeds the limit of {CHUNK_SIZE} bytes")
        data = b"".join(os.pread(blocks_fd, count * BLOCK_SIZE, first * BLOCK_SIZE) for first, count in record.extents)
        data, hash_block = data[: record.size], self.create_hasher()
        hashes = b"".join(hash_block(data[start : start + BLOCK_SIZE]) for start in range(0, record.size, BLOCK_SIZE))
        if len(data) < record.size or hashes != record.hashes:
            raise MigrationError("a block of the snapshot is damaged")
        return data

    def open_blocks(self, flags: int = os.O_RDONLY) -> int:
        """Open the blocks file and return its descriptor."""
        return os.open(self.directory / BLOCKS_FILE, flags | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)

    def verify(self, snapshot_id: str) -> None:
        """Read a whole snapshot, and raise `MigrationError` if any part is missing or damaged."""
        try:
            blocks_fd = self.open_blocks()
        except OSError as error:
            raise MigrationError(f"cannot read snapshot {snapshot_id}: {error}") from None
        with closing_fd(blocks_fd):
            for record in self.read_index(snapshot_id):
                self.read_data(blocks_fd, record)

    def commit(self, snapshot_id: str, index: bytes, manifest: bytes) -> None:
        """Atomically add a snapshot whose blocks are already written."""
        staging = self.directory / f".{validate_id(snapshot_id)}"
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(mode=0o700)
        (staging / INDEX_FILE).write_bytes(index)
        (staging / MANIFEST).write_bytes(manifest)
        staging.rename(self.directory / snapshot_id)

    def prune(self, snapshot_ids: Collection[str]) -> None:
        """Delete all snapshots except `snapshot_ids` and free their blocks. An empty store is deleted."""
        existing = self.list_snapshots()
        retained = [snapshot_id for snapshot_id in existing if snapshot_id in snapshot_ids]
        if not retained:
            shutil.rmtree(self.directory, ignore_errors=True)
        elif expired := [snapshot_id for snapshot_id in existing if snapshot_id not in snapshot_ids]:
            unused = subtract_extents(self.get_extents(expired), self.get_extents(retained))
            for snapshot_id in expired:
                shutil.rmtree(self.directory / snapshot_id, ignore_errors=True)
            # Not every file system can punch holes.
            with log_and_suppress(OSError), closing_fd(self.open_blocks(os.O_RDWR)) as blocks_fd:
                for first, count in unused:
                    punch_hole(blocks_fd, first * BLOCK_SIZE, count * BLOCK_SIZE)

    def trim(self) -> None:
        """Discard the blocks of an aborted snapshot."""
        with log_and_suppress(OSError):
            if snapshot_ids := self.list_snapshots():
                end = max((first + count for first, count in self.get_extents(snapshot_ids)), default=0)
                os.truncate(self.directory / BLOCKS_FILE, end * BLOCK_SIZE)
            else:
                shutil.rmtree(self.directory)


def encode_index(records: Sequence[IndexEntry]) -> bytes:
    """Serialize an index, prefixed with its SHA-256 digest."""
    payload = msgspec.msgpack.encode(records)
    return sha256(payload).digest() + payload


def replay(records: Iterable[StreamRecord], target: RecordStream, transfer_id: str, stored_hmac: RecordHmac) -> None:
    """Send stored records as a migration.

    If their signature is invalid, raise `MigrationError` instead of sending `END`. The target then discards them.
    """
    compressor, signature = archive.AdaptiveCompressor(), b""
    for kind, name, number, data in records:
        if kind == END:
            signature = bytes(data)
            break
        stored_hmac.update(kind, name, number, data)
        if (kind, name) == (FILE, OUTBOX_FILE.encode()):  # The log of messages from the process to the worker.
            # Mark where the output may start to differ from the original process's (see `executors.process.channel`).
            output_size = int.from_bytes(data[:8], "big")  # The first field of `FILE_METADATA`.
            target.send(FILE, generation_filename(output_size, transfer_id).encode(), 0o644, EMPTY_FILE_METADATA)
        if kind == IMAGE_CHUNK:
            kind, data = compressor.encode(memoryview(data), target.speed)
        target.send(kind, name, number, data)
    if not stored_hmac.verify(signature):
        raise MigrationError("the snapshot was modified or signed with a different migration key")
    target.send(END)
