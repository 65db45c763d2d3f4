"""The driver's transactional database.

A *term* is a number that increases with each driver start or recovery. Only the process that started the current term
can write.
"""

from __future__ import annotations

import importlib
import sqlite3
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.dialects.sqlite import Insert
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from computemesh.driver.state import schema
from computemesh.driver.state.errors import NotLeaderError, incompatible_journal_error, unusable_journal_error
from computemesh.exceptions import ConfigurationError

DELETE_BATCH_SIZE = 1000
"""Rows per transaction of `StateStore.delete`."""
_UNVERSIONED_SCHEMA = 1
"""SQLite's ``user_version`` of the journals from before the first Alembic revision."""
_WRITE_ERRORS = ("SQLITE_BUSY", "SQLITE_FULL", "SQLITE_READONLY", "SQLITE_IOERR_WRITE")
"""Errors that do not indicate a damaged database."""
_CHECK_TERM = sa.update(schema.leader).where(schema.leader.c.term == sa.bindparam("own")).values(id=schema.leader.c.id)


class StateStore:
    """A database with the tables in `schema`. It is created or migrated if needed. All methods are thread-safe.

    Reads never wait for writes. A write waits for the transactions that were requested before it. Split a bulk write
    into short transactions and run it in a thread, so that it does not delay the event loop's writes.

    Parameters
    ----------
    path : Path
        The SQLite file. The caller must hold the lock on the home directory.

    Raises
    ------
    UnusableJournalError
        If the database is damaged.
    IncompatibleSchemaError
        If this version cannot migrate the database. Its contents are not changed.

    Examples
    --------
    >>> store = StateStore(path)
    >>> store.start_term()
    >>> with store.write() as connection:
    ...     connection.execute(schema.last_samples.delete())
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.term: int | None = None
        """The term that this object started, or None if it cannot write."""
        self._engine = _create_sqlite_engine(path)
        self._write_lock, self._next_writer = threading.Lock(), threading.Lock()
        try:
            self._open()
        except BaseException:
            self.close()
            raise

    def start_term(self) -> int:
        """Become the only writer, and return the new term. Raise `ConfigurationError` if the write fails."""
        leader = schema.leader
        try:
            with self._lock_for_writing(), self._engine.begin() as connection:
                connection.execute(sa.update(leader).values(term=leader.c.term + 1))
                term: int = connection.execute(sa.select(leader.c.term)).scalar_one()
        except SQLAlchemyError as error:
            raise self._unwritable_error(error) from None
        self.term = term
        return term

    def read(self) -> AbstractContextManager[sa.Connection]:
        """Return a connection for queries. They all see the same state of the database."""
        return self._engine.connect()

    @contextmanager
    def write(self) -> Iterator[sa.Connection]:
        """Run a transaction. It is on disk when the block ends, and is rolled back if the block raises.

        Raises
        ------
        NotLeaderError
            If this object did not start the current term, or is closed.
        """
        with self._lock_for_writing():
            if self.term is None:
                raise NotLeaderError(f"Cannot write to {self.path}: the store is closed, or no term was started.")
            with self._engine.begin() as connection:
                if connection.execute(_CHECK_TERM, {"own": self.term}).rowcount != 1:
                    raise NotLeaderError(
                        f"Another driver has taken over {self.path} since term {self.term}. Stop this driver."
                    )
                yield connection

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

    def _open(self) -> None:
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.path.touch(mode=0o600)
            with self._engine.begin() as connection:
                if connection.exec_driver_sql("PRAGMA integrity_check(1)").scalar() != "ok":
                    raise unusable_journal_error(self.path, "it fails SQLite's integrity check")
                self._prepare_schema(connection)
        except (SQLAlchemyError, OSError, UnicodeError) as error:
            if getattr(get_cause(error), "sqlite_errorname", "").startswith(_WRITE_ERRORS):
                raise self._unwritable_error(error) from None
            raise unusable_journal_error(self.path, get_cause(error)) from None

    def _prepare_schema(self, connection: sa.Connection) -> None:
        tables, revision = sa.inspect(connection).get_table_names(), None
        if not tables:
            # Importing Alembic would add 0.2 s to the first start.
            schema.metadata.create_all(connection)
            connection.execute(sa.insert(schema.alembic_version).values(version_num=schema.REVISION))
            connection.execute(sa.insert(schema.leader).values(id=1, term=0, identifier="", last_sequence=0))
            return
        if schema.alembic_version.name in tables:
            revision = connection.execute(sa.select(schema.alembic_version)).scalar_one()
        elif (version := connection.exec_driver_sql("PRAGMA user_version").scalar()) != _UNVERSIONED_SCHEMA:
            raise incompatible_journal_error(self.path, f"it has schema version {version}")
        if revision != schema.REVISION:
            from computemesh.driver.state.migrations import upgrade

            upgrade(connection, self.path, revision)
        # SQLite's integrity check does not detect a corrupted column name.
        for table in schema.metadata.tables.values():
            connection.execute(sa.select(table).limit(0)).close()

    def _unwritable_error(self, error: Exception) -> ConfigurationError:
        return ConfigurationError(
            f"The journal {self.path} cannot be written ({get_cause(error)}). "
            "Check its permissions and the free disk space."
        )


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
