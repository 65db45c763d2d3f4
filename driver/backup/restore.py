"""Restores a backup. The mesh is built and recovered in a temporary home directory, and then moved into place."""

from __future__ import annotations

import datetime
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import sqlalchemy as sa

from computemesh.driver.app import (
    RESTORE_PREFIX,
    ListenConfig,
    lock_home,
    remove_abandoned_restores,
    save_listen_config,
)
from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.rotation import load_newer_ring
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.backup.archive import ArchiveReader
from computemesh.driver.backup.dump import copy_tables, list_tables, load_table
from computemesh.driver.backup.stores import (
    Progress,
    check_empty,
    fill_storage,
    ignore_progress,
    list_files,
    open_empty_database,
)
from computemesh.driver.state import schema
from computemesh.driver.state.errors import UnknownOutcomeError, UnusableJournalError
from computemesh.driver.state.journal import Journal
from computemesh.driver.state.migrations import create_database
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import HEAD_FILE, JOURNAL_FILE, RecoveryPlan, apply_recovery, plan_recovery
from computemesh.driver.state.storage import OBJECT_NAME, sync_directory
from computemesh.driver.state.store import StateStore, get_cause
from computemesh.exceptions import AuthenticationError, ConfigurationError
from computemesh.security.credentials import write_private
from computemesh.utils.concurrency import file_lock
from computemesh.utils.formatting import format_count, format_size

_LOCK_FILES = {"lock", "lock.pid"}


@dataclass(frozen=True)
class RestorePlan:
    """The state to which a restore returns the mesh."""

    created_at: float
    pin: str
    """The fingerprint of the CA."""
    rotating: bool
    unfinished_tasks: int
    clusters: int
    lost_files: int
    recovery: RecoveryPlan

    def describe(self) -> str:
        """Return the plan as text for the administrator."""
        when = datetime.datetime.fromtimestamp(self.created_at).astimezone()
        lines = [
            f"This backup was taken at {when:%Y-%m-%d %H:%M:%S %Z}. Its CA is {self.pin}.",
            "All later changes are rolled back: jobs and their results, credits, files, quotas, the policy and events.",
            "Nodes and users that joined or renewed their certificate later need a new token.",
        ]
        if self.rotating:
            lines.append(
                "A CA rotation was in progress, so the old CA is trusted again. If you have retired it since, members "
                "refuse this driver until you run `mesh ca retire` again."
            )
        if self.unfinished_tasks:
            lines.append(
                f"The backup has {format_count(self.unfinished_tasks, 'unfinished batch task')}. These run and are "
                "paid, even if they finished or were cancelled later."
            )
        if self.clusters:
            lines.append(f"{format_count(self.clusters, 'cluster')} will restart, and named jobs can run again.")
        if self.lost_files:
            lines.append(f"The backup lacks {format_count(self.lost_files, 'file')} that the mesh had already lost.")
        return "\n".join([*lines, self.recovery.describe()])


def restore_backup(
    path: Path,
    home: Path,
    confirm: Callable[[RestorePlan], object],
    state: str = "",
    storage: str = "",
    revoke: Collection[str] = (),
    progress: Progress = ignore_progress,
) -> None:
    """Restore the backup `path` into the empty directory `home`.

    Parameters
    ----------
    confirm
        Called before any change. It can raise to cancel the restore.
    state, storage
        The URLs of an empty database and an empty file store. By default, both are in `home`.
    revoke
        The nodes and users that lose their access.

    Raises
    ------
    ComputeMeshError
        If the backup is damaged or newer, or a target is not empty or not writable. No target holds a mesh then.
    """
    if state and not storage:
        raise ConfigurationError("With --state, all drivers need the same files. Add --storage DIRECTORY or URL.")
    try:
        with ExitStack() as stack:
            _check_home(home)
            archive = stack.enter_context(closing(ArchiveReader(path)))
            database = stack.enter_context(closing(open_empty_database(state))) if state else None
            staging = stack.enter_context(_create_staging(home))
            plan, sizes = _stage(archive, staging, revoke, progress)
            directory = staging / "driver"
            files = stack.enter_context(fill_storage(directory, storage, open_secret(directory).identifier))
            confirm(plan)
            files.copy(sizes, archive.read_file, progress)
            apply_recovery(staging, plan.recovery, command="mesh restore")
            save_listen_config(ListenConfig(staging, *archive.manifest.listen, state=state, storage=storage))
            stack.enter_context(lock_home(home))
            _check_home(home)
            if database is None:
                (staging / HEAD_FILE).replace(home / HEAD_FILE)
            else:
                progress("Writing the database", 0, 1)
                _upload(staging, database)
            files.keep()
            for name in _LOCK_FILES:
                (home / "driver" / name).replace(directory / name)
            directory.replace(home / "driver")
            sync_directory(home)
    except UnknownOutcomeError as error:
        raise ConfigurationError(f"{error} Restore the backup again, into an empty database.") from None
    except (OSError, sa.exc.SQLAlchemyError) as error:
        raise ConfigurationError(f"Cannot restore to {home} ({get_cause(error)}). Fix this and try again.") from None


