"""The location of the mesh's files: the driver's directory, or an fsspec URL that all drivers share."""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from computemesh.driver.state.errors import DamagedFileError, StoreUnavailableError
from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.utils.errors import log_and_suppress

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

CHUNK_SIZE = 2**20
MARKER = "computemesh.id"
"""The file that names the mesh to which a shared location belongs."""
OBJECT_NAME = re.compile(r"(?P<folder>[a-z][a-z-]{0,31}/[0-9a-f]{32})/(?P<digest>[0-9a-f]{64})(\.[0-9a-f]{16})?")
"""The kind of file, a hash of the owner, the SHA-256 digest and a random suffix. Earlier versions added no suffix."""
_PACKAGES = {"s3": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "abfs": "adlfs", "az": "adlfs", "sftp": "paramiko"}


class Storage:
    """Immutable objects by name. Methods block, are thread-safe, and raise `StoreUnavailableError` on failure.

    Parameters
    ----------
    directory : Path
        The driver's directory, which holds the objects if `url` is empty.
    url : str
        An absolute path or an fsspec URL. The constructor does not access it. See `open_storage`.
    """

    def __init__(self, directory: Path, url: str = "") -> None:
        self.url = url
        self.path = get_local_path(url) if url else directory
        """The directory, or None for a remote file system."""

    def __str__(self) -> str:
        return _hide_credentials(self.url) or str(self.path)

    def create(self, name: str) -> BinaryIO:
        """Open a new object. Write it inside `translate_errors`, and then call `finish`."""
        if name != MARKER:
            self._check_marker()
        with self.translate_errors():
            if self.path is None:
                filesystem, path = self._locate(name)
                if not filesystem.async_impl:  # Object stores have no directories, and would create the bucket.
                    filesystem.makedirs(path.rpartition("/")[0], exist_ok=True)
                remote: BinaryIO = filesystem.open(path, "wb")
                return remote
            for parent in reversed(Path(name).parents):
                if not (directory := self.path / parent).exists():
                    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
                    sync_directory(directory.parent)
            return os.fdopen(os.open(self.path / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")

    def finish(self, name: str, file: BinaryIO) -> None:
        """Close a file from `create`. The object is durable when this returns."""
        with self.translate_errors(), file:
            if self.path is not None:
                file.flush()
                os.fsync(file.fileno())
                sync_directory((self.path / name).parent)

    def read(self, name: str) -> Generator[bytes]:
        """Yield the contents of an object. The last part follows only if the digest in `name` is right.

        Raises
        ------
        DamagedFileError
            If the object is missing or has another digest.
        """
        digest, previous = hashlib.sha256(), b""
        with self.translate_errors():
            try:
                with self._open(name) as file:
                    while chunk := file.read(CHUNK_SIZE):
                        digest.update(chunk)
                        if previous:
                            yield previous
                        previous = chunk
            except FileNotFoundError:
                self._check_marker()
                raise DamagedFileError(f"The file {name} is missing from {self}.") from None
        if digest.hexdigest() != get_digest(name):
            raise DamagedFileError(f"The file {name} in {self} is damaged.")
        yield previous

    def list(self, prefix: str = "") -> list[str]:
        """Return the names of the objects in the directory `prefix` and its subdirectories. Other files are omitted."""
        with self.translate_errors():
            self._check_marker()
            if self.path is not None:
                paths = [path.as_posix() for path in (self.path / prefix).glob("*/" * (2 - _depth(prefix)) + "*")]
            else:
                filesystem, root = self._locate(prefix)
                paths = filesystem.find(root, maxdepth=3 - _depth(prefix))
        return [name for path in paths if OBJECT_NAME.fullmatch(name := "/".join(path.split("/")[-3:]))]

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        with self.translate_errors(), log_and_suppress(FileNotFoundError):
            if self.path is not None:
                (self.path / name).unlink()
            else:
                filesystem, path = self._locate(name)
                filesystem.rm_file(path)

    def read_marker(self) -> str | None:
        """Return the identifier of the mesh that uses this location, if any."""
        with self.translate_errors():
            try:
                with self._open(MARKER) as file:
                    return file.read(100).decode(errors="replace").strip()
            except FileNotFoundError:
                return None

    def write(self, name: str, data: bytes) -> None:
        """Create a small object."""
        with self.translate_errors(), self.create(name) as file:
            file.write(data)
            self.finish(name, file)

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Raise `StoreUnavailableError` for any error. The libraries behind fsspec share no base class."""
        try:
            yield
        except ComputeMeshError:
            raise
        except Exception as error:
            raise self.unavailable_error(str(error) or type(error).__name__) from error

    def unavailable_error(self, reason: str) -> StoreUnavailableError:
        """Return the error for a failed operation."""
        return StoreUnavailableError(
            f"The driver cannot use its file store {self} ({_hide_credentials(reason):.300}). Try again later, "
            "or tell an administrator."
        )

    def _check_marker(self) -> None:
        # A file system that is not mounted looks like an empty directory.
        if self.url and self.read_marker() is None:
            raise self.unavailable_error(f"{MARKER} is missing, so it may not be mounted")

    def _open(self, name: str) -> BinaryIO:
        if self.path is not None:
            return (self.path / name).open("rb")
        filesystem, path = self._locate(name)
        file: BinaryIO = filesystem.open(path, "rb")
        return file

    def _locate(self, name: str) -> tuple[AbstractFileSystem, str]:
        filesystem, root = self._shared
        if not filesystem.async_impl:  # These hold one connection, which threads cannot share.
            filesystem, root = self._connect()
        return filesystem, f"{root.rstrip('/')}/{name}"

    @cached_property
    def _shared(self) -> tuple[AbstractFileSystem, str]:
        return self._connect()

    def _connect(self) -> tuple[AbstractFileSystem, str]:
        from fsspec.core import url_to_fs

        filesystem, root = url_to_fs(self.url, skip_instance_cache=True, use_listings_cache=False)
        return filesystem, root


def open_storage(directory: Path, url: str, mesh: str, create: bool, exclusive: bool = False) -> Storage:
    """Check that this driver can use `url`, and return it. This blocks.

    Parameters
    ----------
    directory, url
        See `Storage`. An empty `url` needs no check.
    mesh : str
        The mesh's identifier, from `MeshSecret.identifier`.
    create : bool
        Whether to claim a location that no mesh uses. Set it only for a new mesh, because the location lacks the files
        of an existing one.
    exclusive : bool
        Whether to refuse a location that `mesh` already uses.

    Raises
    ------
    ConfigurationError
        If `url` is invalid, lacks its fsspec backend, or does not belong to `mesh`.
    StoreUnavailableError
        If `url` is unreachable or not writable.
    """
    storage = Storage(directory, url)
    if not url:
        return storage
    _check_url(storage)
    try:
        if (owner := storage.read_marker()) is None and not create:
            raise ConfigurationError(
                f"The file store {storage} does not hold this mesh's files. Check that it is mounted, and that all "
                "drivers use the same --storage. To move the files there, run `mesh state move`."
            )
        if owner is None:
            storage.write(MARKER, f"{mesh}\n".encode())
        elif owner != mesh:
            raise ConfigurationError(f"The file store {storage} belongs to another mesh. Use another --storage.")
        elif exclusive:
            raise ConfigurationError(f"The file store {storage} is not empty. Use a new path for --storage.")
        storage.write(probe := f"probe.{secrets.token_hex(8)}", b"probe")
        storage.delete(probe)
    except StoreUnavailableError as error:
        raise StoreUnavailableError(
            f"Cannot write to the file store {storage} ({error.__cause__ or error}). Check --storage, its permissions "
            "and its credentials."
        ) from None
    return storage


def get_local_path(url: str) -> Path | None:
    """Return the directory that `url` names, or None if it is empty or remote. Sandboxes must hide this directory."""
    path = re.sub(r"^(file|local)://", "", url)
    return Path(path) if path and "://" not in path else None


def get_digest(name: str) -> str:
    """Return the SHA-256 digest in the name of an object."""
    return name.rpartition("/")[2].partition(".")[0]


def sync_directory(directory: Path) -> None:
    """Write the entries of a directory to disk, if its file system supports that."""
    with log_and_suppress(OSError):
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _hide_credentials(text: str) -> str:
    """Remove the passwords and options from the URLs in `text`. Users see the errors of the file store."""
    return re.sub(r"(://[^\s?]*\?)\S+", r"\1***", re.sub(r"(://[^/:]*):.*@", r"\1:***@", text))


def _depth(prefix: str) -> int:
    return len(Path(prefix).parts)


def _check_url(storage: Storage) -> None:
    if storage.path is not None:
        if not storage.path.is_absolute():
            raise ConfigurationError(f"The file store {storage} is a relative path. Use an absolute path or a URL.")
        return
    import fsspec

    if (protocol := storage.url.partition("://")[0]) == "memory":
        raise ConfigurationError(f"The file store {storage} is lost when the driver stops. Use another --storage.")
    try:
        fsspec.get_filesystem_class(protocol)
    except ImportError as error:
        raise ConfigurationError(
            f"The file store {storage} needs {_PACKAGES.get(protocol, 'another package')} ({error}). Install it in the "
            "environment of each driver."
        ) from None
    except ValueError:
        raise ConfigurationError(
            f"The file store {storage} has the unknown protocol {protocol!r}. Use a directory or an fsspec URL, such "
            "as s3://BUCKET/PATH."
        ) from None
