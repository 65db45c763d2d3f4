"""A content-addressed store. It holds the staged files of workspaces."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Collection
from pathlib import Path

SHA256 = re.compile(r"[0-9a-f]{64}")
MIN_CHARGED_SIZE = 2**16
"""Bytes that a smaller object counts for, so that the size limit also limits the number of files."""


def hash_content(content: bytes | bytearray | memoryview) -> str:
    """Return the SHA-256 digest in hexadecimal."""
    return hashlib.sha256(content).hexdigest()


class StoreFullError(Exception):
    """The objects that must be kept leave no room. `needed` and `limit` are in bytes."""

    def __init__(self, needed: int, limit: int) -> None:
        super().__init__(f"The store needs {needed} bytes, but its limit is {limit}.")
        self.needed, self.limit = needed, limit


class ContentStore:
    """Objects that are named by their SHA-256 digest. One thread of one process may use a directory.

    Methods raise `ValueError` for a malformed digest.

    Parameters
    ----------
    directory
        A private directory, which is created on first use.
    get_limit
        Returns the size limit in bytes.
    in_use
        Returns the digests that must be kept. Other objects are removed, least recently used first, to make room.
    min_size
        Bytes that a smaller object counts for.

    Examples
    --------
    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     store = ContentStore(Path(directory), lambda: 2**20)
    ...     store.get_path(store.put(b"data")).read_bytes()
    b'data'
    """

    def __init__(
        self,
        directory: Path,
        get_limit: Callable[[], int],
        in_use: Callable[[], Collection[str]] = tuple,
        min_size: int = MIN_CHARGED_SIZE,
    ) -> None:
        self._directory, self._get_limit, self._in_use = directory, get_limit, in_use
        self._min_size = min_size
        self._used = sum(self._list_sizes().values())  # An upper bound, which saves a listing for each object.

    def contains(self, digest: str) -> bool:
        """Return whether an object exists, and mark it as recently used."""
        try:
            os.utime(self._locate(digest))
        except FileNotFoundError:
            return False
        return True

    def get_path(self, digest: str) -> Path:
        """Return the file of an object, and mark it as recently used. Raise `FileNotFoundError` if there is none."""
        os.utime(path := self._locate(digest))
        return path

    def put(self, data: bytes) -> str:
        """Store an object and return its digest. Raise `StoreFullError` if there is no room."""
        if not self.contains(digest := hash_content(data)):
            self._reserve(size := max(len(data), self._min_size))
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            incomplete = self._directory / "incomplete"
            try:
                incomplete.touch(mode=0o600)
                incomplete.write_bytes(data)
                incomplete.replace(self._locate(digest))
            finally:
                incomplete.unlink(missing_ok=True)
            self._used += size
        return digest

    def _reserve(self, size: int) -> None:
        """Make room for `size` more bytes. If there cannot be enough room, nothing is removed."""
        if self._used + size <= (limit := self._get_limit()):
            return
        sizes, keep = self._list_sizes(), set(self._in_use())
        if (needed := size + sum(sizes.get(digest, 0) for digest in keep)) > limit:
            raise StoreFullError(needed, limit)
        self._used = sum(sizes.values())
        for digest, charged in sizes.items():
            if self._used + size > limit and digest not in keep:
                self._locate(digest).unlink()
                self._used -= charged

    def _list_sizes(self) -> dict[str, int]:
        """Return the charged size of each object, least recently used first."""
        files = [(path.stat(), path.name) for path in self._directory.glob("*") if SHA256.fullmatch(path.name)]
        files.sort(key=lambda file: file[0].st_mtime_ns)
        return {digest: max(status.st_size, self._min_size) for status, digest in files}

    def _locate(self, digest: str) -> Path:
        if not SHA256.fullmatch(digest):
            raise ValueError(f"Invalid digest {digest[:80]!r}. Use 64 lowercase hexadecimal digits.")
        return self._directory / digest
