"""Stores the files that users upload, by user and SHA-256 digest."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import ClassVar

from computemesh import config
from computemesh.exceptions import RequestRejectedError
from computemesh.storage.content import ContentStore, StoreFullError, Upload
from computemesh.utils.formatting import format_size


class UserFileStore:
    """Each user has a `ContentStore`, so a digest reveals nothing about other users. A subclass sets the limit.

    Methods raise `RequestRejectedError` for a malformed digest, a missing file and a lack of room.

    Parameters
    ----------
    directory : Path
        A private directory of the driver.
    in_use : callable, optional
        Returns the digests that a user needs. These files are never removed. Others are removed, least recently used
        first, when an upload would exceed the limit.
    """

    noun: ClassVar[str]
    limit_key: ClassVar[str]
    """The configuration key of each user's size limit."""
    full_advice: ClassVar[str]
    missing_advice: ClassVar[str]

    def __init__(self, directory: Path, in_use: Callable[[str], Collection[str]] = lambda user: ()) -> None:
        self._directory, self._in_use = directory, in_use
        self._stores: dict[str, ContentStore] = {}

    def contains(self, user: str, sha256: str) -> bool:
        """Return whether `user` has the file, and mark it as recently used."""
        with self._translate_errors():
            return self._get_store(user).contains(sha256)

    def get_path(self, user: str, sha256: str) -> Path:
        """Return the path of a file."""
        if not self.contains(user, sha256):
            text = f"The driver has no {self.noun} {sha256[:12]} of {user}. {self.missing_advice}."
            raise RequestRejectedError(text, 404)
        return self._get_store(user).get_path(sha256)

    def reserve(self, user: str, size: int, keep: Collection[str] = ()) -> None:
        """Make room for `size` more bytes, without removing the digests in `keep`."""
        with self._translate_errors():
            self._get_store(user).reserve(size, keep)

    def start_upload(self, user: str, sha256: str, size: int) -> Upload:
        """Start receiving a file of `size` bytes."""
        with self._translate_errors():
            return self._get_store(user).start_upload(sha256, size)

    def commit(self, upload: Upload) -> None:
        """Verify and store a received file."""
        with self._translate_errors():
            upload.commit()

    def prune(self, user: str, unused_since: float) -> None:
        """Remove the files that `user` does not need and has not used since a time, in seconds since the epoch."""
        self._get_store(user).prune(unused_since)

    def _get_store(self, user: str) -> ContentStore:
        if user not in self._stores:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory = self._directory / hashlib.sha256(user.encode()).hexdigest()[:32]
            get_limit = partial(config.get_bytes, self.limit_key)
            self._stores[user] = ContentStore(directory, get_limit, partial(self._in_use, user))
        return self._stores[user]

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            raise RequestRejectedError(str(error)) from None
        except StoreFullError as error:
            raise RequestRejectedError(
                f"Your {self.noun}s need {format_size(error.needed)} on the driver, but the limit is "
                f"{format_size(error.limit)}. {self.full_advice}, or ask an administrator to raise "
                f"computemesh.{self.limit_key}.",
                413,
            ) from None