def _check_home(home: Path) -> None:
    if (home / "admin").exists() or any(file.name not in _LOCK_FILES for file in home.glob("driver/*")):
        raise ConfigurationError(
            f"{home} already holds a mesh. Stop its driver and move the directories driver and admin away, or use "
            "another --home."
        )


@contextmanager
def _create_staging(home: Path) -> Iterator[Path]:
    existed = home.exists()
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    remove_abandoned_restores(home)
    try:
        with (
            tempfile.TemporaryDirectory(prefix=RESTORE_PREFIX, dir=home) as directory,
            file_lock(Path(directory, "lock")),
        ):
            yield Path(directory)
    finally:
        if not existed:
            with suppress(OSError):  # It is not empty after a restore.
                home.rmdir()


def _stage(
    archive: ArchiveReader, staging: Path, revoke: Collection[str], progress: Progress
) -> tuple[RestorePlan, dict[str, int]]:
    """Write and verify the keys and the database. Return the plan, and the sizes of the files to copy."""
    manifest, directory = archive.manifest, staging / "driver"
    if (size := archive.get_size("tables/")) > shutil.disk_usage(staging).free:
        raise ConfigurationError(f"The database needs about {format_size(size)} in {staging.parent}. Free some space.")
    for name, content in archive.read_keys().items():
        write_private(directory / name, content)
    if not (directory / "authority.key").exists():
        raise archive.damaged_error("it has no CA")
    try:
        authority, secret = open_authority(directory, datetime.datetime.now(datetime.UTC)), open_secret(directory)
    except AuthenticationError:
        raise archive.damaged_error("its keys are invalid") from None
    with archive.translate_errors(), create_database(staging / JOURNAL_FILE, manifest.revision) as connection:
        (metadata := sa.MetaData()).reflect(connection)
        for number, table in enumerate(tables := list_tables(metadata), 1):
            load_table(connection, table, archive.read_table(table.name))
            progress("Reading the database", number, len(tables))
        # The lost mesh may have started more terms, but not one in each second.
        leader = metadata.tables["leader"]
        connection.execute(sa.update(leader).values(term=sa.func.max(leader.c.term, int(time.time()))))
    try:
        with closing(StateStore(staging / JOURNAL_FILE)) as store, store.read() as connection:
            clusters = Journal(store).replay(ClusterState()).clusters
            sizes = list_files(connection)
            tasks = connection.scalar(sa.select(sa.func.sum(schema.jobs.c.pending + schema.jobs.c.running)))
            # The backup may be from a follower that had not copied the last rotation yet.
            authority.install(load_newer_ring(store, secret, authority.ring.version) or authority.ring)
    except AuthenticationError:
        raise archive.damaged_error("its keys are invalid") from None
    except UnusableJournalError:
        raise archive.damaged_error("its journal is invalid") from None
    # The driver builds paths from these names.
    if not all(map(OBJECT_NAME.fullmatch, sizes)) or not all(re.fullmatch(r"\w[\w.@-]*", name) for name in clusters):
        raise archive.damaged_error("it has an invalid name of a file or cluster")
    lost = sizes.keys() & manifest.lost
    rotating, recovery = authority.ring.is_rotating, plan_recovery(staging, revoke)
    plan = RestorePlan(manifest.created_at, authority.pin, rotating, tasks or 0, len(clusters), len(lost), recovery)
    return plan, {name: size for name, size in sizes.items() if name not in lost}


def _upload(staging: Path, database: StateStore) -> None:
    """Replace the SQLite database in `staging` with PostgreSQL, in one transaction."""
    term = database.read_term()
    check_empty(database)
    database.start_term(term)
    with closing(StateStore(staging / JOURNAL_FILE)) as store, store.read() as source, database.write() as target:
        copy_tables(source, target)
    for file in staging.glob(f"{JOURNAL_FILE}*"):
        file.unlink()
