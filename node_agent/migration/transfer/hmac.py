"""Proves on the way from machine to machine that images were written by root's own program, and by nobody since.

CRIU does as an image says, as root. Where an ordinary user's agent carries them, that user could have it do anything.
So the service that takes a capsule asks for a seal: a keyed hash over all that comes, with a number that is used once.

An image lies on a disk until it has a target, so it has a seal of its own, which counts there only. Root's program
alone gives the target's for it, having read all of the image (`reviving`).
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
INVALID_SIGNATURE = "what came was not sealed by a machine that has this one's key (`mesh doctor --help`)"


def derive_transfer_key(secret: str, nonce: str, name: str) -> bytes:
    """Return the key for one capsule's way, from the one that all machines share and the number that `asked` for it."""
    return hmac.digest(bytes.fromhex(secret), f"{nonce} {name}".encode(), ALGORITHM)


def derive_snapshot_key(secret: str, snapshot_id: str, name: str) -> bytes:
    """Return the key for one image of a capsule. No way of a capsule has the same one, whatever number is asked for."""
    return derive_transfer_key(hmac.digest(bytes.fromhex(secret), b"images", ALGORITHM).hex(), snapshot_id, name)


class RecordHmac:
    """The keyed hash over records, as it grows."""

    def __init__(self, key: bytes) -> None:
        self.hash = hmac.new(key, digestmod=ALGORITHM)

    def update(self, kind: bytes, name: bytes, number: int, data: bytes | memoryview) -> None:
        """Take one record more."""
        self.hash.update(RECORD_HEADER.pack(kind, len(name), number, len(data)) + name)
        self.hash.update(data)

    def fork(self, label: bytes) -> RecordHmac:
        """Return one that goes on from here with a word that begins no record, and so is no seal of any others."""
        other = copy(self)
        other.hash = self.hash.copy()
        other.hash.update(label)
        return other

    def verify(self, signature: bytes) -> bool:
        """Return whether somebody with the key has `given` this seal for the same records."""
        return hmac.compare_digest(signature, self.hash.digest())


class SignedStream(RecordStream):
    """Another's connection, whose last record carries the seal over all before it."""

    def __init__(self, stream: RecordStream, key: bytes) -> None:
        super().__init__(stream._socket, stream.peer)
        self.get_rate_limit = stream.get_rate_limit
        self._hmac = RecordHmac(key)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send one record."""
        if kind == END:
            data = self._hmac.hash.digest()
        else:
            self._hmac.update(kind, name, number, data)
        super().send(kind, name, number, data)

    def read_header(self) -> tuple[bytes, bytes, int, int]:
        """Wait for a record; the last is there only if it seals all others.

        Raises:
            MigrationError: it does not.
        """
        before = self._hmac.hash.copy()
        kind, name, number, size = super().read_header()
        if kind != END:
            return kind, name, number, size
        if size != DIGEST_SIZE or not hmac.compare_digest(self.read(size), before.digest()):
            raise MigrationError(INVALID_SIGNATURE)
        self._hmac.hash = before
        return kind, name, number, 0

    def read_into(self, view: memoryview) -> None:
        """Fill `view` with data."""
        super().read_into(view)
        self._hmac.hash.update(view)

    def chain(self, is_source: bool) -> RecordStream:
        """Return the connection for what follows all that was sealed."""
        return ChainedStream(self, self._hmac, is_source)


class ChainedStream(RecordStream):
    """Another's connection, on which each record has a seal over itself and all that went the same way before it.

    So none can be altered, left out, sent twice or sent back, nor belong to another capsule or another moment of it.
    """

    def __init__(self, stream: RecordStream, state: RecordHmac, is_source: bool) -> None:
        super().__init__(stream._socket, stream.peer)
        self.get_rate_limit = stream.get_rate_limit
        to_target, to_source = state.fork(b"<"), state.fork(b">")
        self._send_hmac, self._receive_hmac = (to_target, to_source) if is_source else (to_source, to_target)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send one record, which has no name."""
        self._send_hmac.update(kind, b"", number, data)
        super().send(kind, self._send_hmac.hash.digest(), number, data)

    def receive(self, buffer: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Wait for a record.

        Raises:
            MigrationError: its seal is not right.
        """
        kind, signature, number, data = super().receive(buffer)
        self._receive_hmac.update(kind, b"", number, data)
        if not self._receive_hmac.verify(signature):
            raise MigrationError(INVALID_SIGNATURE)
        return kind, b"", number, data


class SnapshotStream(SignedStream):
    """One to a disk. What is packed for a slow way could not be compared there with the image before."""

    @property
    def speed(self) -> float:
        """Always infinity."""
        return inf
