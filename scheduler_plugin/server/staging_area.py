"""Holds the staged files of a cluster, so that named jobs can read and write them while the client is away."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Coroutine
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
SAVE_RETRY_INTERVAL = 1.0  # seconds
MAX_REMEMBERED_COMMITS = 10_000


class ClientLink(Protocol):
    """The connection to the client's file server."""

    relayed_bytes: int
    """Increases with each request of a node."""

    async def try_exchange(self, request: bytes) -> bytes | None:
        """Return the response to a request, or None if no client is connected."""


class StagingBackup(Protocol):
    """Keeps a copy of the staged files for the next scheduler."""

    async def wait_until_restored(self) -> None:
        """Wait until the staging area has the files of the previous scheduler."""

    def on_files_changed(self) -> None:
        """Update the copy in the background."""

    async def try_save_files(self) -> bool:
        """Update the copy. Return False after a temporary failure, and raise `OSError` after any other."""


class _PendingCommit(msgspec.Struct, eq=False):
    root: bytes
    changes: list[FileChange]
    id: bytes = msgspec.field(default_factory=lambda: os.urandom(16))
    rejected: dict[bytes, str] = {}


class StagedFiles(msgspec.Struct):
    """The state of a `StagingArea` that named jobs depend on."""

    snapshot: Snapshot | None
    pending: dict[bytes, _PendingCommit]
    refused: dict[bytes, _PendingCommit]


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
        self.backup: StagingBackup | None = None

    def export(self) -> tuple[msgspec.Raw, set[str]]:
        """Return the serialized `StagedFiles`, and the digests of the blocks that they refer to."""
        files = StagedFiles(self._snapshot, self._pending, self._refused)
        return msgspec.Raw(msgspec.msgpack.encode(files)), self._list_file_blocks()

    def restore(self, files: StagedFiles) -> None:
        """Continue with the state of a previous scheduler. The caller adds the blocks with `put_block`."""
        self._snapshot, self._pending, self._refused = files.snapshot, files.pending, files.refused
        self._commits = dict(files.pending)
        self._save(CommitResult(0, {}))  # A task may be about to read this response of the previous scheduler.

    def get_block_path(self, digest: str) -> Path:
        """Return the file of a block, or raise `FileNotFoundError`."""
        return self._store.get_path(digest)

    def put_block(self, data: bytes) -> None:
        """Store a block, or raise `StoreFullError`."""
        self._store.put(data)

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
        if self.backup is not None and self._needs_restored_files(operation):
            await self.backup.wait_until_restored()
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
                if self._refused.pop(request_id, None):  # The task reports the error.
                    self._report_change()
                # The task's result can outlive this scheduler, so the task must not end before its outputs are safe.
                while request_id in self._pending and self.backup and not await self.backup.try_save_files():  # noqa: ASYNC110
                    await asyncio.sleep(SAVE_RETRY_INTERVAL)
                result = self._save(CommitResult(0, commit.rejected))
            case messages.DeliverJobChanges():
                await self.deliver()
                result = self._save({key: self._list_changes(key) for key in self._refused | self._pending})
            case messages.DiscardJobChanges():
                for key in operation.commits:
                    self._pending.pop(key, None)
                    self._refused.pop(key, None)
                self._report_change()
        return msgspec.msgpack.encode(result)

    def _needs_restored_files(self, operation: messages.StagingOperation) -> bool:
        if isinstance(operation, messages.GetBlock):
            return not self._store.contains(operation.digest)
        return not isinstance(operation, messages.PutBlock | messages.FindMissingBlocks)

    def _report_change(self) -> None:
        if self.backup is not None:
            self.backup.on_files_changed()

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
        previous, self._snapshot, self._manifest = self._snapshot, apply_changes(snapshot, changes), ()
        if self._snapshot != previous:
            self._report_change()

    def _add_commit(self, request_id: bytes, operation: messages.CommitJobChanges) -> _PendingCommit:
        commit = _PendingCommit(operation.path, self._load(operation.changes, list[FileChange]))
        if not all(map(self._store.contains, list_blocks(change.entry for change in commit.changes))):
            raise OSError(errno.EDQUOT, "Later blocks of the commit have displaced earlier ones")
        if self._snapshot is not None:
            self._set_snapshot(self._snapshot, commit.changes)
        self._pending[request_id] = self._commits[request_id] = commit
        self._report_change()
        if len(self._commits) > MAX_REMEMBERED_COMMITS:
            del self._commits[next(iter(self._commits))]
        return commit

    async def deliver(self) -> None:
        """Send the pending changes to the client, as far as it is connected and has room for them."""
        if self.backup is not None:
            await self.backup.wait_until_restored()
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
                self._report_change()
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
        return self._list_file_blocks() | set(self._manifest)

    def _list_file_blocks(self) -> set[str]:
        inputs = list_blocks(self._snapshot.entries.values() if self._snapshot else ())
        outputs = list_blocks(
            change.entry for key in self._refused | self._pending for change in self._list_changes(key)
        )
        return inputs | outputs
