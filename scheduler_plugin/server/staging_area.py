"""Holds the staged files of a cluster, so that named jobs can read and write them while the client is away."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from computemesh.models.staging import Blocks, CommitResult, FileChange, Snapshot, apply_changes, list_blocks
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Response
from computemesh.storage.content import ContentStore, StoreFullError
from computemesh.workspace.blocks import split_blocks

logger = logging.getLogger("computemesh.scheduler_plugin")

T = TypeVar("T")
MAX_SNAPSHOT_AGE = 5.0
"""Seconds for which the tasks of named jobs share a snapshot, unless another task has used the workspace."""
MAX_REMEMBERED_COMMITS = 10_000


class ClientLink(Protocol):
    """The connection to the client's file server."""

    relayed_bytes: int
    """Increases with each request of a node."""

    async def try_exchange(self, request: bytes) -> bytes | None:
        """Return the response to a request, or None if no client is connected."""


@dataclass(slots=True, eq=False)
class _PendingCommit:
    root: bytes
    changes: list[FileChange]
    id: bytes = field(default_factory=lambda: os.urandom(16))
    rejected: dict[bytes, str] = field(default_factory=dict)


class StagingArea:
    """A content-addressed store, the latest snapshot, and the changes that the client has yet to receive.

    Parameters
    ----------
    directory
        The location of the store.
    limit
        The size limit of the store in bytes.
    """

    def __init__(self, directory: Path, limit: int, client: ClientLink) -> None:
        self._store, self._client = ContentStore(directory, lambda: limit, self._list_used_blocks), client
        self._snapshot: Snapshot | None = None
        """The client's files after all commits, including the pending ones."""
        self._manifest: Blocks = ()  # The serialized snapshot, if it is up to date.
        self._taken_at, self._relayed_bytes = 0.0, 0
        self._pending: deque[_PendingCommit] = deque()
        self._commits: dict[bytes, _PendingCommit] = {}
        self._client_lock = asyncio.Lock()

    async def handle(self, request: messages.StagingRequest) -> Response:
        """Return the response to a request."""
        try:
            return Response(data=await self._apply(request.id, request.operation))
        except StoreFullError:
            return Response.from_errno(errno.EDQUOT)
        except OSError as error:
            return Response.from_errno(error.errno)
        except ValueError:
            return Response.from_errno(errno.EINVAL)

    async def _apply(self, request_id: bytes, operation: messages.StagingOperation) -> bytes:
        result: object = None
        match operation:
            case messages.GetBlock():
                return self._store.get_path(operation.digest).read_bytes()
            case messages.PutBlock():
                self._store.put(operation.data)
            case messages.FindMissingBlocks():
                result = [digest for digest in operation.digests if not self._store.contains(digest)]
            case messages.GetJobSnapshot():
                result = await self._get_manifest(operation.path, operation.refresh)
            case messages.CommitJobChanges():
                commit = self._commits.get(request_id) or self._add_commit(request_id, operation)
                await self.deliver()
                result = self._save(CommitResult(0, commit.rejected))
            case messages.DeliverJobChanges():
                await self.deliver()
                result = self._save([change for commit in self._pending for change in commit.changes])
        return msgspec.msgpack.encode(result)

    async def _get_manifest(self, root: bytes, refresh: bool) -> Blocks:
        await self.deliver()
        async with self._client_lock:
            is_recent = time.monotonic() - self._taken_at < MAX_SNAPSHOT_AGE
            if refresh or self._snapshot is None or not is_recent or self._relayed_bytes != self._client.relayed_bytes:
                relayed_bytes = self._client.relayed_bytes
                if (snapshot := await self._ask(messages.TakeSnapshot(root), os.urandom(16), Snapshot)) is not None:
                    self._set_snapshot(snapshot, [change for commit in self._pending for change in commit.changes])
                    self._taken_at, self._relayed_bytes = time.monotonic(), relayed_bytes
                elif refresh or self._snapshot is None:
                    raise OSError(errno.ENOTCONN, "No client is connected")
        self._manifest = self._manifest or self._save(self._snapshot)
        return self._manifest

    def _set_snapshot(self, snapshot: Snapshot, changes: list[FileChange]) -> None:
        self._snapshot, self._manifest = apply_changes(snapshot, changes), ()

    def _add_commit(self, request_id: bytes, operation: messages.CommitJobChanges) -> _PendingCommit:
        commit = _PendingCommit(operation.path, self._load(operation.changes, list[FileChange]))
        if not all(map(self._store.contains, list_blocks(change.entry for change in commit.changes))):
            raise OSError(errno.EDQUOT, "Later blocks of the commit have displaced earlier ones")
        if self._snapshot is not None:
            self._set_snapshot(self._snapshot, commit.changes)
        self._pending.append(commit)
        self._commits[request_id] = commit
        if len(self._commits) > MAX_REMEMBERED_COMMITS:
            del self._commits[next(iter(self._commits))]
        return commit

    async def deliver(self) -> None:
        """Send the pending changes to the client, as far as it is connected and has room for them."""
        async with self._client_lock:
            while self._pending:
                commit = self._pending[0]
                try:
                    request = messages.Commit(commit.root, self._save(commit.changes))
                    result = await self._ask(request, commit.id, CommitResult)
                except (OSError, StoreFullError) as error:
                    logger.warning("Cannot deliver the output files of a job, will retry: %s", error)
                    return
                if result is None:
                    return
                commit.rejected |= result.rejected
                commit.changes, commit.id = commit.changes[result.processed :], os.urandom(16)
                if result.rejected:
                    self._taken_at = 0.0
                if commit.changes:
                    return
                self._pending.popleft()

    async def _ask(self, operation: messages.TakeSnapshot | messages.Commit, key: bytes, kind: type[T]) -> T | None:
        """Return the value with which the client answers, or None if it is not connected."""
        payload = await self._client.try_exchange(msgspec.msgpack.encode(messages.Request(key, operation)))
        if payload is None:
            return None
        data = msgspec.msgpack.decode(payload, type=Response).check().data
        return self._load(msgspec.msgpack.decode(data, type=Blocks), kind)

    def _save(self, value: object) -> Blocks:
        return tuple(map(self._store.put, split_blocks(msgspec.msgpack.encode(value))))

    def _load(self, blocks: Blocks, kind: type[T]) -> T:
        return msgspec.msgpack.decode(b"".join(self._store.get_path(item).read_bytes() for item in blocks), type=kind)

    def _list_used_blocks(self) -> set[str]:
        inputs = list_blocks(self._snapshot.entries.values() if self._snapshot else ())
        outputs = list_blocks(change.entry for commit in self._pending for change in commit.changes)
        return inputs | outputs | set(self._manifest)
