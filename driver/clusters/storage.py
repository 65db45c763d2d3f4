"""Stores the opaque data from which a new scheduler resumes the named jobs and published datasets of its cluster.

`computemesh.protocol.cluster_storage` describes the requests. They come from a process that runs user code.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field

import msgspec
import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from computemesh.driver.state import schema
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.file_store import UserFileStore
from computemesh.driver.state.storage import Storage
from computemesh.driver.state.store import StateStore, upsert
from computemesh.exceptions import DriverError, RequestRejectedError
from computemesh.protocol import cluster_storage as messages
from computemesh.protocol.cluster_storage import StorageRequest, StorageResponse, StoredEntry
from computemesh.storage.content import hash_content

logger = logging.getLogger(__name__)

MIN_WRITE_INTERVAL = 0.02
"""Seconds between one cluster's changes of entries. Each uses up to 4 ms of the event loop, and a transaction."""
CHANGES_PER_SECOND = 1000
"""Limit for one cluster's changed entries. A large transaction makes the driver's other writes wait."""
MAX_REFERENCES = 100_000
"""Limit for the total length of the lists of blocks in one cluster's entries."""
PAGE_SIZE = 10_000
"""The number of references after which a listing ends. An entry counts for ten more."""
MAX_ENDED_JOBS = 1000
"""Limit per user."""
_END_REASONS = {
    "released": "It was forgotten or cancelled.",
    "expired": "Its ttl expired.",
    "unreadable": "Its scheduler was restarted, and the job's files on the driver were missing or damaged.",
}

_entries, _ended = schema.cluster_entries, schema.ended_jobs


class ClusterFileStore(UserFileStore):
    """The blocks of the users' clusters."""

    kind = "cluster-files"
    noun = "named job"
    limit_key = "clusters.storage-limit"
    full_advice = "Release jobs with `mesh.job(NAME).forget()`, unpublish datasets"
    missing_advice = "Submit the job again"


@dataclass(slots=True)
class _ClusterData:
    user: str
    entries: dict[str, StoredEntry] = field(default_factory=dict)
    new_blocks: set[str] = field(default_factory=set)
    """The blocks that no entry refers to yet."""
    pending: int = 0
    writable_at: float = -math.inf
    """The monotonic time at which the next `WriteEntries` may start."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Keeps the requests in order."""


