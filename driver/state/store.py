"""The driver's transactional database.

A *term* is a number that increases with each driver start or recovery. Only the process that started the current term
can write.
"""

from __future__ import annotations

import importlib
import logging
import secrets
import sqlite3
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import sqlalchemy as sa
from sqlalchemy.dialects.sqlite import Insert
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from computemesh.driver.state import schema
from computemesh.driver.state.errors import (
    IncompatibleSchemaError,
    NotLeaderError,
    StoreUnavailableError,
    UnknownOutcomeError,
    incompatible_journal_error,
    unusable_journal_error,
)
from computemesh.exceptions import ConfigurationError

if TYPE_CHECKING:
    from computemesh.driver.state.postgresql import Database

logger = logging.getLogger(__name__)

DELETE_BATCH_SIZE = 1000
"""Rows per transaction of `StateStore.delete`."""
PROBE_INTERVAL = 0.25
"""Seconds between the checks of an unavailable database."""
STREAMED = {"yield_per": 16}
"""Execution options for a query whose caller may stop early. psycopg would otherwise load all rows."""
_WARNING_INTERVAL = 60.0
_TERM_ATTEMPTS = 4
_UNVERSIONED_SCHEMA = 1
"""SQLite's ``user_version`` of the journals from before the first Alembic revision."""
_WRITE_ERRORS = ("SQLITE_BUSY", "SQLITE_FULL", "SQLITE_READONLY", "SQLITE_IOERR_WRITE", "SQLITE_IOERR_SHMSIZE")
"""Errors that do not indicate a damaged database. The transaction is rolled back."""
_CHECK_TERM = (
    sa.update(schema.leader)
    .where(schema.leader.c.term == sa.bindparam("own"), schema.leader.c.last_write == sa.bindparam("previous"))
    .values(last_write=sa.bindparam("next"))
)


