"""The state of a mesh's certificate authority (CA)."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class AuthorityInfo:
    """A CA. Times are in seconds since the epoch."""

    pin: str
    """The fingerprint of its public key, ``sha256:…``."""
    created_at: float
    expires_at: float


@dataclass(frozen=True, slots=True)
class PendingMember:
    """A node or user that still uses certificates from the old CA."""

    role: str
    name: str
    certificates: int
    """Each machine and each exported secret has its own certificate."""
    expires_at: float
    """When the last of them expires, in seconds since the epoch."""


@dataclass(frozen=True, slots=True)
class AuthorityStatus:
    """The response of ``GET /v1/ca``."""

    current: AuthorityInfo
    previous: AuthorityInfo | None = None
    """The old CA, between a rotation and its retirement."""
    pending: tuple[PendingMember, ...] = ()
    """The members that the retirement would lock out."""
    tokens: tuple[str, ...] = ()
    """The IDs of the unused tokens, whose ``--ca`` value changes with the retirement."""
