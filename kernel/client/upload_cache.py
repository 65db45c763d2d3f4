"""Deduplicated upload of large buffers, which are cached on the mesh as Dask futures.

Buffers are identified by a hash that is recomputed for each submission, so in-place changes are detected. A buffer is
released when all variables that held it have changed, or when the cache is full. Dask retains the inputs of pending
tasks regardless.
`serialization.pickler` defines `Packed` (serialized values) and `Part` (one of those values).
"""

from __future__ import annotations

import ctypes
import secrets
import threading
import warnings
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from computemesh import config
from computemesh.kernel.serialization.blobs import MIN_BLOB_SIZE, Blob, submit_shared
from computemesh.kernel.serialization.modules import bundle_modules
from computemesh.kernel.serialization.pickler import Packed, Part
from computemesh.storage.content import hash_content

if TYPE_CHECKING:
    from distributed import Client, Future

    from computemesh.kernel.client.connection import Mesh

MAX_CACHED_DIGESTS = 10_000
"""Limit per `Uploader`, because each cached digest keeps its buffer in memory."""


@dataclass
class _CachedBlob:
    future: Future[Blob]
    size: int


class UploadCache:
    """An LRU cache of one connection's uploaded buffers. `limit` is in bytes."""

    def __init__(self, limit: int | None = None) -> None:
        self._limit = limit
        self._lock = threading.RLock()
        self._blobs: OrderedDict[tuple[str, bool], _CachedBlob] = OrderedDict()  # By (digest, writable).
        self._digests_by_variable: dict[str, frozenset[str]] = {}
        # A user who could guess a key could submit different data under it.
        self._salt = secrets.token_hex(6)
        self._upload_count = 0
        self.bytes_sent = 0

    @property
    def size(self) -> int:
        """Bytes that the cache retains on the mesh."""
        with self._lock:
            return sum(entry.size for entry in self._blobs.values())

    def get_or_upload(self, client: Client, content: bytes | memoryview, writable: bool, digest: str) -> Future[Blob]:
        """Return the future of a buffer, and upload it first if necessary."""
        with self._lock:
            entry = self._blobs.get((digest, writable))
            if entry is None or entry.future.client is not client or entry.future.status not in {"pending", "finished"}:
                # Keys are never reused, because the release of an earlier upload may still be in flight.
                self._upload_count += 1
                key = f"mesh_blob-{self._salt}-{digest}-{self._upload_count}"
                with warnings.catch_warnings():
                    # Dask's advice to scatter large inputs does not apply to a deliberate upload.
                    warnings.filterwarnings("ignore", message="Sending large graph")
                    # Dask sends asynchronously, so copy the buffer before the caller can modify it.
                    future = submit_shared(client, Blob(bytes(content), writable), key, priority=1)
                entry = _CachedBlob(future, memoryview(content).nbytes)
                self.bytes_sent += entry.size
                self._blobs.pop((digest, writable), None)
                self._blobs[digest, writable] = entry
                self._evict()
            self._blobs.move_to_end((digest, writable))
            return entry.future

    def update_variable(self, name: str, digests: Iterable[str]) -> None:
        """Record the buffers of a variable, and release its previous ones unless a variable still holds them."""
        with self._lock:
            previous = self._digests_by_variable.pop(name, frozenset())
            if current := frozenset(digests):
                self._digests_by_variable[name] = current
            for digest in previous.difference(*self._digests_by_variable.values()):
                self._blobs.pop((digest, False), None)
                self._blobs.pop((digest, True), None)

    def clear(self) -> None:
        """Release all buffers."""
        with self._lock:
            self._blobs.clear()
            self._digests_by_variable.clear()

    def _evict(self) -> None:
        limit = config.get_bytes("notebook.upload-cache-size") if self._limit is None else self._limit
        while self.size > limit and len(self._blobs) > 1:
            self._blobs.popitem(last=False)


class Uploader:
    """Uploads the inputs of one cell or submission, and hashes each buffer only once."""

    def __init__(self, mesh: Mesh) -> None:
        self._client = mesh.client
        self._cache = mesh.upload_cache
        self._digests: dict[tuple[int, int, bool], tuple[str, bytes | memoryview]] = {}

    def upload(self, packed: Packed) -> Packed:
        """Replace the large buffers in `packed` with futures, and attach the local modules that it imports."""
        if packed.size < MIN_BLOB_SIZE and not packed.variables:
            return self._attach_modules(packed)
        futures = list(packed.futures)
        indices: dict[tuple[str, bool], int] = {}
        parts = []
        for part in packed.parts:
            part, digests = self._upload_part(part, futures, indices)
            parts.append(part)
            if packed.variables:
                self._cache.update_variable(part.name, digests)
        return self._attach_modules(replace(packed, parts=tuple(parts), futures=tuple(futures)))

    def _upload_part(
        self, part: Part, futures: list[Future[Any]], indices: dict[tuple[str, bool], int]
    ) -> tuple[Part, list[str]]:
        """Append the part's large buffers to `futures`. Return a part that refers to them, and their digests."""
        digests: list[str] = []

        def upload(content: bytes | memoryview) -> int:
            digest, writable = self._hash(content), not memoryview(content).readonly
            digests.append(digest)
            if (digest, writable) not in indices:
                indices[digest, writable] = len(futures)
                futures.append(self._cache.get_or_upload(self._client, content, writable, digest))
            return indices[digest, writable]

        stream = part.stream
        if isinstance(stream, bytes) and len(stream) >= MIN_BLOB_SIZE:
            stream = upload(stream)
        buffers = tuple(buffer if isinstance(buffer, int) else upload(buffer.raw()) for buffer in part.buffers)
        return replace(part, stream=stream, buffers=buffers), digests

    def _hash(self, content: bytes | memoryview) -> str:
        """Return a buffer's digest, cached by memory address because each pickling creates a new view of it."""
        view = memoryview(content)
        if not view.readonly:
            address = ctypes.addressof(ctypes.c_char.from_buffer(view.cast("B")))
        elif view.nbytes == memoryview(view.obj).nbytes:
            address = id(view.obj)  # ctypes cannot take the address of read-only memory.
        else:
            return hash_content(view)  # The underlying object does not identify a slice.
        key = (address, view.nbytes, view.readonly)
        # The entry references the buffer, so its address cannot be reused.
        entry = self._digests.get(key) or (hash_content(view), content)
        if len(self._digests) < MAX_CACHED_DIGESTS:
            self._digests[key] = entry
        return entry[0]

    def _attach_modules(self, packed: Packed) -> Packed:
        if packed.modules is not None or (bundle := bundle_modules(packed.imports)) is None:
            return packed
        data = bundle.data
        if len(data) < MIN_BLOB_SIZE:
            return replace(packed, modules=data)
        future = self._cache.get_or_upload(self._client, data, False, hash_content(data))
        return replace(packed, modules=len(packed.futures), futures=(*packed.futures, future))
