"""A local copy of the driver's list of valid certificates.

The CA's signature does not show that the driver issued a certificate, or that the certificate is still valid. Agents
therefore keep this list for their connections to each other. It stays in effect while the driver is down.
"""

from __future__ import annotations

import hashlib

import msgspec

from computemesh.protocol.base import Message
from computemesh.security.certificates import Peer


class AllowlistUpdate(Message, frozen=True, kw_only=True, tag="allowlist"):
    """The driver's message to an agent that lists the valid certificates."""

    valid: dict[str, str] = msgspec.field(default_factory=dict)
    """The holder's name for each certificate digest (its SHA-256)."""
    revoked: tuple[int, ...] = ()
    """Serial numbers. They distinguish a revoked certificate from one whose update is still in transit."""
    incremental: bool = False
    """Whether to add to the list instead of replacing it."""
    version: str = ""
    """Identifies the driver's list after this update. An agent that has it needs no list when it reconnects."""


def add_version(complete: AllowlistUpdate) -> AllowlistUpdate:
    """Return a complete list with a version. All drivers compute the same one."""
    content = msgspec.json.encode([complete.valid, sorted(map(str, complete.revoked))], order="sorted")
    return msgspec.structs.replace(complete, version=hashlib.sha256(content).hexdigest())


def diff_allowlists(old: AllowlistUpdate, new: AllowlistUpdate) -> AllowlistUpdate:
    """Return the update from one complete list to another. Expired entries remain, because TLS rejects them."""
    if set(old.revoked) != set(new.revoked):
        return new
    added = {digest: name for digest, name in new.valid.items() if digest not in old.valid}
    return AllowlistUpdate(valid=added, incremental=True, version=new.version)


class Allowlist:
    """The certificates that may open a connection. A new list is empty."""

    def __init__(self) -> None:
        self._valid: dict[str, str] = {}
        self._names: set[str] = set()
        self.revoked: frozenset[int] = frozenset()

    def apply(self, update: AllowlistUpdate) -> None:
        """Extend or replace the list."""
        if not update.incremental:
            self._valid, self._names, self.revoked = {}, set(), frozenset()
        self._valid.update(update.valid)
        self._names.update(update.valid.values())
        self.revoked = self.revoked.union(update.revoked)

    def snapshot(self) -> AllowlistUpdate:
        """Return an update that reproduces this list."""
        return AllowlistUpdate(valid=dict(self._valid), revoked=tuple(self.revoked))

    def may_connect(self, peer: Peer) -> bool:
        """Return whether `peer` may open a connection."""
        return peer.digest in self._valid and peer.serial not in self.revoked

    def may_stay_connected(self, peer: Peer) -> bool:
        """Return whether `peer` may keep a connection that it opened earlier.

        A connection can outlive its certificate, which leaves the list after it expires. The connection stays open
        while the same name has a renewed certificate.
        """
        return peer.name in self._names and peer.serial not in self.revoked
