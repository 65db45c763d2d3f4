"""Stores the files that users upload, by user and SHA-256 digest.

The data is in a `Storage`, and the table ``files`` of the state store lists it. A file is written before its row, and
deleted after its row. Each upload gets a new object name. A former leader cannot change the table, so it can delete
only objects that no later leader knows.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO, ClassVar, TypeVar

import sqlalchemy as sa

from computemesh import config
from computemesh.driver.state import schema
from computemesh.driver.state.errors import DamagedFileError, NotLeaderError, StoreUnavailableError, UnknownOutcomeError
from computemesh.driver.state.storage import CHUNK_SIZE, Storage, get_digest
from computemesh.driver.state.store import DELETE_BATCH_SIZE, StateStore
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.storage.content import MIN_CHARGED_SIZE, SHA256, hash_content
from computemesh.utils.concurrency import run_in_daemon_thread
from computemesh.utils.errors import log_and_suppress
from computemesh.utils.formatting import format_size

logger = logging.getLogger(__name__)
T = TypeVar("T")

TIMEOUT = 45.0
"""Seconds for one operation on the storage. Clients wait for 60 seconds."""
LIST_TIMEOUT = 1800.0


@dataclass(slots=True)
class _File:
    name: str
    size: int
    used_at: float
    damaged: bool = False


class Upload:
    """A file that is being written to the storage. `UserFileStore.commit` makes it visible. Always call `close`."""

    def __init__(self, storage: Storage, name: str, size: int, on_close: Callable[[Upload], None]) -> None:
        self.name, self.size, self._storage, self._on_close = name, size, storage, on_close
        self.received = 0
        self.keep = False
        """Whether a row may refer to the object."""
        self._digest, self._buffer = hashlib.sha256(), bytearray()
        self._file: BinaryIO | None = None
        self._lock, self._closed = threading.Lock(), False

    async def append(self, chunk: bytes) -> None:
        """Append data, without blocking the event loop."""
        if len(self._buffer) + len(chunk) < CHUNK_SIZE:
            self.write(chunk)
        else:
            await _run(self._storage, partial(self.write, chunk))

    def write(self, chunk: bytes) -> None:
        """Append data. This blocks. Raise `StoreUnavailableError` if the storage fails or the upload is closed."""
        self._check_open()
        self._digest.update(chunk)
        self._buffer += chunk
        self.received += len(chunk)
        if len(self._buffer) >= CHUNK_SIZE:
            self.flush()

    def verify(self) -> None:
        """Raise `RequestRejectedError` if the data has another digest than announced."""
        if (digest := self._digest.hexdigest()) != (expected := get_digest(self.name)):
            raise RequestRejectedError(f"The digest of the upload is {digest}, not {expected}. Upload it again.")

    def flush(self, last: bool = False) -> None:
        """Write the buffer. With `last`, make the object durable. This blocks."""
        with self._lock, self._storage.translate_errors():
            self._check_open()
            if self._file is None:
                self._file = self._storage.create(self.name)
            self._file.write(self._buffer)
            self._buffer = bytearray()
            if last:
                self._storage.finish(self.name, self._file)

    def close(self) -> None:
        """Release the reserved room, and discard the data unless it was committed."""
        if not self._closed:
            self._closed = True
            self._on_close(self)
            if not self.keep:
                threading.Thread(target=self._discard, daemon=True).start()

    def _check_open(self) -> None:
        if self._closed:
            raise self._storage.unavailable_error("the upload was interrupted")

    def _discard(self) -> None:
        with self._lock:
            if self._file is not None:
                with log_and_suppress(Exception):
                    self._file.close()
                with log_and_suppress(ComputeMeshError):  # `UserFileStore.collect` tries again.
                    self._storage.delete(self.name)


class UserFileStore:
    """Each user has their own files, so a digest reveals nothing about other users. A subclass sets the limit.

    Use it from the event loop. Methods raise `RequestRejectedError` for a malformed digest, a missing or damaged file
    and a lack of room, and its subclass `StoreUnavailableError` if the storage fails.

    Parameters
    ----------
    storage : Storage
        The location of the data.
    store : StateStore, optional
        The leader's state store. Without it, only `stream` and `read` work.
    in_use : callable, optional
        Returns the digests that a user needs. These files are never removed. Others are removed, least recently used
        first, when an upload would exceed the limit.
    """

    kind: ClassVar[str]
    """The directory in the storage, in lowercase letters and hyphens."""
    noun: ClassVar[str]
    limit_key: ClassVar[str]
    """The configuration key of each user's size limit."""
    full_advice: ClassVar[str]
    missing_advice: ClassVar[str]

    def __init__(
        self,
        storage: Storage,
        store: StateStore | None = None,
        in_use: Callable[[str], Collection[str]] = lambda user: (),
    ) -> None:
        self._storage, self._store, self._in_use = storage, store, in_use
        self._files: defaultdict[str, dict[str, _File]] = defaultdict(dict)
        """The files by folder and digest. Each folder belongs to one user."""
        self._used: defaultdict[str, int] = defaultdict(int)
        self._uploads: set[Upload] = set()
        self._deletions: set[asyncio.Task[None]] = set()
        if store is not None:
            files = schema.files.c
            with store.read() as connection:
                query = sa.select(schema.files).where(files.name.startswith(f"{self.kind}/")).order_by(files.created_at)
                for row in connection.execute(query):
                    self._add(_File(row.name, row.size, row.created_at))

    def contains(self, user: str, sha256: str) -> bool:
        """Return whether `user` has the file, and mark it as recently used."""
        return (file := self._find(user, sha256)) is not None and not file.damaged

    def get_size(self, user: str, sha256: str) -> int:
        """Return the size of a file in bytes."""
        return self._get(user, sha256).size

    async def stream(self, user: str, sha256: str) -> AsyncGenerator[bytes]:
        """Yield the contents of a file. The last part follows only if the digest is right."""
        if self._store is None:
            file = await _run(self._storage, partial(self._search, user, sha256))
        else:
            file = self._get(user, sha256)
        chunks = self._storage.read(file.name)
        try:
            while (chunk := await _run(self._storage, partial(next, chunks, None))) is not None:
                yield chunk
        except DamagedFileError as error:
            logger.warning("%s", error)
            file.damaged = True  # The next upload replaces it.
            raise DamagedFileError(f"{error} {self.missing_advice}.") from None
        file.damaged = False

    async def read(self, user: str, sha256: str) -> bytes:
        """Return the contents of a file."""
        return b"".join([chunk async for chunk in self.stream(user, sha256)])

    async def put(self, user: str, data: bytes) -> str:
        """Store a file durably, and return its digest."""
        if not self.contains(user, sha256 := await asyncio.to_thread(hash_content, data)):
            with closing(self.start_upload(user, sha256, len(data))) as upload:
                for start in range(0, len(data), CHUNK_SIZE):
                    await upload.append(data[start : start + CHUNK_SIZE])
                await self.commit(upload)
        return sha256

    def reserve(self, user: str, size: int, keep: Collection[str] = ()) -> None:
        """Make room for `size` more bytes, without removing the digests in `keep`. On failure, nothing is removed."""
        folder, limit = self._get_folder(user), config.get_bytes(self.limit_key)
        pending = size + sum(upload.size for upload in self._uploads if upload.name.startswith(folder))
        if (excess := self._used[folder] + pending - limit) <= 0:
            return
        files, keep = self._files[folder], {*keep, *self._in_use(user)}
        if (needed := pending + sum(_charge(files[digest].size) for digest in keep & files.keys())) > limit:
            raise RequestRejectedError(
                f"Your {self.noun}s need {format_size(needed)} on the driver, but the limit is {format_size(limit)}. "
                f"{self.full_advice}, or ask an administrator to raise computemesh.{self.limit_key}.",
                413,
            )
        removed = []
        for file in sorted((files[digest] for digest in files.keys() - keep), key=lambda file: file.used_at):
            if excess > 0:
                removed.append(file)
                excess -= _charge(file.size)
        self._remove(removed)

    def start_upload(self, user: str, sha256: str, size: int) -> Upload:
        """Start receiving a file of `size` bytes."""
        name = f"{self._get_folder(user)}/{_check_digest(sha256)}.{secrets.token_hex(8)}"
        self.reserve(user, _charge(size))
        self._uploads.add(upload := Upload(self._storage, name, _charge(size), self._uploads.discard))
        return upload

    async def commit(self, upload: Upload) -> None:
        """Verify a received file. When this returns, every later leader has the file."""
        upload.verify()
        old = self._files[upload.name.rpartition("/")[0]].get(get_digest(upload.name))
        if old is not None and not old.damaged:
            old.used_at = time.time()
            return
        await _run(self._storage, partial(upload.flush, last=True))
        upload.keep, file = True, _File(upload.name, upload.received, time.time())
        row = {"name": file.name, "size": file.size, "created_at": file.used_at}
        try:
            await asyncio.to_thread(self._write, sa.insert(schema.files).values(row))
        except StoreUnavailableError as error:
            upload.keep = isinstance(error, UnknownOutcomeError)
            raise
        self._add(file)  # `collect` deletes a file that this replaces.

    def prune(self, user: str, unused_since: float) -> None:
        """Remove the files that `user` does not need and has not used since a time, in seconds since the epoch."""
        files = self._files[self._get_folder(user)]
        unused = (files[digest] for digest in files.keys() - self._in_use(user))
        self._remove([file for file in unused if file.used_at < unused_since])

    async def collect(self) -> None:
        """Delete the objects that interrupted uploads and deletions have left. Call this periodically."""
        await asyncio.gather(*self._deletions)
        names = await _run(self._storage, partial(self._storage.list, self.kind), LIST_TIMEOUT)
        known = {file.name for files in self._files.values() for file in files.values()}
        known.update(upload.name for upload in self._uploads)
        # The deletion starts with a write to the state store. If that succeeds, no later leader wrote a listed object.
        await self._delete([name for name in names if name not in known])

    def _get_folder(self, user: str) -> str:
        return f"{self.kind}/{hash_content(user.encode())[:32]}"

    def _find(self, user: str, sha256: str) -> _File | None:
        if (file := self._files[self._get_folder(user)].get(_check_digest(sha256))) is not None:
            file.used_at = time.time()
        return file

    def _get(self, user: str, sha256: str) -> _File:
        if (file := self._find(user, sha256)) is None:
            raise self._missing_error(user, sha256)
        return file

    def _search(self, user: str, sha256: str) -> _File:
        """Find a file without the table. This blocks."""
        names = [name for name in self._storage.list(self._get_folder(user)) if get_digest(name) == sha256]
        for name in names:
            with log_and_suppress(DamagedFileError):
                if name != names[-1]:  # Some of them can be incomplete uploads.
                    for _chunk in self._storage.read(name):
                        pass
                return _File(name, 0, 0.0)
        raise self._missing_error(user, sha256)

    def _missing_error(self, user: str, sha256: str) -> RequestRejectedError:
        text = f"The driver has no {self.noun} {sha256[:12]} of {user}. {self.missing_advice}."
        return RequestRejectedError(text, 404)

    def _add(self, file: _File) -> None:
        folder, digest = file.name.rpartition("/")[0], get_digest(file.name)
        old, self._files[folder][digest] = self._files[folder].get(digest), file
        self._used[folder] += _charge(file.size) - (0 if old is None else _charge(old.size))

    def _remove(self, files: Collection[_File]) -> None:
        for file in files:
            folder = file.name.rpartition("/")[0]
            del self._files[folder][get_digest(file.name)]
            self._used[folder] -= _charge(file.size)
        if files:
            self._deletions.add(task := asyncio.create_task(self._delete([file.name for file in files])))
            task.add_done_callback(self._deletions.discard)

    async def _delete(self, names: list[str]) -> None:
        try:
            for start in range(0, len(names), DELETE_BATCH_SIZE):
                batch = names[start : start + DELETE_BATCH_SIZE]
                await asyncio.to_thread(self._write, sa.delete(schema.files).where(schema.files.c.name.in_(batch)))
                for name in batch:
                    await _run(self._storage, partial(self._storage.delete, name))
        except (ComputeMeshError, sa.exc.SQLAlchemyError) as error:
            logger.warning("The deletion of unused %ss is postponed: %s", self.noun, error)

    def _write(self, statement: sa.Executable) -> None:
        if self._store is None:
            raise NotLeaderError(f"Only the leader can change {self.noun}s.")
        with self._store.write() as connection:
            connection.execute(statement)


async def _run(storage: Storage, function: Callable[[], T], seconds: float | None = None) -> T:
    """Call `function` in its own thread, so that a storage that hangs cannot exhaust the event loop's thread pool."""
    try:
        return await asyncio.wait_for(run_in_daemon_thread(function), seconds or TIMEOUT)
    except TimeoutError:
        raise storage.unavailable_error(f"no response within {seconds or TIMEOUT:g} s") from None


def _charge(size: int) -> int:
    return max(size, MIN_CHARGED_SIZE)


def _check_digest(digest: str) -> str:
    if not SHA256.fullmatch(digest):
        raise RequestRejectedError(f"Invalid digest {digest[:80]!r}. Use 64 lowercase hexadecimal digits.")
    return digest
