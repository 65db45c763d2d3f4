"""Tells values that only their process can use, and that another process makes as good for itself."""

from __future__ import annotations

import socket
import threading
from typing import Any

_DATABASES = frozenset(
    {"sqlite3", "psycopg", "psycopg2", "pymysql", "MySQLdb", "oracledb", "pyodbc", "duckdb", "_duckdb", "redis"}
)
_CONNECTIONS = frozenset({"Connection", "Cursor", "DuckDBPyConnection", "Redis", "AsyncConnection", "connection"})
_LOCKS = (
    type(threading.Lock()),
    type(threading.RLock()),
    threading.Condition,
    threading.Event,
    threading.Semaphore,
    threading.Barrier,
    threading.Thread,
)


def is_lock(value: Any) -> bool:
    """Return whether a value is a lock or a thread."""
    return isinstance(value, _LOCKS)


def is_connection(value: Any) -> bool:
    """Return whether a value is a socket or a connection to a database."""
    return isinstance(value, socket.socket) or is_database(value)


def is_database(value: Any) -> bool:
    """Return whether a value is a connection to a database."""
    kind = type(value)
    if kind.__module__.startswith("sqlalchemy."):
        return kind.__name__ in {"Engine", "Connection", "Session"}
    return kind.__module__.partition(".")[0] in _DATABASES and kind.__name__ in _CONNECTIONS
