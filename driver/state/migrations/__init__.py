"""Alembic migrations of the state store. Import this package only if the schema is outdated, because it is slow."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from alembic import command
from alembic.config import Config
from alembic.script import ScriptDirectory
from sqlalchemy import URL, Connection, NullPool, create_engine

from computemesh.driver.state.errors import incompatible_journal_error

_FIRST_SCHEMA = (
    "CREATE TABLE metadata (name, value)",
    "CREATE TABLE records (sequence INTEGER PRIMARY KEY AUTOINCREMENT, term, time, kind, text, node, data, checksum)",
    "CREATE TABLE snapshot (sequence, state, checksum)",
)
"""The tables that the first revision converts."""


@contextmanager
def create_database(path: Path, revision: str) -> Iterator[Connection]:
    """Create a SQLite file with the tables of `revision`, and yield a transaction. Raise `ValueError` if unknown."""
    path.touch(mode=0o600, exist_ok=False)
    with create_engine(URL.create("sqlite", database=str(path)), poolclass=NullPool).begin() as connection:
        if revision not in _list_revisions(config := _configure(connection)):
            raise ValueError(f"unknown schema version {revision}")
        for statement in _FIRST_SCHEMA:
            connection.exec_driver_sql(statement)
        command.upgrade(config, revision)
        yield connection


def upgrade(connection: Connection, path: Path | str, revision: str | None) -> None:
    """Migrate the database `path` from `revision` to the newest one, in the open transaction of `connection`.

    Raises
    ------
    IncompatibleSchemaError
        If `revision` is unknown.
    """
    config = _configure(connection)
    if revision is not None and revision not in _list_revisions(config):
        raise incompatible_journal_error(path, f"it has schema version {revision}")
    command.upgrade(config, "head")


def _configure(connection: Connection) -> Config:
    config = Config(attributes={"connection": connection})
    config.set_main_option("script_location", str(Path(__file__).parent).replace("%", "%%"))
    return config


def _list_revisions(config: Config) -> set[str]:
    return {script.revision for script in ScriptDirectory.from_config(config).walk_revisions()}
