"""Detection of objects that are only valid in the process that created them."""

from __future__ import annotations

import socket
import threading

_DATABASE_MODULES = frozenset(
    {"sqlite3", "psycopg", "psycopg2", "pymysql", "MySQLdb", "oracledb", "pyodbc", "duckdb", "_duckdb", "redis"}
)
_CONNECTION_CLASSES = frozenset(
    {"Connection", "Cursor", "DuckDBPyConnection", "Redis", "AsyncConnection", "connection"}
)
_THREADING_TYPES = (
    type(threading.Lock()),
    type(threading.RLock()),
    threading.Condition,
    threading.Event,
    threading.Semaphore,
    threading.Barrier,
    threading.Thread,
)


def is_threading_object(value: object) -> bool:
    """Return whether a value is a thread or a synchronization primitive."""
    return isinstance(value, _THREADING_TYPES)


def is_connection(value: object) -> bool:
    """Return whether a value is a socket or a database connection."""
    return isinstance(value, socket.socket) or is_database(value)


def is_database(value: object) -> bool:
    """Return whether a value is a database connection or cursor, without importing its library."""
    cls = type(value)
    if cls.__module__.startswith("sqlalchemy."):
        return cls.__name__ in {"Engine", "Connection", "Session"}
    return cls.__module__.partition(".")[0] in _DATABASE_MODULES and cls.__name__ in _CONNECTION_CLASSES
