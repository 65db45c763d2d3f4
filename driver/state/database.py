"""Durable SQLite databases with a schema version."""

from __future__ import annotations

import sqlite3
from pathlib import Path

from computemesh.exceptions import ConfigurationError


class IncompatibleSchemaError(ConfigurationError):
    """Stored data was written by an incompatible version of ComputeMesh."""


def open_database(path: Path, schema: str, version: int) -> sqlite3.Connection:
    """Open a database that only the current user can read. Run the SQL script `schema` if the database is new.

    Raises
    ------
    IncompatibleSchemaError
        If the database has another schema version. Its contents are not changed.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.touch(mode=0o600)
    connection = sqlite3.connect(path)
    try:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")  # commits survive a power failure
        if not connection.execute("SELECT name FROM sqlite_master").fetchall():
            connection.executescript(f"BEGIN; {schema} PRAGMA user_version={version}; COMMIT;")
        (stored_version,) = connection.execute("PRAGMA user_version").fetchone()
    except BaseException:
        connection.close()
        raise
    if stored_version != version:
        connection.close()
        raise IncompatibleSchemaError(f"it has schema version {stored_version}, expected {version}")
    return connection
