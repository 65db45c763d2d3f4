"""A content-addressed store. It holds the staged files of workspaces."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Collection
from contextlib import closing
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
        self._incomplete, self._min_size = directory / "incomplete", min_size
        shutil.rmtree(self._incomplete, ignore_errors=True)
        self._uploads: set[Upload] = set()
        self._used = sum(self._list_sizes().values())  # An upper bound, which saves a listing for each upload.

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
            with closing(self.start_upload(digest, len(data))) as upload:
                upload.write(data)
                upload.commit()
        return digest

    def start_upload(self, digest: str, size: int) -> Upload:
        """Start receiving an object of `size` bytes. Raise `StoreFullError` if there is no room."""
        destination, size = self._locate(digest), max(size, self._min_size)
        self.reserve(size)
        for directory in (self._directory, self._incomplete):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        upload = Upload(size, self._incomplete, destination, self._finish_upload)
        self._uploads.add(upload)
        return upload

    def reserve(self, size: int, keep: Collection[str] = ()) -> None:
        """Make room for `size` more bytes, without removing the digests in `keep`.

        Raises
        ------
        StoreFullError
            If there cannot be enough room. Nothing is removed in that case.
        """
        limit, pending = self._get_limit(), size + sum(upload.size for upload in self._uploads)
        if self._used + pending <= limit:
            return
        sizes, keep = self._list_sizes(), {*keep, *self._in_use()}
        if (needed := pending + sum(sizes.get(digest, 0) for digest in keep)) > limit:
            raise StoreFullError(needed, limit)
        self._used = sum(sizes.values())
        for digest, charged in sizes.items():
            if self._used + pending > limit and digest not in keep:
                self._locate(digest).unlink()
                self._used -= charged

    def prune(self, unused_since: float) -> None:
        """Remove the objects that are not in use and were last used before a time, in seconds since the epoch."""
        keep = set(self._in_use())
        for digest in self._list_sizes():
            if digest not in keep and (path := self._locate(digest)).stat().st_mtime < unused_since:
                path.unlink()

    def _finish_upload(self, upload: Upload) -> None:
        if upload in self._uploads:
            self._uploads.remove(upload)
            self._used += upload.size

    def _list_sizes(self) -> dict[str, int]:
        """Return the charged size of each object, least recently used first."""
        files = [(path.stat(), path.name) for path in self._directory.glob("*") if SHA256.fullmatch(path.name)]
        files.sort(key=lambda file: file[0].st_mtime_ns)
        return {digest: max(status.st_size, self._min_size) for status, digest in files}

    def _locate(self, digest: str) -> Path:
        if not SHA256.fullmatch(digest):
            raise ValueError(f"Invalid digest {digest[:80]!r}. Use 64 lowercase hexadecimal digits.")
        return self._directory / digest


class Upload:
    """An object that is being received. It becomes visible only when `commit` has verified it."""

    def __init__(self, size: int, directory: Path, destination: Path, on_close: Callable[[Upload], None]) -> None:
        self.size, self._destination, self._on_close = size, destination, on_close
        descriptor, name = tempfile.mkstemp(dir=directory)
        self._file, self._path = os.fdopen(descriptor, "wb"), Path(name)
        self._digest = hashlib.sha256()

    def write(self, chunk: bytes) -> None:
        """Append data."""
        self._digest.update(chunk)
        self._file.write(chunk)

    def sync(self) -> None:
        """Write the data to disk. This can run in another thread."""
        self._file.flush()
        os.fsync(self._file.fileno())

    def commit(self) -> None:
        """Store the object. Raise `ValueError` if its digest is wrong."""
        self._file.close()
        if (digest := self._digest.hexdigest()) != self._destination.name:
            raise ValueError(f"The digest of the upload is {digest}, not {self._destination.name}. Upload it again.")
        self._path.replace(self._destination)

    def close(self) -> None:
        """Release the reserved room, and discard the data unless it was committed."""
        self._on_close(self)
        try:
            self._file.close()
        finally:
            self._path.unlink(missing_ok=True)
