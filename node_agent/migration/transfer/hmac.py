"""Authenticate process dumps between migration helpers.

CRIU restores images as root, so an agent that could modify them could become root. The source's helper therefore signs
each transfer with an HMAC. The target's helper chooses a nonce for the key, which prevents replays.
The key also depends on the cluster, so a helper never restores the process of another cluster.

A stored snapshot has no target yet and uses a separate key. To restore it, a helper verifies that signature and signs
the records again for the target (see `snapshots.store.replay`).

See `computemesh.node_agent.migration` for the terms *helper* and *post-copy*. `stream` defines *records*.
"""

from __future__ import annotations

import hmac
from copy import copy
from math import inf

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.transfer.archive import END
from computemesh.node_agent.migration.transfer.stream import RECORD_HEADER, RecordStream

ALGORITHM = "sha256"
DIGEST_SIZE = 32
INVALID_SIGNATURE = "invalid transfer signature. Both nodes need the same migration key (see `mesh doctor --help`)"


def derive_transfer_key(secret: str, nonce: str, cluster: str, name: str) -> bytes:
    """Derive the key for one transfer of a cluster's process `name` from the nodes' shared secret.

    `cluster` and `name` must be validated. They then contain no spaces, so no nonce can imitate them.
    """
    return hmac.digest(bytes.fromhex(secret), f"{nonce} {cluster} {name}".encode(), ALGORITHM)


def derive_snapshot_key(secret: str, snapshot_id: str, cluster: str, name: str) -> bytes:
    """Derive the key for a stored snapshot. No choice of nonce makes a transfer key equal to it."""
    snapshot_secret = hmac.digest(bytes.fromhex(secret), b"images", ALGORITHM).hex()
    return derive_transfer_key(snapshot_secret, snapshot_id, cluster, name)


class RecordHmac:
    """A running HMAC over a sequence of records."""

    def __init__(self, key: bytes) -> None:
        self.hash = hmac.new(key, digestmod=ALGORITHM)

    def update(self, kind: bytes, name: bytes, number: int, data: bytes | memoryview) -> None:
        """Add a record."""
        self.hash.update(RECORD_HEADER.pack(kind, len(name), number, len(data)) + name)
        self.hash.update(data)

    def fork(self, label: bytes) -> RecordHmac:
        """Return an independent copy. For domain separation, `label` must not be a record kind."""
        other = copy(self)
        other.hash = self.hash.copy()
        other.hash.update(label)
        return other

    def verify(self, signature: bytes) -> bool:
        """Return whether `signature` matches the records so far."""
        return hmac.compare_digest(signature, self.hash.digest())


class SignedStream(RecordStream):
    """Wraps a stream so that the `END` record carries an HMAC of all earlier records."""

    def __init__(self, stream: RecordStream, key: bytes) -> None:
        super().__init__(stream._socket, stream.peer)
        self._hmac = RecordHmac(key)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send a record, with the signature if it is `END`."""
        if kind == END:
            data = self._hmac.hash.digest()
        else:
            self._hmac.update(kind, name, number, data)
        super().send(kind, name, number, data)

    def read_header(self) -> tuple[bytes, bytes, int, int]:
        """Read a record header. At `END`, raise `MigrationError` if the signature is invalid."""
        before = self._hmac.hash.copy()  # Reading updates the HMAC, but the signature does not cover `END` itself.
        kind, name, number, size = super().read_header()
        if kind != END:
            return kind, name, number, size
        if size != DIGEST_SIZE or not hmac.compare_digest(self.read(size), before.digest()):
            raise MigrationError(INVALID_SIGNATURE)
        self._hmac.hash = before
        return kind, name, number, 0

    def read_into(self, view: memoryview) -> None:
        """Fill `view` and add its bytes to the HMAC."""
        super().read_into(view)
        self._hmac.hash.update(view)

    def chain(self, is_source: bool) -> RecordStream:
        """Return the stream for the post-copy traffic after `END`."""
        return ChainedStream(self, self._hmac, is_source)


class ChainedStream(RecordStream):
    """Wraps a stream so that each record carries an HMAC of itself and all earlier records in its direction.

    This detects records that are modified, dropped, repeated, reflected or taken from another transfer.
    """

    def __init__(self, stream: RecordStream, state: RecordHmac, is_source: bool) -> None:
        super().__init__(stream._socket, stream.peer)
        to_target, to_source = state.fork(b"<"), state.fork(b">")
        self._send_hmac, self._receive_hmac = (to_target, to_source) if is_source else (to_source, to_target)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send a record with its signature in the name field."""
        self._send_hmac.update(kind, b"", number, data)
        super().send(kind, self._send_hmac.hash.digest(), number, data)

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Receive a record, or raise `MigrationError` if its signature is invalid."""
        kind, signature, number, data = super().receive(buffer)
        self._receive_hmac.update(kind, b"", number, data)
        if not self._receive_hmac.verify(signature):
            raise MigrationError(INVALID_SIGNATURE)
        return kind, b"", number, data


class SnapshotStream(SignedStream):
    """A signed stream to the snapshot writer."""

    @property
    def speed(self) -> float:
        """Infinity, which disables compression. Compressed blocks could not be deduplicated."""
        return inf