class StateStore:
    """A database with the tables in `schema`. All methods are thread-safe.

    Reads never wait for writes. A write waits for the transactions that were requested before it. Split a bulk write
    into short transactions and run it in a thread, so that it does not delay the event loop's writes.

    If the database fails, the first call raises `StoreUnavailableError` within about 2 s. Later calls raise it at once,
    until a background check succeeds.

    Parameters
    ----------
    location : Path or str
        A SQLite file or a ``postgresql://`` URL. A file is created or migrated at once, and the caller must hold the
        lock on the home directory. PostgreSQL is only changed by `start_term`, and may be unavailable at this time.
    migrate : bool
        If false, the database must have this version's schema. The caller then needs no lock.

    Raises
    ------
    UnusableJournalError
        If the SQLite database is damaged.
    IncompatibleSchemaError
        If this version cannot migrate the SQLite database. Its contents are not changed.
    ConfigurationError
        If the URL is invalid, psycopg is missing, or PostgreSQL rejects the credentials or does not ask for any.

    Examples
    --------
    >>> store = StateStore(path)
    >>> store.start_term()
    >>> with store.write() as connection:
    ...     connection.execute(schema.last_samples.delete())
    """

    def __init__(self, location: Path | str, migrate: bool = True) -> None:
        self.path: Path | None = None
        """The SQLite file."""
        self.database: Database | None = None
        """The PostgreSQL database."""
        if isinstance(location, str) and ("://" in location or "password=" in location):
            self.database = _open_postgresql(location)
            self._engine = self.database.create_engine()
            self._reader: sa.Engine = self._engine.execution_options(isolation_level="REPEATABLE READ")
        else:
            self.path = Path(location)
            self._engine = self._reader = _create_sqlite_engine(self.path)
        self.shared = self.database is not None
        """Whether several drivers can use the database."""
        self.name = self.database.name if self.database else str(self.path)
        """The location without a password."""
        self.term: int | None = None
        """The term that this object started. None if it cannot write: the state must then be loaded again."""
        self._last_write = 0
        self._write_lock, self._next_writer, self._probe_lock = threading.Lock(), threading.Lock(), threading.Lock()
        self._read_failure = self._write_failure = ""
        self._stop_probe: threading.Event | None = None
        self._warned_at = -_WARNING_INTERVAL
        self._may_migrate = migrate
        try:
            self._open_file(self.path) if self.path else self._check_server()
            if not migrate:
                with self.read() as connection:
                    self._check_current(_read_revision(connection))
        except BaseException:
            self.close()
            raise

    @property
    def available(self) -> bool:
        """False from a failure of the database until it works again."""
        return not self._write_failure

    @property
    def writable(self) -> bool:
        """Whether the database is available and this object has a term."""
        return self.available and self.term is not None

    def read_term(self) -> int:
        """Return the newest term that any driver has started, or 0 for an empty database."""
        with self.read() as connection:
            return _read_term(connection)

    def is_compatible(self) -> bool:
        """Return whether this version can use the database: it is empty, or its schema is not newer."""
        with self.read() as connection:
            return (_read_revision(connection) or "") <= schema.REVISION

    def start_term(self, expected: int | None = None) -> int:
        """Become the only writer, and return the new term. A shared database is created or migrated first.

        Parameters
        ----------
        expected : int, optional
            The result of `read_term` from before the caller last confirmed its lease.

        Raises
        ------
        NotLeaderError
            If the stored term is not `expected`.
        ConfigurationError
            If the schema is newer, or the driver lacks the permission or the disk space to write.
        StoreUnavailableError
            If a shared database is unavailable.
        """
        with self._lock_for_writing():
            self.term, self._last_write = None, secrets.randbits(63)
            try:
                self.term = term = self._take_over(expected) if self.shared else self._increase_term(expected)
            except SQLAlchemyError as error:
                if self.shared:
                    self._raise_if_outage(error)
                raise self._unwritable_error(error) from None
            self._read_failure = self._write_failure = ""
            return term

    @contextmanager
    def read(self) -> Iterator[sa.Connection]:
        """Return a connection for queries. They all see the same state of the database.

        Raises
        ------
        StoreUnavailableError
            If the database does not respond.
        """
        if failure := self._read_failure:
            raise self._unavailable_error(failure)
        try:
            with self._reader.connect() as connection:
                yield connection
        except DBAPIError as error:
            self._raise_if_outage(error)
            raise

    @contextmanager
    def write(self) -> Iterator[sa.Connection]:
        """Run a transaction. It is on disk when the block ends, and is rolled back if the block raises.

        Raises
        ------
        NotLeaderError
            If this object did not start the current term, or is closed.
        UnknownOutcomeError
            If the database failed during the commit. Continue as if the transaction was rolled back. If it was not,
            `term` becomes None before any other write succeeds.
        StoreUnavailableError
            If the database cannot be written.
        """
        self.check_writable()  # The probe can hold the lock while it waits for the database.
        with self._lock_for_writing():
            self.check_writable()
            identifier, committing = secrets.randbits(63), False
            try:
                with self._engine.begin() as connection:
                    self._check_term(connection, identifier)
                    yield connection
                    committing = True
            except DBAPIError as error:
                self._raise_if_outage(error, committing)
                raise
            self._last_write = identifier

    def check_writable(self) -> None:
        """Raise `StoreUnavailableError` if a write is known to fail. This does not contact the database."""
        if self.term is None:
            raise NotLeaderError(f"Cannot write to {self.name}: this driver is not the leader (no term). Try again.")
        if failure := self._write_failure:
            raise self._unavailable_error(failure)

    def delete(self, table: sa.Table, *conditions: sa.ColumnElement[bool]) -> None:
        """Delete the rows that meet all `conditions`, in several short transactions."""
        key = table.primary_key.columns.values()
        batch = sa.select(*key).where(*conditions).order_by(*key).limit(DELETE_BATCH_SIZE)
        while True:
            with self.read() as connection:  # The search can scan the table, so it must not hold the write lock.
                rows = connection.execute(batch).all()
            if not rows:
                return
            with self.write() as connection:
                in_batch = sa.tuple_(*key).between(sa.tuple_(*rows[0]), sa.tuple_(*rows[-1]))
                connection.execute(sa.delete(table).where(in_batch, *conditions))

    def close(self) -> None:
        """Wait for the current transaction, and close the database."""
        with self._lock_for_writing():
            self.term = None
            with self._probe_lock:
                if self._stop_probe is not None:
                    self._stop_probe.set()
                self._stop_probe, self._read_failure, self._write_failure = None, "", ""
            self._engine.dispose()

    @contextmanager
    def _lock_for_writing(self) -> Iterator[None]:
        # Python's locks are not fair. The second lock stops a bulk write from overtaking a waiting writer.
        with self._next_writer:
            self._write_lock.acquire()
        try:
            yield
        finally:
            self._write_lock.release()

    def _check_term(self, connection: sa.Connection, identifier: int) -> None:
        """Lock the row ``leader``, and check that the database holds exactly the transactions that succeeded here."""
        values = {"own": self.term, "previous": self._last_write, "next": identifier}
        if connection.execute(_CHECK_TERM, values).rowcount == 1:
            return
        term, self.term = self.term, None
        if _read_term(connection) > (term or 0):
            raise NotLeaderError(f"Another driver has taken over {self.name} since term {term}. Try again.")
        message = (
            f"The last transaction in {self.name} is not the last one that it confirmed to this driver. "
            "A commit was interrupted, or the database was reset to an earlier state."
        )
        logger.warning("%s", message)
        raise NotLeaderError(f"{message} The driver loads its state again. Try again.")

    def _take_over(self, expected: int | None) -> int:
        """Start a term, even if a former leader has stopped inside a transaction."""
        from computemesh.driver.state import postgresql

        for _ in range(_TERM_ATTEMPTS):
            try:
                return self._increase_term(expected)
            except DBAPIError as error:
                if not postgresql.is_lock_timeout(get_cause(error)):
                    raise
            with self._engine.connect() as connection:
                if _read_revision(connection) is not None:
                    self._check_expected(_read_term(connection), expected)
                postgresql.end_blockers(connection, readers=_read_revision(connection) != schema.REVISION)
        return self._increase_term(expected)

    def _increase_term(self, expected: int | None) -> int:
        leader = schema.leader
        with self._engine.begin() as connection:
            if self.shared:
                from computemesh.driver.state.postgresql import lock_schema

                lock_schema(connection)
            term = _read_term(connection)
            self._check_expected(term, expected)
            if self.shared and (revision := _read_revision(connection)) != schema.REVISION:
                if revision is None:
                    _create_schema(connection)
                else:
                    connection.execute(sa.update(leader).values(term=term))  # excludes the former leader's writes
                    self._migrate(connection, revision)
            connection.execute(sa.update(leader).values(term=term + 1, last_write=self._last_write))
        return term + 1

    def _check_expected(self, term: int, expected: int | None) -> None:
        if expected not in (None, term):
            raise NotLeaderError(f"Another driver has taken over {self.name}: its term is {term}, not {expected}.")

    def _raise_if_outage(self, error: SQLAlchemyError, committing: bool = False) -> None:
        """If `error` is a failure of the database, mark it as unavailable and raise `StoreUnavailableError`."""
        cause = get_cause(error)
        if self.shared:
            from computemesh.driver.state import postgresql

            outage, responds = postgresql.is_outage(cause), postgresql.is_write_failure(cause)
        else:
            outage = responds = _is_sqlite_write_error(cause)
        if not outage:
            return
        reason = summarize(cause)
        with self._probe_lock:
            self._write_failure = reason
            if not responds:
                self._read_failure = reason
            if self._stop_probe is None:
                self._stop_probe = threading.Event()
                threading.Thread(target=self._probe, args=(self._stop_probe, reason), name="probe", daemon=True).start()
        if committing and not responds:
            raise UnknownOutcomeError(
                f"The database {self.name} failed during a commit ({reason}), so the outcome of this request is "
                "unknown. When the database is back, check whether the request took effect before you repeat it."
            ) from None
        raise self._unavailable_error(reason) from None

    def _probe(self, stop: threading.Event, reason: str) -> None:
        """Wait until the database works, and mark it as available."""
        # An almost full disk can fail and recover with every write.
        if warn := time.monotonic() - self._warned_at >= _WARNING_INTERVAL:
            self._warned_at = time.monotonic()
            logger.warning("The database %s is unavailable (%s).", self.name, reason)
        if self.shared:
            self._engine.dispose()  # The idle connections may lead to a former primary server.
        while not stop.wait(PROBE_INTERVAL):
            with suppress(SQLAlchemyError, NotLeaderError), self._engine.connect() as connection:
                connection.execute(sa.select(1)).close()
                connection.rollback()
                self._read_failure = ""
                with self._lock_for_writing():
                    if self.term is not None:
                        with connection.begin():
                            # The net change is none, so an interrupted commit is harmless. SQLite would not write a
                            # row that never changed.
                            self._check_term(connection, self._last_write ^ 1)
                            connection.execute(sa.update(schema.leader).values(last_write=self._last_write))
                    with self._probe_lock:
                        if not stop.is_set():
                            self._stop_probe, self._read_failure, self._write_failure = None, "", ""
                if warn:
                    logger.warning("The database %s is available again.", self.name)
                return

    def _check_server(self) -> None:
        from computemesh.driver.state import postgresql

        try:
            self._engine.connect().close()
        except DBAPIError as error:
            if postgresql.is_misconfigured(cause := get_cause(error)):
                raise ConfigurationError(f"Cannot use the database {self.name}: {summarize(cause)}.") from None
            with suppress(StoreUnavailableError):  # A driver must start during an outage, to adopt its schedulers.
                self._raise_if_outage(error)

    def _open_file(self, path: Path) -> None:
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.touch(mode=0o600)
            with self._engine.begin() as connection:
                if connection.exec_driver_sql("PRAGMA integrity_check(1)").scalar() != "ok":
                    raise unusable_journal_error(path, "it fails SQLite's integrity check")
                self._prepare_file(connection, path)
        except (SQLAlchemyError, OSError, UnicodeError) as error:
            if _is_sqlite_write_error(get_cause(error)):
                raise self._unwritable_error(error) from None
            raise unusable_journal_error(path, get_cause(error)) from None

    def _prepare_file(self, connection: sa.Connection, path: Path) -> None:
        if not self._may_migrate:
            self._check_current(_read_revision(connection))
        if not sa.inspect(connection).get_table_names():
            _create_schema(connection)
            return
        revision = _read_revision(connection)
        version = connection.exec_driver_sql("PRAGMA user_version").scalar()
        if revision is None and version != _UNVERSIONED_SCHEMA:
            raise incompatible_journal_error(path, f"it has schema version {version}")
        if revision != schema.REVISION:
            self._migrate(connection, revision)
        # SQLite's integrity check does not detect a corrupted column name.
        for table in schema.metadata.tables.values():
            connection.execute(sa.select(table).limit(0)).close()

    def _check_current(self, revision: str | None) -> None:
        if revision != schema.REVISION:
            raise IncompatibleSchemaError(
                f"The database {self.name} has the schema version {revision}, not {schema.REVISION}. Use the version "
                "of ComputeMesh that last ran as the leader."
            )

    def _migrate(self, connection: sa.Connection, revision: str | None) -> None:
        from computemesh.driver.state.migrations import upgrade

        upgrade(connection, self.path or self.name, revision)

    def _unavailable_error(self, reason: str) -> StoreUnavailableError:
        return StoreUnavailableError(
            f"The database {self.name} is unavailable ({reason}). Running work continues. Try again later, or ask an "
            "administrator to check the database and its free disk space."
        )

    def _unwritable_error(self, error: Exception) -> ConfigurationError:
        advice = (
            "Use an empty database that the user owns."
            if self.shared
            else ("Check its permissions and the free disk space.")
        )
        return ConfigurationError(
            f"The journal {self.name} cannot be written ({summarize(get_cause(error))}). {advice}"
        )


