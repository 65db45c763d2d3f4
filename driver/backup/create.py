"""Writes a backup of a mesh, while its drivers keep running."""

from __future__ import annotations

import os
import tempfile
import time
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import IO

import msgspec
import sqlalchemy as sa

from computemesh._version import __version__
from computemesh.driver.auth.key_files import read_keys
from computemesh.driver.backup.archive import FORMAT, MANIFEST, Manifest, write_entry
from computemesh.driver.backup.dump import dump_table, list_tables
from computemesh.driver.backup.stores import Progress, ignore_progress, list_files, load_settings
from computemesh.driver.state import schema
from computemesh.driver.state.errors import DamagedFileError
from computemesh.driver.state.journal import Journal
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import JOURNAL_FILE, check_home
from computemesh.driver.state.storage import Storage, sync_directory
from computemesh.driver.state.store import StateStore, get_cause
from computemesh.exceptions import ConfigurationError

MAX_ATTEMPTS = 10


@dataclass(frozen=True)
class BackupSummary:
    """The result of a backup."""

    files: int
    lost: tuple[str, ...]
    """The uploaded files that are missing or damaged in the file store."""


def create_backup(home: Path, path: Path, progress: Progress = ignore_progress) -> BackupSummary:
    """Write a backup of the mesh in `home` to `path`. An existing file is replaced only by a complete backup.

    Raises
    ------
    ComputeMeshError
        If `home` has no driver, its journal is damaged, a store is unavailable, or `path` cannot be written.
    """
    listen, directory = load_settings(home), home / "driver"
    try:
        with (
            closing(StateStore(listen.state or home / JOURNAL_FILE, migrate=False)) as store,
            _write_atomically(path) as file,
            zipfile.ZipFile(file, "w") as archive,
        ):
            if store.shared:
                check_home(home, store)
            Journal(store).replay(ClusterState())  # A damaged journal must not replace a good backup.
            files = _FileWriter(archive, Storage(directory, listen.storage), progress)
            files.add(_list_current_files(store))  # This leaves few files to copy while the snapshot is open.
            for _ in range(MAX_ATTEMPTS):
                keys, created_at = _read_keys(directory), time.time()
                with store.read() as snapshot:
                    lost = files.add(sizes := list_files(snapshot))
                    # The leader may have deleted a file of this snapshot, or rotated the CA.
                    if keys != _read_keys(directory) or lost - _list_current_files(store).keys():
                        continue
                    digests = {f"keys/{name}": write_entry(archive, f"keys/{name}", [keys[name]]) for name in keys}
                    for number, table in enumerate(tables := list_tables(), 1):
                        name = f"tables/{table.name}.jsonl"
                        digests[name] = write_entry(archive, name, dump_table(snapshot, table))
                        progress("Copying the database", number, len(tables))
                address = listen.host, listen.port, listen.scheduler_port, listen.name
                manifest = Manifest(FORMAT, __version__, schema.REVISION, created_at, address, digests, sorted(lost))
                write_entry(archive, MANIFEST, [msgspec.json.encode(manifest)])
                return BackupSummary(len(sizes) - len(lost), tuple(manifest.lost))
            raise ConfigurationError(f"The driver deleted files during each of {MAX_ATTEMPTS} attempts. Try again.")
    except (OSError, sa.exc.SQLAlchemyError) as error:
        raise ConfigurationError(f"Cannot write the backup {path} ({get_cause(error)}). Fix this and retry.") from None


class _FileWriter:
    def __init__(self, archive: zipfile.ZipFile, storage: Storage, progress: Progress) -> None:
        self._archive, self._storage, self._progress = archive, storage, progress
        self._copied: set[str] = set()
        self._lost: set[str] = set()
        self._done = self._total = 0

    def add(self, sizes: Mapping[str, int]) -> set[str]:
        """Copy the files that earlier calls have not seen. Return those in `sizes` that are missing or damaged."""
        names = sorted(sizes.keys() - self._copied - self._lost)
        self._total += sum(sizes[name] for name in names)
        for name in names:
            try:
                with closing(self._storage.read(name)) as chunks:
                    first = next(chunks)  # This avoids an empty entry for a missing file.
                    write_entry(self._archive, f"files/{name}", map(self._count, chain([first], chunks)), False)
                self._copied.add(name)
            except DamagedFileError:
                self._lost.add(name)
        return self._lost & sizes.keys()

    def _count(self, chunk: bytes) -> bytes:
        self._done += len(chunk)
        self._progress("Copying files", self._done, self._total)
        return chunk


def _list_current_files(store: StateStore) -> dict[str, int]:
    with store.read() as connection:
        return list_files(connection)


def _read_keys(directory: Path) -> dict[str, bytes]:
    keys = read_keys(directory)
    if missing := {"authority.key", "authority.crt"} - keys.keys():
        raise ConfigurationError(f"{directory} lacks {min(missing)}, so a backup could not be restored.")
    return keys


@contextmanager
def _write_atomically(path: Path) -> Iterator[IO[bytes]]:
    if path.exists() and not path.is_file():
        raise ConfigurationError(f"{path} is not a regular file. Name a file for the backup.")
    path = path.resolve()
    if not path.parent.is_dir():
        raise ConfigurationError(f"The directory {path.parent} does not exist. Create it, or name another file.")
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)  # with mode 0600
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        Path(name).replace(path)
        sync_directory(path.parent)
    finally:
        Path(name).unlink(missing_ok=True)
