"""Messages with which a scheduler stores data on the driver, for the next scheduler of its cluster.

The data is opaque to the driver. An *entry* has a name, a small value and a list of *blocks*, which are identified by
their SHA-256 digests. The driver executes a cluster's requests in order. It keeps a new block until the cluster's next
`WriteEntries` or failed `WriteBlock`, and after that while an entry refers to it.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from computemesh.protocol.base import Message

BLOCK_SIZE = 2**20
MAX_ENTRIES = 10_000
"""Limit per cluster."""
MAX_PENDING_REQUESTS = 32
"""Limit per cluster. The driver refuses further requests."""

EntryName = Annotated[str, Meta(pattern=r"\A[a-z0-9-]{1,64}\Z")]
Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
EndReason = Literal["", "released", "expired", "unreadable"]


class StoredEntry(msgspec.Struct, frozen=True):
    """The contents of an entry."""

    blocks: tuple[Digest, ...] = ()
    value: Annotated[bytes, Meta(max_length=1024)] = b""
    job: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.-]{0,64}\Z")] = ""
    """The name of the job that the entry belongs to. The driver uses it only to say why a job no longer exists."""


class WriteBlock(msgspec.Struct, frozen=True, tag=True):
    """Store a block under its digest."""

    data: Annotated[bytes, Meta(max_length=BLOCK_SIZE)]


class ReadBlock(msgspec.Struct, frozen=True, tag=True):
    """Return a block as data."""

    digest: Digest


class WriteEntries(msgspec.Struct, frozen=True, tag=True):
    """Create, replace and delete entries in one transaction. Without changes, check that writing is possible."""

    entries: Annotated[dict[EntryName, StoredEntry], Meta(max_length=MAX_ENTRIES)] = {}
    deleted: Annotated[dict[EntryName, EndReason], Meta(max_length=MAX_ENTRIES)] = {}


class ListEntries(msgspec.Struct, frozen=True, tag=True):
    """Return the next entries behind the name `after`. The response has none at the end of the list."""

    after: EntryName | None = None


StorageOperation = WriteBlock | ReadBlock | WriteEntries | ListEntries


class StorageRequest(Message, frozen=True, kw_only=True, tag="storage-request"):
    """An operation with a random ID."""

    id: Annotated[str, Meta(max_length=64)]
    operation: StorageOperation


class StorageResponse(Message, frozen=True, kw_only=True, tag="storage-response"):
    """The result of the `StorageRequest` with this ID."""

    id: str = ""
    data: bytes = b""
    entries: dict[str, StoredEntry] = {}
    error: str = ""
    status: int = 200
    """An HTTP status code. After 503, the request may or may not have been executed, and can be repeated."""