def _read_revision(connection: sa.Connection) -> str | None:
    if not sa.inspect(connection).has_table(schema.alembic_version.name):
        return None
    revision: str = connection.execute(sa.select(schema.alembic_version)).scalar_one()
    if revision == schema.MOVED:
        raise ConfigurationError(
            "`mesh state move` has moved the mesh out of this database, which is now outdated. Pass the new --state "
            "and --storage to `mesh up`."
        )
    return revision


def _read_term(connection: sa.Connection) -> int:
    if _read_revision(connection) is None:
        return 0
    term: int = connection.execute(sa.select(schema.leader.c.term)).scalar_one()
    return term


def _create_schema(connection: sa.Connection) -> None:
    # Importing Alembic would add 0.2 s to the first start.
    schema.metadata.create_all(connection, checkfirst=False)
    connection.execute(sa.insert(schema.alembic_version).values(version_num=schema.REVISION))
    connection.execute(sa.insert(schema.leader).values(id=1, term=0, identifier="", last_sequence=0))


def upsert(
    connection: sa.Connection, table: sa.Table, rows: Sequence[Mapping[str, object]], accumulate: bool = False
) -> None:
    """Insert `rows`. A row with an existing primary key replaces its values, or adds to them if `accumulate` is set."""
    if not rows:
        return
    insert = _build_insert(connection, table)
    values = {
        column.name: column + insert.excluded[column.name] if accumulate else insert.excluded[column.name]
        for column in table.columns
        if not column.primary_key
    }
    connection.execute(insert.on_conflict_do_update(index_elements=table.primary_key.columns, set_=values), rows)


