"""Opens the database and the file store from which a mesh is copied, and those that receive it."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import sqlalchemy as sa

from computemesh.driver.app import ListenConfig, load_listen_config
from computemesh.driver.state import schema
from computemesh.driver.state.errors import DamagedFileError
from computemesh.driver.state.recovery import JOURNAL_FILE
from computemesh.driver.state.storage import MARKER, Storage, open_storage
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.utils.errors import log_and_suppress

Progress = Callable[[str, int, int], None]
"""Takes the name of a stage, the finished amount and the total amount."""


def ignore_progress(stage: str, done: int, total: int) -> None:
    """Show no progress."""


def load_settings(home: Path) -> ListenConfig:
    """Return the settings of the driver in `home`. Raise `ConfigurationError` if there is no driver."""
    listen = load_listen_config(home)
    if listen is None or not (listen.state or (home / JOURNAL_FILE).exists()):
        raise ConfigurationError(
            f"{home} is not the home directory of a driver. Run this command on a driver's machine, as the user and "
            "with the --home of `mesh up`."
        )
    return listen


def list_files(connection: sa.Connection) -> dict[str, int]:
    """Return the size of each object in the file store."""
    return {row.name: row.size for row in connection.execute(sa.select(schema.files))}


def open_empty_database(url: str) -> StateStore:
    """Open a PostgreSQL database without changing it. Raise `ConfigurationError` if it holds a mesh."""
    if "://" not in url:
        raise ConfigurationError("The URL of the database must start with postgresql://.")
    store = StateStore(url)
    try:
        check_empty(store)
    except BaseException:
        store.close()
        raise
    return store


def check_empty(store: StateStore) -> None:
    """Raise `ConfigurationError` if `store` holds a mesh. A failed copy leaves only empty tables."""
    with store.read() as connection:
        if sa.inspect(connection).has_table(schema.leader.name) and connection.scalar(
            sa.select(schema.leader.c.last_sequence)
        ):
            raise ConfigurationError(f"The database {store.name} already holds a mesh. Use an empty database.")


class FileCopy:
    """Copies files into a storage. See `fill_storage`."""

    def __init__(self, target: Storage) -> None:
        self.target = target
        self.written: list[str] = []
        self.kept = False

    def copy(
        self, sizes: Mapping[str, int], read: Callable[[str], Generator[bytes]], progress: Progress
    ) -> tuple[str, ...]:
        """Copy the files in `sizes`, and read each copy back. Return the files that are damaged in the source."""
        target, lost, done, total = self.target, [], 0, 2 * sum(sizes.values())
        for name in sizes:
            if not target.url:  # An earlier move can have left the file in the driver's directory.
                target.delete(name)
            self.written.append(name)
            try:
                with closing(read(name)) as chunks, target.translate_errors(), target.create(name) as file:
                    for chunk in chunks:
                        file.write(chunk)
                        progress("Copying files", done := done + len(chunk), total)
                    target.finish(name, file)
            except DamagedFileError:
                target.delete(name)
                lost.append(name)
                continue
            for chunk in target.read(name):
                progress("Copying files", done := done + len(chunk), total)
        return tuple(lost)

    def keep(self) -> None:
        """Keep the files even if the block of `fill_storage` raises, because a database may refer to them."""
        self.kept = True


@contextmanager
def fill_storage(directory: Path, url: str, mesh: str) -> Iterator[FileCopy]:
    """Claim an empty storage for `mesh`, and empty it again if the block raises. See `open_storage` for the rest.

    Two databases must never share a storage, because each leader deletes the files that its database does not list.
    """
    storage = open_storage(directory, url, mesh, create=True, exclusive=True)
    files = FileCopy(storage)

    def roll_back(error: type[BaseException] | None, *_: object) -> None:
        if error is not None and not files.kept:
            with log_and_suppress(ComputeMeshError):
                for name in (*files.written, *([MARKER] if url else [])):
                    storage.delete(name)

    with ExitStack() as stack:
        stack.push(roll_back)
        if url and storage.list():
            raise ConfigurationError(f"The file store {storage} is not empty. Use a new path for --storage.")
        yield files
