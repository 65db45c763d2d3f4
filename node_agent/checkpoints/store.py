"""Checkpoints as files, by what is in them, on whatever fsspec reaches: a folder of this node, a shared one, S3.

Below the store's URL each task has a folder named by a word that only its own nodes know. In it lie contents, each
under the SHA-256 of itself, so that what has not changed since the last checkpoint is neither written nor sent again. A
checkpoint is a list of contents, and one itself. What is read is hashed again: what was cut off or altered is none.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import fsspec

from computemesh.runtime.checkpoints import Buffer

CHUNK_SIZE = 16 << 20
"""Bytes that are read for another node at a time."""
_TASK_PATTERN, _DIGEST_PATTERN = re.compile(r"[0-9a-f]{32}"), re.compile(r"[0-9a-f]{64}")


class InvalidCheckpointError(Exception):
    """A content is not there, or is not what its name says."""


class CheckpointQuotaError(Exception):
    """The store holds as much as it may."""


class CheckpointStore:
    """The checkpoints below one URL.

    Args:
        url: a folder, such as ``/data/checkpoints`` or ``s3://bucket/checkpoints``.
        limit: most bytes that this process may put there; None for any number.
    """

    def __init__(self, url: str, limit: int | None = None) -> None:
        fs, root = fsspec.core.url_to_fs(url)
        self._fs: Any = fs
        self._root = str(root).rstrip("/")
        self._limit = limit
        self._local = "file" in (fs.protocol if isinstance(fs.protocol, tuple) else (fs.protocol,))
        self._sizes: dict[str, dict[str, int]] = {}
        """What this process has put there, by task and name."""
        self._lock = threading.Lock()
        self._task_locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """By task: held while a checkpoint is written, and while others are removed."""
        self._pinned: defaultdict[str, set[str]] = defaultdict(set)
        self._sequences: dict[str, int] = {}

    @property
    def nbytes(self) -> int:
        """How much this process has put there."""
        return sum(size for sizes in list(self._sizes.values()) for size in list(sizes.values()))

    # ------------------------------------------------------------ whole checkpoints

    def save(self, task: str, parts: Sequence[Buffer]) -> str:
        """Write a checkpoint and return its name; it stays until `keep_only` is told that it is `known`.

        Raises:
            NoRoom: it would be more than the limit.
            OSError: it cannot be written.
        """
        with self._task_locks[task]:
            names = [self.write(task, part) for part in parts]
            name = self.write(task, json.dumps(names).encode())
            self.pin(task, name)
        return name

    def pin(self, task: str, name: str) -> None:
        """Keep a checkpoint that those who say what is to be kept do not know of yet."""
        self._pinned[task].add(name)

    def load(self, task: str, name: str) -> list[Buffer]:
        """Return a checkpoint's parts.

        Raises:
            Unusable: a part is missing or altered.
        """
        return [self.read(task, part) for part in self.read_manifest(task, name)]

    def read_manifest(self, task: str, name: str) -> list[str]:
        """Return the names of a checkpoint's contents.

        Raises:
            Unusable: there is no such checkpoint.
        """
        return parse_manifest(self.read(task, name))

    def prune(self, task: str, names: Iterable[str], sequence: int, unpin: str = "") -> None:
        """Remove what none of these checkpoints of a task needs.

        Args:
            task: whose they are.
            names: the checkpoints to keep.
            order: grows with each order for a task; one that an earlier one has overtaken is void.
            known: a checkpoint that this order takes into account, as those before it did not.
        """
        with self._task_locks[task]:
            self._pinned[task].discard(unpin)
            if sequence < self._sequences.get(task, 0):
                return
            self._sequences[task] = sequence
            referenced: set[str] = set()
            for name in {*names, *self._pinned[task]}:
                with contextlib.suppress(InvalidCheckpointError):
                    referenced |= {name, *self.read_manifest(task, name)}
            for name in self._list_blobs(task) - referenced:
                with contextlib.suppress(OSError):
                    self._fs.rm_file(self._path(task, name))
                self._forget(task, name)

    def _list_blobs(self, task: str) -> set[str]:
        if self._limit is not None:
            return set(self._sizes.get(task, ()))
        # In a shared store lies also what other nodes have put there, from which the task went on here.
        with contextlib.suppress(OSError):
            return {str(file).rpartition("/")[2] for file in self._fs.ls(self._path(task), detail=False)}
        return set()

    def remove(self, task: str) -> None:
        """Remove all that is kept of a task."""
        with self._task_locks[task], contextlib.suppress(OSError):
            self._fs.rm(self._path(task), recursive=True)
        with self._lock:
            for table in (self._sizes, self._pinned, self._task_locks, self._sequences):
                table.pop(task, None)

    def expire(self, max_age: float) -> None:
        """Remove the tasks of which nothing has been written for so long: nobody has told us of their end."""
        with contextlib.suppress(OSError, NotImplementedError):
            for directory in self._fs.ls(self._root, detail=False):
                task = str(directory).rstrip("/").rpartition("/")[2]
                if not _TASK_PATTERN.fullmatch(task):
                    continue
                mtimes = [self._fs.modified(file).timestamp() for file in self._fs.ls(directory, detail=False)]
                if mtimes and time.time() - max(mtimes) > max_age:
                    self.remove(task)

    def clear(self) -> None:
        """Remove all that this process has put there."""
        for task in list(self._sizes):
            self.remove(task)

    # ------------------------------------------------------------ single contents

    def write(self, task: str, data: Buffer, name: str = "") -> str:
        """Write one content, unless it is there; return its name, which is computed where it is not known yet.

        Raises:
            NoRoom: it would be more than the limit.
            OSError: it cannot be written.
        """
        name, size = name or hash_blob(data), memoryview(data).nbytes
        path = self._path(task, name)
        with self._lock:
            sizes = self._sizes.setdefault(task, {})
            if name in sizes:
                return name
            if self._limit is not None and self.nbytes + size > self._limit:
                raise CheckpointQuotaError(
                    f"{self.nbytes + size} bytes of checkpoints would be more than {self._limit}"
                )
            sizes[name] = size
        try:
            if self._local:
                self._create_directory(task)
                # Whole or not at all; in a store of objects they are so by themselves.
                temporary = f"{path}.{secrets.token_hex(4)}"
                self._fs.pipe_file(temporary, data)
                self._fs.mv(temporary, path)
            else:
                self._fs.pipe_file(path, bytes(data))
        except BaseException:
            self._forget(task, name)
            raise
        return name

    def read(self, task: str, name: str) -> bytearray:
        """Return one content; it may be changed.

        Raises:
            Unusable: it is missing or altered.
        """
        try:
            data = bytearray(self._fs.cat_file(self._path(task, name)))
        except (OSError, ValueError) as error:
            raise InvalidCheckpointError(f"{name[:12]} cannot be read: {type(error).__name__}: {error}") from None
        if hash_blob(data) != name:
            self._forget(task, name)  # so that it is written again
            raise InvalidCheckpointError(f"{name[:12]} is not what was saved")
        return data

    def read_chunk(self, task: str, name: str, start: int) -> bytes:
        """Return up to `PIECE` bytes of a content, for another node, which looks whether it is what it asked for."""
        with self._fs.open(self._path(task, name), "rb") as file:
            file.seek(start)
            chunk: bytes = file.read(CHUNK_SIZE)
        return chunk

    def has(self, task: str, name: str) -> bool:
        """Return whether this process has put a content there."""
        return name in self._sizes.get(task, {})

    def _create_directory(self, task: str) -> None:
        directory = Path(self._path(task))
        if not directory.exists():
            directory.mkdir(parents=True, exist_ok=True)
            if self._limit is None:
                # The next node's tasks may have another user. What it reads it checks by its name.
                directory.chmod(0o777)

    def _forget(self, task: str, name: str) -> None:
        with self._lock:
            self._sizes.get(task, {}).pop(name, None)

    def _path(self, task: str, name: str = "") -> str:
        # Both come from other nodes, and are to lead nowhere else.
        if not _TASK_PATTERN.fullmatch(task) or (name and not _DIGEST_PATTERN.fullmatch(name)):
            raise InvalidCheckpointError(f"{task}/{name} is no checkpoint's name")
        return f"{self._root}/{task}/{name}" if name else f"{self._root}/{task}"


def hash_blob(data: Buffer) -> str:
    """Return the name of a content."""
    return hashlib.sha256(data).hexdigest()


def parse_manifest(manifest: Buffer) -> list[str]:
    """Return the contents that a checkpoint lists.

    Raises:
        Unusable: it is no list of names.
    """
    try:
        names = json.loads(bytes(manifest))
    except ValueError:
        names = None
    if not isinstance(names, list) or not all(
        isinstance(name, str) and _DIGEST_PATTERN.fullmatch(name) for name in names
    ):
        raise InvalidCheckpointError("a checkpoint lists no contents")
    return names
