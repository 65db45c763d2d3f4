"""Stores the wheels that users upload, by user and SHA-256 digest."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Collection
from pathlib import Path

from computemesh import config
from computemesh.environments.compatibility import SHA256
from computemesh.exceptions import RequestRejectedError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.utils.formatting import format_size

MIN_CHARGED_SIZE = 2**16
"""Bytes that a smaller wheel counts for, so that the size limit also limits the number of files."""


class WheelStore:
    """The uploaded wheels. Users never share a file, so a digest reveals nothing about other users.

    Parameters
    ----------
    directory : Path
        A private directory of the driver.
    in_use : callable, optional
        Returns the digests that the clusters of a user need. These wheels are never removed. Others are removed,
        least recently used first, when an upload would exceed ``environments.upload-limit``.
    """

    def __init__(self, directory: Path, in_use: Callable[[str], Collection[str]] = lambda user: ()) -> None:
        self._directory, self._in_use = directory, in_use
        self._uploads: set[WheelUpload] = set()
        shutil.rmtree(directory / "incomplete", ignore_errors=True)

    def contains(self, user: str, sha256: str) -> bool:
        """Return whether `user` has uploaded the wheel, and mark it as recently used."""
        try:
            os.utime(self._locate(user, sha256))
        except FileNotFoundError:
            return False
        return True

    def missing(self, user: str, spec: EnvironmentSpec) -> list[Package]:
        """Return the packages of `spec` whose wheels `user` has yet to upload."""
        return [package for package in spec.packages if package.wheel and not self.contains(user, package.sha256)]

    def get_path(self, user: str, sha256: str) -> Path:
        """Return the file of a wheel. Raise `RequestRejectedError` if there is none."""
        if not self.contains(user, sha256):
            raise RequestRejectedError(f"The driver has no wheel {sha256[:12]} of {user}. Connect again.", 404)
        return self._locate(user, sha256)

    async def fetch(self, user: str, package: Package, destination: Path) -> None:
        """Copy a wheel to the file `destination`. Raise `RequestRejectedError` if there is none."""
        await asyncio.to_thread(shutil.copyfile, self.get_path(user, package.sha256), destination)

    async def copy(self, owner: str, user: str, sha256: str) -> None:
        """Give `user` a copy of a wheel of `owner`. Raise `RequestRejectedError` if there is none, or no room."""
        with self.get_path(owner, sha256).open("rb") as file:
            upload = self.start_upload(user, sha256, os.fstat(file.fileno()).st_size)
            try:
                while chunk := await asyncio.to_thread(file.read, 2**20):
                    upload.write(chunk)
                upload.commit()
            finally:
                upload.close()

    def reserve(self, user: str, size: int, keep: Collection[str] = ()) -> None:
        """Make room for `size` more bytes, without removing the digests in `keep`.

        Raises
        ------
        RequestRejectedError
            If there cannot be enough room. Nothing is removed in that case.
        """
        limit, keep = config.get_bytes("environments.upload-limit"), {*keep, *self._in_use(user)}
        files = sorted(((path.stat(), path) for path in self._get_directory(user).glob("*")), key=_get_last_use)
        sizes = {path: max(status.st_size, MIN_CHARGED_SIZE) for status, path in files}
        pending = size + sum(max(upload.size, MIN_CHARGED_SIZE) for upload in self._uploads if upload.user == user)
        needed = pending + sum(size for path, size in sizes.items() if path.name in keep)
        if needed > limit:
            raise RequestRejectedError(
                f"Your wheels need {format_size(needed)} on the driver, but the limit is {format_size(limit)}. List "
                "large packages in computemesh.environments.exclude, or ask an administrator to raise "
                "computemesh.environments.upload-limit.",
                413,
            )
        excess = pending + sum(sizes.values()) - limit
        for path, charged in sizes.items():
            if excess > 0 and path.name not in keep:
                path.unlink()
                excess -= charged

    def start_upload(self, user: str, sha256: str, size: int) -> WheelUpload:
        """Start receiving a wheel of `size` bytes. Raise `RequestRejectedError` if there is no room for it."""
        destination = self._locate(user, sha256)
        self.reserve(user, max(size, MIN_CHARGED_SIZE))
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for directory in (self._directory / "incomplete", destination.parent):
            directory.mkdir(mode=0o700, exist_ok=True)
        upload = WheelUpload(user, size, self._directory / "incomplete", destination, self._uploads.discard)
        self._uploads.add(upload)
        return upload

    def _get_directory(self, user: str) -> Path:
        return self._directory / hashlib.sha256(user.encode()).hexdigest()[:32]

    def _locate(self, user: str, sha256: str) -> Path:
        if not SHA256.fullmatch(sha256):
            raise RequestRejectedError(f"Invalid digest {sha256[:80]!r}. Use 64 lowercase hexadecimal digits.")
        return self._get_directory(user) / sha256


def _get_last_use(file: tuple[os.stat_result, Path]) -> int:
    return file[0].st_mtime_ns


class WheelUpload:
    """A wheel that is being received. It becomes visible only when `commit` has verified it."""

    def __init__(
        self, user: str, size: int, staging: Path, destination: Path, on_close: Callable[[WheelUpload], None]
    ) -> None:
        self.user, self.size = user, size
        self._destination, self._on_close = destination, on_close
        descriptor, name = tempfile.mkstemp(dir=staging)
        self._file, self._path = os.fdopen(descriptor, "wb"), Path(name)
        self._digest = hashlib.sha256()

    def write(self, chunk: bytes) -> None:
        """Append data."""
        self._digest.update(chunk)
        self._file.write(chunk)

    def commit(self) -> None:
        """Store the wheel. Raise `RequestRejectedError` if its digest is wrong."""
        self._file.close()
        if (digest := self._digest.hexdigest()) != self._destination.name:
            raise RequestRejectedError(
                f"The wheel's digest is {digest}, not {self._destination.name}. Upload it again."
            )
        self._path.replace(self._destination)

    def close(self) -> None:
        """Release the reserved room, and discard the data unless it was committed."""
        self._on_close(self)
        try:
            self._file.close()
        finally:
            self._path.unlink(missing_ok=True)
