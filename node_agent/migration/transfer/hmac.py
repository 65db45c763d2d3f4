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
from computemesh.node_agent.migration.transfer.stream import _HEAD, Wire

HASH = "sha256"
LENGTH = 32
UNSEALED = "what came was not sealed by a machine that has this one's key (`mesh doctor --help`)"


def key_for(secret: str, asked: str, name: str) -> bytes:
    """Return the key for one capsule's way, from the one that all machines share and the number that `asked` for it."""
    return hmac.digest(bytes.fromhex(secret), f"{asked} {name}".encode(), HASH)


def key_for_image(secret: str, image: str, name: str) -> bytes:
    """Return the key for one image of a capsule. No way of a capsule has the same one, whatever number is asked for."""
    return key_for(hmac.digest(bytes.fromhex(secret), b"images", HASH).hex(), image, name)


class Seal:
    """The keyed hash over records, as it grows."""

    def __init__(self, key: bytes) -> None:
        self.hash = hmac.new(key, digestmod=HASH)

    def add(self, kind: bytes, name: bytes, number: int, data: bytes | memoryview) -> None:
        """Take one record more."""
        self.hash.update(_HEAD.pack(kind, len(name), number, len(data)) + name)
        self.hash.update(data)

    def then(self, word: bytes) -> Seal:
        """Return one that goes on from here with a word that begins no record, and so is no seal of any others."""
        other = copy(self)
        other.hash = self.hash.copy()
        other.hash.update(word)
        return other

    def is_right(self, given: bytes) -> bool:
        """Return whether somebody with the key has `given` this seal for the same records."""
        return hmac.compare_digest(given, self.hash.digest())


class Sealed(Wire):
    """Another's connection, whose last record carries the seal over all before it."""

    def __init__(self, wire: Wire, key: bytes) -> None:
        super().__init__(wire._channel, wire.peer)
        self.rate = wire.rate
        self._seal = Seal(key)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send one record."""
        if kind == END:
            data = self._seal.hash.digest()
        else:
            self._seal.add(kind, name, number, data)
        super().send(kind, name, number, data)

    def next(self) -> tuple[bytes, bytes, int, int]:
        """Wait for a record; the last is there only if it seals all others.

        Raises:
            MigrationError: it does not.
        """
        before = self._seal.hash.copy()
        kind, name, number, size = super().next()
        if kind != END:
            return kind, name, number, size
        if size != LENGTH or not hmac.compare_digest(self.read(size), before.digest()):
            raise MigrationError(UNSEALED)
        self._seal.hash = before
        return kind, name, number, 0

    def read_into(self, view: memoryview) -> None:
        """Fill `view` with data."""
        super().read_into(view)
        self._seal.hash.update(view)

    def behind(self, leaves: bool) -> Wire:
        """Return the connection for what follows all that was sealed."""
        return Chained(self, self._seal, leaves)


class Chained(Wire):
    """Another's connection, on which each record has a seal over itself and all that went the same way before it.

    So none can be altered, left out, sent twice or sent back, nor belong to another capsule or another moment of it.
    """

    def __init__(self, wire: Wire, seal: Seal, leaves: bool) -> None:
        super().__init__(wire._channel, wire.peer)
        self.rate = wire.rate
        away, back = seal.then(b"<"), seal.then(b">")
        self._says, self._hears = (away, back) if leaves else (back, away)

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Send one record, which has no name."""
        self._says.add(kind, b"", number, data)
        super().send(kind, self._says.hash.digest(), number, data)

    def take(self, piece: memoryview) -> tuple[bytes, bytes, int, memoryview]:
        """Wait for a record.

        Raises:
            MigrationError: its seal is not right.
        """
        kind, given, number, data = super().take(piece)
        self._hears.add(kind, b"", number, data)
        if not self._hears.is_right(given):
            raise MigrationError(UNSEALED)
        return kind, b"", number, data


class Kept(Sealed):
    """One to a disk. What is packed for a slow way could not be compared there with the image before."""

    @property
    def speed(self) -> float:
        """Always infinity."""
        return inf
