"""Transfers data to and from the content-addressed store of a cluster's scheduler. This does not import Dask."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from computemesh.models.staging import MAX_VALUE_BLOCKS, Blocks
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import BLOCK_SIZE, Purpose
from computemesh.storage.content import hash_content
from computemesh.workspace.connection import MAX_IDLE_CONNECTIONS, WorkspaceClient

T = TypeVar("T")
R = TypeVar("R")
BATCH_SIZE = 32
"""The number of blocks that a transfer holds in memory."""
MAX_QUERIED_DIGESTS = 10_000


def split_blocks(data: bytes) -> Iterator[bytes]:
    """Yield consecutive parts of at most `BLOCK_SIZE` bytes."""
    return (data[start : start + BLOCK_SIZE] for start in range(0, len(data), BLOCK_SIZE))


def read_blocks(descriptor: int) -> Iterator[bytes]:
    """Yield the rest of an open file in parts of at most `BLOCK_SIZE` bytes."""
    return iter(partial(os.read, descriptor, BLOCK_SIZE), b"")


def decode_blocks(blocks: Blocks, read: Callable[[Blocks], Iterable[bytes]], kind: type[T]) -> T:
    """Return the value whose MessagePack data `read` yields. Raise `OSError` if it is too large."""
    if len(blocks) > MAX_VALUE_BLOCKS:
        raise OSError(errno.E2BIG, f"A list of files has {len(blocks)} blocks, but the limit is {MAX_VALUE_BLOCKS}")
    return msgspec.msgpack.decode(b"".join(read(blocks)), type=kind)


class BlockClient:
    """A client of the store. `credentials` is the directory of a node's or a user's cluster credentials.

    Methods raise `OSError`. Its number is EDQUOT if the store is full, and ENOENT if it lacks a block.
    """

    def __init__(self, credentials: Path) -> None:
        self._client = WorkspaceClient(credentials, Purpose.STAGING)

    @property
    def failed_connections(self) -> int:
        """The number of connections that were lost during a request."""
        return self._client.failed_connections

    def call(self, operation: messages.StagingOperation) -> bytes:
        """Send a request to the scheduler, and return the data of its response."""
        return self._client.call(operation).data

    def find_missing(self, digests: Iterable[str]) -> set[str]:
        """Return the digests that the store lacks."""
        missing: set[str] = set()
        for batch in _split_batches(digests, MAX_QUERIED_DIGESTS):
            missing.update(msgspec.msgpack.decode(self.call(messages.FindMissingBlocks(tuple(batch))), type=Blocks))
        return missing

    def upload(self, blocks: Iterable[bytes]) -> Blocks:
        """Store the blocks that the store lacks, and return the digests of all of them."""
        digests: list[str] = []
        for batch in _split_batches(blocks, BATCH_SIZE):
            digests += map(hash_content, batch)
            by_digest = dict(zip(digests[-len(batch) :], batch, strict=True))
            _map_concurrently(self.call, [messages.PutBlock(by_digest[item]) for item in self.find_missing(by_digest)])
        return tuple(digests)

    def download(self, digests: Iterable[str]) -> Iterator[bytes]:
        """Yield the verified blocks in order."""
        for batch in _split_batches(digests, BATCH_SIZE):
            yield from _map_concurrently(self._download_block, batch)

    def save(self, value: object) -> Blocks:
        """Store a value of any size as MessagePack."""
        return self.upload(split_blocks(msgspec.msgpack.encode(value)))

    def load(self, blocks: Blocks, kind: type[T]) -> T:
        """Return a value that `save` has stored."""
        return decode_blocks(blocks, self.download, kind)

    def close(self) -> None:
        """Close the connections. Later calls open new ones."""
        self._client.close()

    def _download_block(self, digest: str) -> bytes:
        data = self.call(messages.GetBlock(digest))
        if hash_content(data) != digest:
            raise OSError(errno.EIO, f"The block {digest[:12]} is damaged")
        return data


def _split_batches(items: Iterable[T], size: int) -> Iterator[list[T]]:
    iterator = iter(items)
    while batch := list(itertools.islice(iterator, size)):
        yield batch


def _map_concurrently(function: Callable[[T], R], items: list[T]) -> list[R]:
    """Overlap the round trips. No thread remains afterwards, because it would prevent the reuse of a task process."""
    if len(items) <= 1:
        return list(map(function, items))
    with ThreadPoolExecutor(MAX_IDLE_CONNECTIONS, "computemesh-blocks") as pool:
        return list(pool.map(function, items))
