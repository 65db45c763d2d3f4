"""Holds the staged files of a cluster, so that named jobs can read and write them while the client is away."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from computemesh.models.staging import Blocks, CommitResult, FileChange, Snapshot, apply_changes, list_blocks
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import Response
from computemesh.storage.content import ContentStore, StoreFullError
from computemesh.workspace.blocks import decode_blocks, split_blocks

logger = logging.getLogger("computemesh.scheduler_plugin")

T = TypeVar("T")
MAX_SNAPSHOT_AGE = 5.0
"""Seconds for which the tasks of named jobs share a snapshot, unless another task has used the workspace."""
CLIENT_TIMEOUT = 30.0
"""Seconds after which the tasks of named jobs no longer wait for a response of the client."""
MIN_CHARGED_SIZE = 2**14  # bytes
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
        self._store = ContentStore(directory, lambda: limit, self._list_used_blocks, MIN_CHARGED_SIZE)
        self._client = client
        self._snapshot: Snapshot | None = None
        """The client's files after all commits, including the pending ones."""
        self._manifest: Blocks = ()  # The serialized snapshot, if it is up to date.
        self._taken_at, self._relayed_bytes = 0.0, 0
        # By the ID of the task's request, oldest first.
        self._pending: dict[bytes, _PendingCommit] = {}
        self._refused: dict[bytes, _PendingCommit] = {}  # With the changes that the client has rejected.
        self._commits: dict[bytes, _PendingCommit] = {}
        self._asked_at: float | None = None
        self._tasks: set[asyncio.Task[None]] = set()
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
                await self._wait_for_client(self.deliver())
                self._refused.pop(request_id, None)  # The task reports the error.
                result = self._save(CommitResult(0, commit.rejected))
            case messages.DeliverJobChanges():
                await self.deliver()
                result = self._save({key: self._list_changes(key) for key in self._refused | self._pending})
            case messages.DiscardJobChanges():
                for key in operation.commits:
                    self._pending.pop(key, None)
                    self._refused.pop(key, None)
        return msgspec.msgpack.encode(result)

    async def _get_manifest(self, root: bytes, refresh: bool) -> Blocks:
        if refresh or self._snapshot is None:
            await self._take_snapshot(root, required=True)
        else:
            await self._wait_for_client(self._take_snapshot(root, required=False))
        self._manifest = self._manifest or self._save(self._snapshot)
        return self._manifest

    async def _take_snapshot(self, root: bytes, required: bool) -> None:
        await self.deliver()
        async with self._client_lock:
            relayed_bytes, is_recent = self._client.relayed_bytes, time.monotonic() - self._taken_at < MAX_SNAPSHOT_AGE
            if is_recent and relayed_bytes == self._relayed_bytes and not required:
                return
            if (snapshot := await self._ask(messages.TakeSnapshot(root), os.urandom(16), Snapshot)) is not None:
                self._set_snapshot(snapshot, [change for commit in self._pending.values() for change in commit.changes])
                self._taken_at, self._relayed_bytes = time.monotonic(), relayed_bytes
            elif required:
                raise OSError(errno.ENOTCONN, "No client is connected")

    async def _wait_for_client(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run `coroutine`. Leave it to the background once the client has not responded for `CLIENT_TIMEOUT`."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        while not task.done():
            remaining = CLIENT_TIMEOUT - (0 if self._asked_at is None else time.monotonic() - self._asked_at)
            if remaining <= 0:
                return
            await asyncio.wait([task], timeout=remaining)
        task.result()

    def _set_snapshot(self, snapshot: Snapshot, changes: list[FileChange]) -> None:
        self._snapshot, self._manifest = apply_changes(snapshot, changes), ()

    def _add_commit(self, request_id: bytes, operation: messages.CommitJobChanges) -> _PendingCommit:
        commit = _PendingCommit(operation.path, self._load(operation.changes, list[FileChange]))
        if not all(map(self._store.contains, list_blocks(change.entry for change in commit.changes))):
            raise OSError(errno.EDQUOT, "Later blocks of the commit have displaced earlier ones")
        if self._snapshot is not None:
            self._set_snapshot(self._snapshot, commit.changes)
        self._pending[request_id] = self._commits[request_id] = commit
        if len(self._commits) > MAX_REMEMBERED_COMMITS:
            del self._commits[next(iter(self._commits))]
        return commit

    async def deliver(self) -> None:
        """Send the pending changes to the client, as far as it is connected and has room for them."""
        async with self._client_lock:
            while self._pending:
                key, commit = next(iter(self._pending.items()))
                try:
                    request = messages.Commit(commit.root, self._save(commit.changes))
                    result = await self._ask(request, commit.id, CommitResult)
                except (OSError, StoreFullError) as error:
                    logger.warning("Cannot deliver the output files of a job, will retry: %s", error)
                    return
                if result is None:
                    return
                commit.rejected |= result.rejected
                refused = [change for change in commit.changes[: result.processed] if change.path in result.rejected]
                commit.changes, commit.id = commit.changes[result.processed :], os.urandom(16)
                if refused:
                    self._refused.setdefault(key, _PendingCommit(commit.root, [])).changes.extend(refused)
                    self._taken_at = 0.0
                if commit.changes:
                    return
                self._pending.pop(key, None)

    async def _ask(self, operation: messages.TakeSnapshot | messages.Commit, key: bytes, kind: type[T]) -> T | None:
        """Return the value with which the client answers, or None if it is not connected."""
        self._asked_at = time.monotonic()
        try:
            payload = await self._client.try_exchange(msgspec.msgpack.encode(messages.Request(key, operation)))
        finally:
            self._asked_at = None
        if payload is None:
            return None
        data = msgspec.msgpack.decode(payload, type=Response).check().data
        return self._load(msgspec.msgpack.decode(data, type=Blocks), kind)

    def _save(self, value: object) -> Blocks:
        return tuple(map(self._store.put, split_blocks(msgspec.msgpack.encode(value))))

    def _load(self, blocks: Blocks, kind: type[T]) -> T:
        return decode_blocks(
            blocks, lambda digests: (self._store.get_path(item).read_bytes() for item in digests), kind
        )

    def _list_changes(self, key: bytes) -> list[FileChange]:
        return [
            change for commits in (self._refused, self._pending) if key in commits for change in commits[key].changes
        ]

    def _list_used_blocks(self) -> set[str]:
        inputs = list_blocks(self._snapshot.entries.values() if self._snapshot else ())
        outputs = list_blocks(
            change.entry for key in self._refused | self._pending for change in self._list_changes(key)
        )
        return inputs | outputs | set(self._manifest)
