"""The directory in which a node or the driver keeps environments.

::

    NUMBER/lock, salt, trash/
    NUMBER/library.json, libraries/KEY/     the packages that administrators have installed for all users
    NUMBER/USER/
        build/              uv's cache and unfinished builds; the only directory that a build can write
        inputs/, wheels/    requirements files and uploaded wheels
        pythons/VERSION/    a downloaded interpreter in python/
        environments/KEY/   record.json and a virtual environment in venv/
        clusters/KEY/       record.json and the packages that were added to a cluster in site/

Sandboxes run under other user IDs, so the files are readable for all accounts. The upper directories cannot be listed,
and USER is a salted hash, so other accounts cannot find the files by the user's name.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import stat
import sys
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import filelock
import msgspec

from computemesh.environments import files
from computemesh.environments.distributions import hash_values
from computemesh.environments.interpreters import Interpreter
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.utils.directories import remove_tree

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class EnvironmentRecord:
    """A complete virtual environment."""

    user: str
    spec: EnvironmentSpec
    interpreter: Interpreter
    size: int | None = None
    """Bytes. None until it is measured."""
    compiled: bool = False


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The environment of a cluster. It is stored because the cluster's processes can outlive their parent."""

    user: str
    spec: EnvironmentSpec
    environment: str
    """Name of the cached environment. Empty if the cluster uses the interpreter of the agent or driver."""
    added: tuple[Package, ...] = ()
    """The packages in the cluster's own directory."""


@dataclass(frozen=True, slots=True)
class CacheEntry:
    """Directories that are removed together."""

    paths: tuple[Path, ...]
    size: int
    last_used: float
    removable: bool


def select_evictions(entries: Iterable[CacheEntry], limit: int) -> list[CacheEntry]:
    """Return the least recently used entries whose removal brings the total size down to `limit` bytes."""
    ordered = sorted(entries, key=lambda entry: entry.last_used)
    excess = sum(entry.size for entry in ordered) - limit
    selected = []
    for entry in ordered:
        if excess > 0 and entry.removable and entry.size:
            selected.append(entry)
            excess -= entry.size
    return selected


def default_directory(home: Path) -> Path:
    """Return a persistent directory for the environments of the mesh home `home`.

    This is ``home/environments``, unless this process is root and other accounts cannot enter `home`. Its sandboxes
    then run under other user IDs, so the directory is in /var/cache, or in the temporary directory if `home` is.
    """
    home = home.resolve()
    if sys.platform == "win32" or os.geteuid() != 0:
        return home / "environments"
    if all(path.exists() and path.stat().st_mode & stat.S_IXOTH for path in (home, *home.parents)):
        return home / "environments"
    # `CacheDirectory` checks the owner, which matters in a shared directory.
    parent = "/var/cache" if os.access("/var/cache", os.W_OK) else "/var/tmp"  # noqa: S108
    if any(home.is_relative_to(temporary) for temporary in ("/tmp", tempfile.gettempdir())):  # noqa: S108
        parent = tempfile.gettempdir()
    return Path(parent, f"computemesh-environments-{hash_values(str(home))[:12]}")


def read_record(directory: Path, kind: type[T]) -> T | None:
    """Return the record of an environment or cluster, or None if it is missing or unreadable."""
    try:
        return msgspec.json.decode((directory / "record.json").read_bytes(), type=kind)
    except (OSError, msgspec.MsgspecError):
        return None


def write_record(directory: Path, record: EnvironmentRecord | ClusterRecord) -> None:
    """Store the record of an environment or cluster."""
    files.write_file(directory / "record.json", msgspec.json.encode(record), 0o600)


class CacheDirectory:
    """Locates the parts of the cache, which is created on first use. Methods raise `OSError` if that fails."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory.absolute()
        self._lock: filelock.BaseFileLock | None = None
        self._root, self._salt = self.directory, b""

    @property
    def root(self) -> Path:
        """The numbered subdirectory that this object has locked. A driver and an agent can share one mesh home."""
        if self._lock is None:
            self._open()
        return self._root

    def _open(self) -> None:
        for directory in reversed((self.directory, *self.directory.parents)):
            if not directory.exists():
                files.create_directory(directory, 0o711)
        if sys.platform != "win32" and self.directory.lstat().st_uid != os.geteuid():
            raise OSError("the directory belongs to another account")
        for number in itertools.count():
            root = files.create_directory(self.directory / str(number), 0o711)
            lock = filelock.FileLock(root / "lock", mode=0o600, thread_local=False)
            with contextlib.suppress(filelock.Timeout):
                lock.acquire(blocking=False)
                break
        if not (root / "salt").exists():
            files.write_file(root / "salt", secrets.token_bytes(16), 0o600)
        self._root, self._salt, self._lock = root, (root / "salt").read_bytes(), lock

    def close(self) -> None:
        """Let another process use the cached environments."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def get_user_directory(self, user: str) -> Path:
        """Return the directory of a user, after creating it if necessary."""
        directory = files.create_directory(self.root / hash_values(self._salt, user)[:16], 0o711)
        for name in ("clusters", "environments", "pythons"):
            files.create_directory(directory / name, 0o711)
        return directory

    def list_directories(self, kind: str) -> Iterator[Path]:
        """Yield the ``environments`` or ``clusters`` of all users."""
        for parent in self.root.glob(f"*/{kind}"):
            yield from parent.iterdir()

    def discard(self, path: Path) -> None:
        """Move a directory to the trash, which is fast and atomic."""
        trash = files.create_directory(self.root / "trash", 0o700)
        with contextlib.suppress(FileNotFoundError):
            path.rename(trash / secrets.token_hex(8))

    def empty_trash(self) -> None:
        """Remove the discarded directories. This can take seconds."""
        for entry in self.root.glob("trash/*"):
            remove_tree(entry)