def insert_missing(connection: sa.Connection, table: sa.Table, rows: Sequence[Mapping[str, object]]) -> None:
    """Insert those `rows` whose primary key does not exist."""
    if rows:
        connection.execute(_build_insert(connection, table).on_conflict_do_nothing(), rows)


def _build_insert(connection: sa.Connection, table: sa.Table) -> Insert:
    # SQLite and PostgreSQL have the same ON CONFLICT clause, but SQLAlchemy defines it in each dialect.
    insert: Insert = importlib.import_module(f"sqlalchemy.dialects.{connection.dialect.name}").insert(table)
    return insert


def get_cause(error: Exception) -> BaseException:
    """Return the database's own error, whose message has no SQL statement."""
    return error.orig if isinstance(error, DBAPIError) and error.orig is not None else error


def summarize(error: BaseException) -> str:
    """Return the first line of an error's message."""
    return " ".join(str(error).partition("\n")[0].split())


def _is_sqlite_write_error(error: BaseException) -> bool:
    return str(getattr(error, "sqlite_errorname", "")).startswith(_WRITE_ERRORS)


def _open_postgresql(url: str) -> Database:
    if not url.startswith(("postgresql://", "postgres://")):
        raise ConfigurationError("The URL of the state store must start with postgresql://.")
    try:
        from computemesh.driver.state.postgresql import Database
    except ImportError as error:
        raise ConfigurationError(
            f"PostgreSQL needs the package psycopg ({summarize(error)}). "
            "Run `pip install 'psycopg[binary]'` in the driver's environment."
        ) from None
    return Database(url)


def _create_sqlite_engine(path: Path) -> sa.Engine:
    # The pool has no size limit, so the event loop never waits for a connection. Parameters can contain token hashes.
    engine = sa.create_engine(sa.URL.create("sqlite", database=str(path)), max_overflow=-1, hide_parameters=True)

    @sa.event.listens_for(engine, "connect")
    def configure(connection: sqlite3.Connection, _record: object) -> None:
        connection.isolation_level = None  # Python would start no transaction for queries and schema changes.
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")  # commits survive a power failure

    @sa.event.listens_for(engine, "begin")
    def begin(connection: sa.Connection) -> None:
        connection.exec_driver_sql("BEGIN")

    return engine
