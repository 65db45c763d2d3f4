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

PIECE = 16 << 20
"""Bytes that are read for another node at a time."""
_TASK, _NAME = re.compile(r"[0-9a-f]{32}"), re.compile(r"[0-9a-f]{64}")


class Unusable(Exception):
    """A content is not there, or is not what its name says."""


class NoRoom(Exception):
    """The store holds as much as it may."""


class Store:
    """The checkpoints below one URL.

    Args:
        url: a folder, such as ``/data/checkpoints`` or ``s3://bucket/checkpoints``.
        limit: most bytes that this process may put there; None for any number.
    """

    def __init__(self, url: str, limit: int | None = None) -> None:
        files, root = fsspec.core.url_to_fs(url)
        self._files: Any = files
        self._root = str(root).rstrip("/")
        self._limit = limit
        self._local = "file" in (files.protocol if isinstance(files.protocol, tuple) else (files.protocol,))
        self._sizes: dict[str, dict[str, int]] = {}
        """What this process has put there, by task and name."""
        self._lock = threading.Lock()
        self._busy: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """By task: held while a checkpoint is written, and while others are removed."""
        self._pinned: defaultdict[str, set[str]] = defaultdict(set)
        self._orders: dict[str, int] = {}

    @property
    def held(self) -> int:
        """How much this process has put there."""
        return sum(size for sizes in list(self._sizes.values()) for size in list(sizes.values()))

    # ------------------------------------------------------------ whole checkpoints

    def save(self, task: str, parts: Sequence[Buffer]) -> str:
        """Write a checkpoint and return its name; it stays until `keep_only` is told that it is `known`.

        Raises:
            NoRoom: it would be more than the limit.
            OSError: it cannot be written.
        """
        with self._busy[task]:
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
        return [self.read(task, part) for part in self.parts(task, name)]

    def parts(self, task: str, name: str) -> list[str]:
        """Return the names of a checkpoint's contents.

        Raises:
            Unusable: there is no such checkpoint.
        """
        return named_in(self.read(task, name))

    def keep_only(self, task: str, names: Iterable[str], order: int, known: str = "") -> None:
        """Remove what none of these checkpoints of a task needs.

        Args:
            task: whose they are.
            names: the checkpoints to keep.
            order: grows with each order for a task; one that an earlier one has overtaken is void.
            known: a checkpoint that this order takes into account, as those before it did not.
        """
        with self._busy[task]:
            self._pinned[task].discard(known)
            if order < self._orders.get(task, 0):
                return
            self._orders[task] = order
            wanted: set[str] = set()
            for name in {*names, *self._pinned[task]}:
                with contextlib.suppress(Unusable):
                    wanted |= {name, *self.parts(task, name)}
            for name in self._present(task) - wanted:
                with contextlib.suppress(OSError):
                    self._files.rm_file(self._path(task, name))
                self._forget(task, name)

    def _present(self, task: str) -> set[str]:
        if self._limit is not None:
            return set(self._sizes.get(task, ()))
        # In a shared store lies also what other nodes have put there, from which the task went on here.
        with contextlib.suppress(OSError):
            return {str(file).rpartition("/")[2] for file in self._files.ls(self._path(task), detail=False)}
        return set()

    def remove(self, task: str) -> None:
        """Remove all that is kept of a task."""
        with self._busy[task], contextlib.suppress(OSError):
            self._files.rm(self._path(task), recursive=True)
        with self._lock:
            for table in (self._sizes, self._pinned, self._busy, self._orders):
                table.pop(task, None)

    def remove_old(self, seconds: float) -> None:
        """Remove the tasks of which nothing has been written for so long: nobody has told us of their end."""
        with contextlib.suppress(OSError, NotImplementedError):
            for folder in self._files.ls(self._root, detail=False):
                task = str(folder).rstrip("/").rpartition("/")[2]
                if not _TASK.fullmatch(task):
                    continue
                written = [self._files.modified(file).timestamp() for file in self._files.ls(folder, detail=False)]
                if written and time.time() - max(written) > seconds:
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
        name, size = name or name_of(data), memoryview(data).nbytes
        path = self._path(task, name)
        with self._lock:
            known = self._sizes.setdefault(task, {})
            if name in known:
                return name
            if self._limit is not None and self.held + size > self._limit:
                raise NoRoom(f"{self.held + size} bytes of checkpoints would be more than {self._limit}")
            known[name] = size
        try:
            if self._local:
                self._make_folder(task)
                # Whole or not at all; in a store of objects they are so by themselves.
                beside = f"{path}.{secrets.token_hex(4)}"
                self._files.pipe_file(beside, data)
                self._files.mv(beside, path)
            else:
                self._files.pipe_file(path, bytes(data))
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
            data = bytearray(self._files.cat_file(self._path(task, name)))
        except (OSError, ValueError) as error:
            raise Unusable(f"{name[:12]} cannot be read: {type(error).__name__}: {error}") from None
        if name_of(data) != name:
            self._forget(task, name)  # so that it is written again
            raise Unusable(f"{name[:12]} is not what was saved")
        return data

    def piece(self, task: str, name: str, start: int) -> bytes:
        """Return up to `PIECE` bytes of a content, for another node, which looks whether it is what it asked for."""
        with self._files.open(self._path(task, name), "rb") as file:
            file.seek(start)
            found: bytes = file.read(PIECE)
        return found

    def has(self, task: str, name: str) -> bool:
        """Return whether this process has put a content there."""
        return name in self._sizes.get(task, {})

    def _make_folder(self, task: str) -> None:
        folder = Path(self._path(task))
        if not folder.exists():
            folder.mkdir(parents=True, exist_ok=True)
            if self._limit is None:
                # The next node's tasks may have another user. What it reads it checks by its name.
                folder.chmod(0o777)

    def _forget(self, task: str, name: str) -> None:
        with self._lock:
            self._sizes.get(task, {}).pop(name, None)

    def _path(self, task: str, name: str = "") -> str:
        # Both come from other nodes, and are to lead nowhere else.
        if not _TASK.fullmatch(task) or (name and not _NAME.fullmatch(name)):
            raise Unusable(f"{task}/{name} is no checkpoint's name")
        return f"{self._root}/{task}/{name}" if name else f"{self._root}/{task}"


def name_of(data: Buffer) -> str:
    """Return the name of a content."""
    return hashlib.sha256(data).hexdigest()


def named_in(checkpoint: Buffer) -> list[str]:
    """Return the contents that a checkpoint lists.

    Raises:
        Unusable: it is no list of names.
    """
    try:
        names = json.loads(bytes(checkpoint))
    except ValueError:
        names = None
    if not isinstance(names, list) or not all(isinstance(name, str) and _NAME.fullmatch(name) for name in names):
        raise Unusable("a checkpoint lists no contents")
    return names
