"""Moves a stopped mesh to another database or file store."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

import sqlalchemy as sa

from computemesh.driver.app import ListenConfig, lock_home, save_listen_config
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.backup.dump import copy_tables
from computemesh.driver.backup.stores import (
    Progress,
    check_empty,
    fill_storage,
    ignore_progress,
    list_files,
    load_settings,
    open_empty_database,
)
from computemesh.driver.state import schema
from computemesh.driver.state.election import open_election
from computemesh.driver.state.journal import Journal
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import HEAD_FILE, JOURNAL_FILE, open_journal
from computemesh.driver.state.storage import MARKER, Storage, sync_directory
from computemesh.driver.state.store import StateStore, get_cause
from computemesh.exceptions import ComputeMeshError, ConfigurationError

SQLITE = "sqlite"
"""The destination that names the database in the home directory."""


@dataclass(frozen=True)
class MoveSummary:
    """The result of a move. The locations contain no passwords."""

    database: str
    storage: str
    obsolete: tuple[str, ...]
    """The locations that the mesh no longer uses."""
    lost: tuple[str, ...]
    """The uploaded files that were already missing or damaged."""


def move_mesh(home: Path, to: str, storage: str = "", progress: Progress = ignore_progress) -> MoveSummary:
    """Copy the mesh in `home`, verify the copy, make the old database unusable, and save the new settings.

    Parameters
    ----------
    to
        `SQLITE`, or the URL of an empty database. The current database moves only the files.
    storage
        An empty file store. By default, the current one for PostgreSQL, and the home directory for SQLite.

    Raises
    ------
    ComputeMeshError
        If a driver is running, or a destination is not empty or not writable. The mesh remains where it was.
    """
    old, directory = load_settings(home), home / "driver"
    if to == SQLITE:
        new = replace(old, state="", election="", storage=storage)
    else:
        new = replace(old, state=to, storage=storage or old.storage)
    if new.state and not new.storage:
        raise ConfigurationError("With PostgreSQL, all drivers need the same files. Add --storage DIRECTORY or URL.")
    moves_database, moves_files = new.state != old.state, new.storage != old.storage
    if not moves_database and not moves_files:
        raise ConfigurationError("The mesh already uses this database and this file store. Check --to and --storage.")
    old_storage, new_storage = Storage(directory, old.storage), Storage(directory, new.storage)
    try:
        with lock_home(home), ExitStack() as stack:
            target = stack.enter_context(closing(_open_target(new, stack))) if moves_database else None
            source = _take_over(old, stack)
            lost: tuple[str, ...] = ()
            if moves_files:
                files = stack.enter_context(fill_storage(directory, new.storage, open_secret(directory).identifier))
                with source.read() as connection:
                    sizes = list_files(connection)
                lost = files.copy(sizes, old_storage.read, progress)
            if target is not None:
                progress("Copying the database", 0, 1)
                _copy_database(source, target, home)
            if moves_files:
                files.keep()
            _switch(source, new, fence=moves_database)
            if moves_files and old.storage:
                old_storage.delete(MARKER)  # A driver with the old --storage now refuses to start.
    except (OSError, sa.exc.SQLAlchemyError) as error:
        raise ConfigurationError(f"Cannot move the mesh ({get_cause(error)}). Fix this and try again.") from None
    obsolete = [source.name] if moves_database else []
    if moves_files:
        kinds = sorted({name.partition("/")[0] for name in sizes})
        obsolete += [str(old_storage)] if old.storage else [str(directory / kind) for kind in kinds]
    database = (target or source).name if new.state else str(home / JOURNAL_FILE)
    return MoveSummary(database, str(new_storage), tuple(obsolete), lost)


def _open_target(new: ListenConfig, stack: ExitStack) -> StateStore:
    if new.state:
        return open_empty_database(new.state)
    temporary = stack.enter_context(tempfile.TemporaryDirectory(prefix="move-", dir=new.home / "driver"))
    return StateStore(Path(temporary, JOURNAL_FILE.name))


def _take_over(old: ListenConfig, stack: ExitStack) -> StateStore:
    """Verify the journal and start a term, so that no former leader can write."""
    if not old.state:
        return stack.enter_context(closing(open_journal(old.home))).store
    store = stack.enter_context(closing(StateStore(old.state)))
    term = store.read_term()
    with closing(open_election(old.election, store, "")) as election:
        if leader := election.observe():
            raise ConfigurationError(f"The driver at {leader} is running. Stop all drivers, and try again.")
    return open_journal(old.home, store, term).store


def _copy_database(source: StateStore, target: StateStore, home: Path) -> None:
    term = target.read_term()
    check_empty(target)
    target.start_term(term)
    with source.read() as old, target.write() as new:
        copy_tables(old, new)
    target.start_term()
    (journal := Journal(target)).replay(ClusterState())
    if target.path is None:
        return
    journal.reset_head(home / HEAD_FILE)
    target.close()
    if previous := list(home.glob(f"{JOURNAL_FILE}*")):
        archive = Path(tempfile.mkdtemp(prefix="old-journal-", dir=home / "driver"))
        for file in previous:
            file.rename(archive / file.name)
    target.path.rename(home / JOURNAL_FILE)
    sync_directory(home / "driver")


def _switch(source: StateStore, new: ListenConfig, fence: bool) -> None:
    """Mark the source as moved, and save the settings. This fails if a driver has taken over since the copy began."""

    def set_revision(revision: str) -> None:
        with source.write() as connection:
            connection.execute(sa.update(schema.alembic_version).values(version_num=revision))

    try:
        set_revision(schema.MOVED if fence else schema.REVISION)
    except ComputeMeshError as error:
        raise ConfigurationError(
            f"The mesh was not moved. {error} Stop all drivers, empty the new locations, and run this command again."
        ) from None
    try:
        save_listen_config(new)
    except BaseException:
        set_revision(schema.REVISION)
        raise