class ClusterStorage:
    """The entries of all clusters. `clusters` contains the IDs of the clusters that exist."""

    def __init__(self, storage: Storage, store: StateStore, clusters: Container[str]) -> None:
        self._store, self._clusters = store, clusters
        self.files = ClusterFileStore(storage, store, self._list_used_blocks)
        self._data: dict[str, _ClusterData] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        with store.read() as connection:
            for row in connection.execute(sa.select(_entries)):
                data = self._data.setdefault(row.cluster, _ClusterData(row.user))
                data.entries[row.name] = msgspec.json.decode(row.entry, type=StoredEntry)
            # The previous driver may not have removed all unused blocks.
            self._to_prune: set[str] = set(connection.execute(sa.select(_ended.c.user).distinct()).scalars())
        self._to_prune.update(data.user for data in self._data.values())

    def has_entries(self, cluster: str) -> bool:
        """Return whether a new scheduler of the cluster has anything to restore."""
        return cluster in self._data and bool(self._data[cluster].entries)

    def handle(self, cluster: str, user: str, request: StorageRequest, send: Callable[[StorageResponse], None]) -> None:
        """Execute a request in the background, and pass the response to `send`."""
        data = self._data.setdefault(cluster, _ClusterData(user))
        if data.pending >= messages.MAX_PENDING_REQUESTS:
            send(StorageResponse(id=request.id, error="The driver's storage is busy.", status=503))
            return
        data.pending += 1
        task = asyncio.create_task(self._respond(cluster, data, request, send))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def collect(self) -> None:
        """Delete the entries of stopped clusters, and the blocks that no entry refers to."""
        try:
            for cluster, data in list(self._data.items()):
                if cluster not in self._clusters:
                    async with data.lock:
                        if data.entries:
                            await asyncio.to_thread(self._delete_cluster, cluster, data)
                        data.entries = {}
                        self._data.pop(cluster, None)
                        self._to_prune.add(data.user)
        except (DriverError, SQLAlchemyError) as error:
            logger.debug("Cannot delete the entries of a cluster, will retry: %s", error)
        while self._to_prune:
            self.files.prune(self._to_prune.pop(), math.inf)

    async def close(self) -> None:
        """Delete the entries of the clusters that were stopped with the driver."""
        if not self._tasks:  # Otherwise the next driver does this, because the requests may hang.
            await self.collect()

    async def explain_end(self, user: str, job: str) -> str:
        """Return when and why a named job has ended, or an empty string if that is unknown."""

        def read() -> str:
            with self._store.read() as connection:
                row = connection.execute(sa.select(_ended).where(_ended.c.user == user, _ended.c.name == job)).first()
            if row is None:
                return ""
            return f"Job {job!r} ended on {time.strftime('%d %b %H:%M UTC', time.gmtime(row.time))}. {row.reason}"

        await self.collect()
        return await asyncio.to_thread(read) if job.isprintable() else ""

    async def _respond(
        self, cluster: str, data: _ClusterData, request: StorageRequest, send: Callable[[StorageResponse], None]
    ) -> None:
        try:
            async with data.lock:
                if cluster not in self._clusters:
                    raise RequestRejectedError(f"Cluster {cluster} was stopped.", 503)
                response = await self._execute(cluster, data, request.operation)
        except (DriverError, SQLAlchemyError) as error:
            if isinstance(error, RequestRejectedError) and not isinstance(error, StoreUnavailableError):
                response = StorageResponse(error=str(error), status=error.status)
            else:
                logger.debug("Cannot access the stored data of cluster %s: %s", cluster, error)
                response = StorageResponse(error="The driver's database or file store is unavailable.", status=503)
        finally:
            data.pending -= 1
        send(msgspec.structs.replace(response, id=request.id))

    async def _execute(self, cluster: str, data: _ClusterData, operation: messages.StorageOperation) -> StorageResponse:
        match operation:
            case messages.WriteBlock():
                data.new_blocks.add(await asyncio.to_thread(hash_content, operation.data))
                try:
                    await self.files.put(data.user, operation.data)
                except Exception:
                    self._abandon_upload(data)
                    raise
            case messages.ReadBlock():
                return StorageResponse(data=await self.files.read(data.user, operation.digest))
            case messages.ListEntries():
                return StorageResponse(entries=_get_page(data.entries, operation.after or ""))
            case messages.WriteEntries():
                await asyncio.sleep(data.writable_at - time.monotonic())
                changes = len(operation.entries) + len(operation.deleted)
                data.writable_at = time.monotonic() + max(MIN_WRITE_INTERVAL, changes / CHANGES_PER_SECOND)
                try:
                    await self._write_entries(cluster, data, operation)
                finally:
                    self._abandon_upload(data)
        return StorageResponse()

    def _abandon_upload(self, data: _ClusterData) -> None:
        data.new_blocks = set()
        self._to_prune.add(data.user)

    async def _write_entries(self, cluster: str, data: _ClusterData, request: messages.WriteEntries) -> None:
        entries = {name: entry for name, entry in data.entries.items() if name not in request.deleted} | request.entries
        if len(entries) > messages.MAX_ENTRIES or sum(len(entry.blocks) for entry in entries.values()) > MAX_REFERENCES:
            text = f"Cluster {cluster} has too many named jobs and published datasets. Release some of them."
            raise RequestRejectedError(text, 413)
        blocks = {digest for entry in request.entries.values() for digest in entry.blocks}
        for digest in blocks - data.new_blocks - _list_blocks(data.entries.values()):
            if not self.files.contains(data.user, digest):  # Its upload was abandoned, or went to a previous driver.
                raise RequestRejectedError(f"The driver lacks block {digest[:12]}.", 409)
        data.new_blocks |= blocks
        deleted = data.entries.keys() & request.deleted
        reasons = {data.entries[name].job: _END_REASONS[why] for name in deleted if (why := request.deleted[name])}

        def write() -> None:
            rows = [
                {"cluster": cluster, "name": name, "user": data.user, "entry": msgspec.json.encode(entry).decode()}
                for name, entry in request.entries.items()
            ]
            with self._store.write() as connection:
                _record_ends(connection, data.user, reasons)
                connection.execute(
                    sa.delete(_entries).where(_entries.c.cluster == cluster, _entries.c.name.in_(deleted))
                )
                upsert(connection, _entries, rows)

        await asyncio.to_thread(write)
        data.entries = entries

    def _delete_cluster(self, cluster: str, data: _ClusterData) -> None:
        records = schema.records.c
        stop = sa.select(records.text).where(
            records.kind == "cluster-stopped", records.text.startswith(f"Cluster {cluster} ", autoescape=True)
        )
        with self._store.read() as connection:
            text = connection.execute(stop.order_by(records.sequence.desc()).limit(1)).scalar()
        reason = f"{text or f'Cluster {cluster} was stopped'}."
        with self._store.write() as connection:
            _record_ends(connection, data.user, {entry.job: reason for entry in data.entries.values()})
            connection.execute(sa.delete(_entries).where(_entries.c.cluster == cluster))

    def _list_used_blocks(self, user: str) -> set[str]:
        own = [data for data in self._data.values() if data.user == user]
        return set[str]().union(*(data.new_blocks | _list_blocks(data.entries.values()) for data in own))


def _list_blocks(entries: Iterable[StoredEntry]) -> set[str]:
    return {digest for entry in entries for digest in entry.blocks}


def _get_page(entries: Mapping[str, StoredEntry], after: str) -> dict[str, StoredEntry]:
    page, size = {}, 0
    for name in sorted(name for name in entries if name > after):
        if size < PAGE_SIZE:
            page[name], size = entries[name], size + 10 + len(entries[name].blocks)
    return page


def _record_ends(connection: sa.Connection, user: str, reasons: Mapping[str, str]) -> None:
    now, own = time.time(), _ended.c.user == user
    if rows := [{"user": user, "name": job, "time": now, "reason": reason} for job, reason in reasons.items() if job]:
        upsert(connection, _ended, rows)
        newest = sa.select(_ended.c.name).where(own).order_by(_ended.c.time.desc()).limit(MAX_ENDED_JOBS)
        connection.execute(sa.delete(_ended).where(own, _ended.c.name.not_in(newest)))
