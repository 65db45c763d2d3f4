"""Stores the wheels that users upload, by user and SHA-256 digest."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from computemesh import config
from computemesh.exceptions import RequestRejectedError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.storage.content import ContentStore, StoreFullError, Upload
from computemesh.utils.formatting import format_size


class WheelStore:
    """The uploaded wheels. Each user has a `ContentStore`, so a digest reveals nothing about other users.

    Methods raise `RequestRejectedError` for a malformed digest, a missing wheel and a lack of room.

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
        self._stores: dict[str, ContentStore] = {}

    def contains(self, user: str, sha256: str) -> bool:
        """Return whether `user` has uploaded the wheel, and mark it as recently used."""
        with _translate_errors():
            return self._get_store(user).contains(sha256)

    def missing(self, user: str, spec: EnvironmentSpec) -> list[Package]:
        """Return the packages of `spec` whose wheels `user` has yet to upload."""
        return [package for package in spec.packages if package.wheel and not self.contains(user, package.sha256)]

    def get_path(self, user: str, sha256: str) -> Path:
        """Return the file of a wheel."""
        if not self.contains(user, sha256):
            raise RequestRejectedError(f"The driver has no wheel {sha256[:12]} of {user}. Connect again.", 404)
        return self._get_store(user).get_path(sha256)

    async def fetch(self, user: str, package: Package, destination: Path) -> None:
        """Copy a wheel to the file `destination`."""
        await asyncio.to_thread(shutil.copyfile, self.get_path(user, package.sha256), destination)

    async def copy(self, owner: str, user: str, sha256: str) -> None:
        """Give `user` a copy of a wheel of `owner`."""
        with (
            self.get_path(owner, sha256).open("rb") as file,
            closing(self.start_upload(user, sha256, os.fstat(file.fileno()).st_size)) as upload,
        ):
            while chunk := await asyncio.to_thread(file.read, 2**20):
                upload.write(chunk)
            self.commit(upload)

    def reserve(self, user: str, size: int, keep: Collection[str] = ()) -> None:
        """Make room for `size` more bytes, without removing the digests in `keep`."""
        with _translate_errors():
            self._get_store(user).reserve(size, keep)

    def start_upload(self, user: str, sha256: str, size: int) -> Upload:
        """Start receiving a wheel of `size` bytes."""
        with _translate_errors():
            return self._get_store(user).start_upload(sha256, size)

    def commit(self, upload: Upload) -> None:
        """Verify and store a received wheel."""
        with _translate_errors():
            upload.commit()

    def _get_store(self, user: str) -> ContentStore:
        if user not in self._stores:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory = self._directory / hashlib.sha256(user.encode()).hexdigest()[:32]
            get_limit = partial(config.get_bytes, "environments.upload-limit")
            self._stores[user] = ContentStore(directory, get_limit, partial(self._in_use, user))
        return self._stores[user]


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise RequestRejectedError(str(error)) from None
    except StoreFullError as error:
        raise RequestRejectedError(
            f"Your wheels need {format_size(error.needed)} on the driver, but the limit is {format_size(error.limit)}. "
            "List large packages in computemesh.environments.exclude, or ask an administrator to raise "
            "computemesh.environments.upload-limit.",
            413,
        ) from None
