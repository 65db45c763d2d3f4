"""Content-addressed checkpoint storage on any fsspec file system.

Each task has a directory named after its token, a random ID that only the nodes involved know. The directory contains
blobs named after their SHA-256, so unchanged data is neither written nor transferred twice. A checkpoint is a
manifest: a blob that lists the blobs of its parts. Reading a blob verifies its hash.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

import fsspec

from computemesh.runtime.checkpoints import Buffer
from computemesh.utils.errors import log_and_suppress

CHUNK_SIZE = 16 << 20
"""Bytes per request in transfers between workers."""
_TOKEN_PATTERN, _DIGEST_PATTERN = re.compile(r"[0-9a-f]{32}"), re.compile(r"[0-9a-f]{64}")


class InvalidCheckpointError(Exception):
    """A blob is missing or corrupt, or its name is invalid."""


class CheckpointQuotaError(Exception):
    """A write would exceed the store's size limit."""


class CheckpointStore:
    """Stores the checkpoints of many tasks under one URL.

    Parameters
    ----------
    url : str
        Root directory, such as ``/data/checkpoints`` or ``s3://bucket/checkpoints``.
    limit : int, optional
        Maximum bytes that this instance may store. A store without a limit is assumed to be shared between nodes.
    """

    def __init__(self, url: str, limit: int | None = None) -> None:
        self._fs, root = fsspec.core.url_to_fs(url)
        self._root = str(root).rstrip("/")
        self._limit = limit
        self._local = "file" in (self._fs.protocol if isinstance(self._fs.protocol, tuple) else (self._fs.protocol,))
        self._sizes: dict[str, dict[str, int]] = {}
        """Sizes of the blobs that this instance wrote, by token and name."""
        self._lock = threading.Lock()
        self._task_locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """Prevents the deletion of a task's blobs while one of its checkpoints is being saved."""
        self._pinned: defaultdict[str, set[str]] = defaultdict(set)
        self._sequences: dict[str, int] = {}

    @property
    def nbytes(self) -> int:
        """Total size of the stored blobs that this instance wrote."""
        return sum(size for sizes in list(self._sizes.values()) for size in list(sizes.values()))

    def save(self, token: str, parts: Sequence[Buffer]) -> str:
        """Write and pin a checkpoint, and return its name. Raises the same errors as `write`."""
        with self._task_locks[token]:
            names = [self.write(token, part) for part in parts]
            name = self.write(token, json.dumps(names).encode())
            self.pin(token, name)
        return name

    def pin(self, token: str, name: str) -> None:
        """Protect a checkpoint from `prune` until the scheduler knows about it."""
        self._pinned[token].add(name)

    def load(self, token: str, name: str) -> list[Buffer]:
        """Return a checkpoint's parts. Raise `InvalidCheckpointError` if one is missing or corrupt."""
        return [self.read(token, part) for part in self.read_manifest(token, name)]

    def read_manifest(self, token: str, name: str) -> list[str]:
        """Return the names of a checkpoint's blobs. Raise `InvalidCheckpointError` if the manifest is unreadable."""
        return parse_manifest(self.read(token, name))

    def prune(self, token: str, names: Iterable[str], sequence: int, unpin: str = "") -> None:
        """Delete the blobs of a task that no retained or pinned checkpoint references.

        Parameters
        ----------
        token : str
            The task's token.
        names : iterable of str
            Checkpoints to retain.
        sequence : int
            Sequence number of the scheduler's request. An outdated request deletes nothing.
        unpin : str, optional
            A pinned checkpoint that the scheduler has now acknowledged.
        """
        with self._task_locks[token]:
            self._pinned[token].discard(unpin)
            if sequence < self._sequences.get(token, 0):
                return
            self._sequences[token] = sequence
            referenced: set[str] = set()
            for name in {*names, *self._pinned[token]}:
                with log_and_suppress(InvalidCheckpointError):
                    referenced |= {name, *self.read_manifest(token, name)}
            for name in self._list_blobs(token) - referenced:
                with log_and_suppress(OSError):
                    self._fs.rm_file(self._path(token, name))
                self._forget(token, name)

    def _list_blobs(self, token: str) -> set[str]:
        if self._limit is not None:
            return set(self._sizes.get(token, ()))
        # A shared store also contains blobs from the task's earlier attempts on other nodes.
        with log_and_suppress(OSError):
            return {str(file).rpartition("/")[2] for file in self._fs.ls(self._path(token), detail=False)}
        return set()

    def remove(self, token: str) -> None:
        """Delete all checkpoints of a task."""
        with self._task_locks[token], log_and_suppress(OSError):
            self._fs.rm(self._path(token), recursive=True)
        with self._lock:
            for table in (self._sizes, self._pinned, self._task_locks, self._sequences):
                table.pop(token, None)

    def expire(self, max_age: float) -> None:
        """Delete the checkpoints of tasks that wrote nothing for `max_age` seconds and were never cleaned up."""
        with log_and_suppress(OSError, NotImplementedError):
            for directory in self._fs.ls(self._root, detail=False):
                token = str(directory).rstrip("/").rpartition("/")[2]
                if not _TOKEN_PATTERN.fullmatch(token):
                    continue
                mtimes = [self._fs.modified(file).timestamp() for file in self._fs.ls(directory, detail=False)]
                if mtimes and time.time() - max(mtimes) > max_age:
                    self.remove(token)

    def clear(self) -> None:
        """Delete the checkpoints of all tasks that this instance wrote to."""
        for token in list(self._sizes):
            self.remove(token)

    def write(self, token: str, data: Buffer, name: str = "") -> str:
        """Write a blob unless it is already stored, and return its name. Pass `name` to avoid hashing it again.

        Raises
        ------
        CheckpointQuotaError
            If the blob would exceed the limit.
        OSError
            If the write fails.
        """
        name, size = name or hash_blob(data), memoryview(data).nbytes
        path = self._path(token, name)
        with self._lock:
            sizes = self._sizes.setdefault(token, {})
            if name in sizes:
                return name
            if self._limit is not None and self.nbytes + size > self._limit:
                raise CheckpointQuotaError(
                    f"Checkpoints need {self.nbytes + size} bytes, but checkpoints.quota is {self._limit} bytes."
                )
            sizes[name] = size
        try:
            if self._local:
                self._create_directory(token)
                # Rename for atomicity. Writes to object stores are already atomic.
                temporary = f"{path}.{secrets.token_hex(4)}"
                self._fs.pipe_file(temporary, data)
                self._fs.mv(temporary, path)
            else:
                self._fs.pipe_file(path, bytes(data))
        except BaseException:
            self._forget(token, name)
            raise
        return name

    def read(self, token: str, name: str) -> bytearray:
        """Return a mutable copy of a blob. Raise `InvalidCheckpointError` if it is missing or corrupt."""
        try:
            data = bytearray(self._fs.cat_file(self._path(token, name)))
        except (OSError, ValueError) as error:
            raise InvalidCheckpointError(f"Cannot read blob {name[:12]}: {type(error).__name__}: {error}") from None
        if hash_blob(data) != name:
            self._forget(token, name)  # so that it is written again
            raise InvalidCheckpointError(f"Blob {name[:12]} does not match its checksum.")
        return data

    def read_chunk(self, token: str, name: str, start: int) -> bytes:
        """Return up to `CHUNK_SIZE` bytes of a blob. The receiver must verify the hash."""
        with self._fs.open(self._path(token, name), "rb") as file:
            file.seek(start)
            chunk: bytes = file.read(CHUNK_SIZE)
        return chunk

    def has(self, token: str, name: str) -> bool:
        """Return whether this instance has stored the blob."""
        return name in self._sizes.get(token, {})

    def _create_directory(self, token: str) -> None:
        directory = Path(self._path(token))
        if not directory.exists():
            directory.mkdir(parents=True, exist_ok=True)
            if self._limit is None:
                # The task's next node may run as another user. Hash verification detects tampering.
                directory.chmod(0o777)

    def _forget(self, token: str, name: str) -> None:
        with self._lock:
            self._sizes.get(token, {}).pop(name, None)

    def _path(self, token: str, name: str = "") -> str:
        # Both values come from other nodes, so guard against path traversal.
        if not _TOKEN_PATTERN.fullmatch(token) or (name and not _DIGEST_PATTERN.fullmatch(name)):
            raise InvalidCheckpointError(f"Invalid checkpoint path {token}/{name}.")
        return f"{self._root}/{token}/{name}" if name else f"{self._root}/{token}"


def hash_blob(data: Buffer) -> str:
    """Return a blob's name, which is its SHA-256 in hexadecimal."""
    return hashlib.sha256(data).hexdigest()


def parse_manifest(manifest: Buffer) -> list[str]:
    """Return the blob names in a manifest. Raise `InvalidCheckpointError` if it is malformed."""
    try:
        names = json.loads(bytes(manifest))
    except ValueError:
        names = None
    if not isinstance(names, list) or not all(
        isinstance(name, str) and _DIGEST_PATTERN.fullmatch(name) for name in names
    ):
        raise InvalidCheckpointError("The checkpoint manifest is not a list of blob names.")
    return names
