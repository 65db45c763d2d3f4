"""Connections to PostgreSQL that require authentication and never hang. This module needs psycopg."""

from __future__ import annotations

import logging
import queue
import re
import selectors
import threading
import time
from contextlib import closing, suppress
from typing import Any, TypeVar

import psycopg
import sqlalchemy as sa
from psycopg.abc import Buffer, PQGen
from psycopg.adapt import Loader
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import TupleRow

from computemesh.exceptions import ConfigurationError

T = TypeVar("T")

TIMEOUT = 2.0
"""Seconds without progress after which a connection attempt or a statement fails."""
_CHECK_INTERVAL = 0.5
"""Seconds without a response after which a second connection checks whether a statement is running."""
_HOST_DELAY = 0.2
"""Seconds between the starts of the connection attempts to several hosts."""
_DEFAULTS = {
    "target_session_attrs": "read-write",
    "connect_timeout": "2",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
}
_REQUIRED = {"application_name": "computemesh", "client_encoding": "UTF8"}
_SESSION = (
    f"SET lock_timeout = {int(TIMEOUT * 1000)}; SET extra_float_digits = 3; "
    "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'"
)
_IS_RUNNING = """
    SELECT 1 FROM pg_stat_activity
    WHERE pid = %s AND state = 'active' AND coalesce(wait_event, '') !~* '^(Client|SyncRep|WAL)'
"""
_END_BLOCKERS = sa.text("""
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND usename = session_user AND application_name = 'computemesh'
        AND pid <> pg_backend_pid() AND xact_start < clock_timestamp() - interval '0.4 s'
        AND pid IN (
            SELECT pid FROM pg_locks
            WHERE granted AND locktype IN ('relation', 'advisory') AND (:readers OR mode <> 'AccessShareLock')
        )
""")
# libpq reports no error codes for a failed connection attempt.
_REJECTED = re.compile(r"authentication failed|no password|does not exist|pg_hba|permission denied|certificate|invalid")
_WRITE_FAILURES = ("53100", "25006", "55P03")
"""Disk full, read-only database, and lock timeout."""
_OUTAGES = ("08", "53", "57", "58", "40", "25P03")
"""Connection, resource, operator and system errors, deadlock, and idle timeout."""
_SCHEMA_LOCK = 0x6D657368


class UnsuitableServerError(psycopg.OperationalError):
    """The server works, but must not hold the state of a mesh."""


class Connection(psycopg.Connection[TupleRow]):
    """A connection that closes itself if a statement makes no progress for `TIMEOUT`.

    A fixed timeout would also end long queries. A second connection therefore asks the server about the statement.
    """

    server: dict[str, str] | None = None
    """The parameters of the second connection. If None, each statement must finish by `deadline`."""
    deadline = float("inf")
    """A value of `time.monotonic`."""

    def wait(self, gen: PQGen[T], *args: Any, **kwargs: Any) -> T:
        """Run one of psycopg's operations. psycopg resumes `gen` ten times per second, even without a response."""
        return super().wait(self._watch(gen), *args, **kwargs)

    def has_input(self) -> bool:
        """Return whether the server has sent data. On an idle connection, this means that the server has closed it."""
        with selectors.DefaultSelector() as selector:
            selector.register(self.fileno(), selectors.EVENT_READ)
            return bool(selector.select(0))

    def _watch(self, operation: PQGen[T]) -> PQGen[T]:
        try:
            request = next(operation)
            progress = checked = time.monotonic()
            while True:
                if ready := (yield request):
                    progress = checked = time.monotonic()
                elif time.monotonic() > min(progress + TIMEOUT, self.deadline) and not self.has_input():
                    self.pgconn.finish()
                    raise psycopg.OperationalError(f"no response within {TIMEOUT:g} s")
                elif time.monotonic() > checked + _CHECK_INTERVAL:
                    if self._is_running(progress + TIMEOUT):
                        progress = time.monotonic()
                    checked = time.monotonic()
                request = operation.send(ready)
        except StopIteration as stop:
            result: T = stop.value
            return result

    def _is_running(self, deadline: float) -> bool:
        if self.server is None:
            return False
        with suppress(psycopg.Error), closing(_connect_to_any([self.server], deadline)[0]) as other:
            return other.execute(_IS_RUNNING, [self.info.backend_pid]).fetchone() is not None
        return False


class Database:
    """A PostgreSQL database. Raise `ConfigurationError` if `url` is not a valid libpq URL."""

    def __init__(self, url: str) -> None:
        # libpq would take a part of such a password for the host or the database, and show it in errors.
        ambiguous = url.count("@") > 1 or "/" in url.partition("://")[2].rpartition("@")[0]
        try:
            given = {key: str(value) for key, value in conninfo_to_dict(url).items()}
            self._servers = _split_hosts({**_DEFAULTS, **given, **_REQUIRED})
        except (psycopg.Error, ValueError):  # The message can contain the password.
            ambiguous = True
        if ambiguous:
            raise ConfigurationError(
                "The PostgreSQL URL is invalid. Use postgresql://USER@HOST:PORT/DATABASE, and percent-encode special "
                "characters such as @ and / in its values."
            )
        hosts = (f"{server.get('host', '')}:{server.get('port', '')}".rstrip(":") for server in self._servers)
        self.name = f"postgresql://{','.join(hosts)}/{given.get('dbname', '')}"
        """The URL without credentials and options."""

    def connect(self, deadline: float | None = None) -> Connection:
        """Connect to the primary server, in autocommit mode. All statements must finish by `deadline`, if given."""
        servers = self._servers
        connection, server = _connect_to_any(servers, deadline or time.monotonic() + TIMEOUT)
        self._servers = sorted(servers, key=lambda other: other is not server)
        if deadline is None:
            connection.server, connection.deadline = server, float("inf")
        return connection

    def create_engine(self) -> sa.Engine:
        """Return an engine whose pool has no size limit."""
        engine = sa.create_engine(
            "postgresql+psycopg://",
            creator=self._connect_for_engine,
            max_overflow=-1,
            hide_parameters=True,
            use_native_hstore=False,
            isolation_level="READ COMMITTED",
        )

        logging.getLogger("sqlalchemy.pool.impl.QueuePool").addFilter(_is_unexpected)

        @sa.event.listens_for(engine, "checkout")
        def discard_if_closed(connection: Connection, *_: object) -> None:
            if connection.closed or connection.has_input():
                raise sa.exc.DisconnectionError

        return engine

    def _connect_for_engine(self) -> Connection:
        connection = self.connect()
        connection.autocommit = False
        connection.adapters.register_loader("numeric", _IntegerLoader)
        return connection


class _IntegerLoader(Loader):
    """Loads the sum of an integer column as `int`, like SQLite. The schema has no decimal columns."""

    def load(self, data: Buffer) -> int:
        return int(bytes(data))


def lock_schema(connection: sa.Connection) -> None:
    """Exclude other drivers that start a term. Each lock of the transaction then times out after half a second."""
    connection.exec_driver_sql("SET LOCAL lock_timeout = 500")
    connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK})")


def end_blockers(connection: sa.Connection, readers: bool) -> None:
    """Close the connections of other drivers that stay in a write transaction, or in any if `readers` is set."""
    connection.execute(_END_BLOCKERS, {"readers": readers})


def is_lock_timeout(error: BaseException) -> bool:
    """Return whether a statement failed because another transaction held a lock."""
    return isinstance(error, psycopg.errors.LockNotAvailable)


def is_write_failure(error: BaseException) -> bool:
    """Return whether the server responds, but cannot write at present."""
    return isinstance(error, psycopg.Error) and error.sqlstate in _WRITE_FAILURES


def is_outage(error: BaseException) -> bool:
    """Return whether an error is caused by the state of the server or the network, and not by the statement."""
    if not isinstance(error, psycopg.Error):
        return False
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate.startswith(_OUTAGES + _WRITE_FAILURES)


def is_misconfigured(error: BaseException) -> bool:
    """Return whether a connection attempt failed for a reason that a retry does not fix."""
    return isinstance(error, UnsuitableServerError) or bool(_REJECTED.search(str(error)))


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Hide the traceback that SQLAlchemy logs if an outage interrupts its cleanup. The store reports the outage."""
    return not (record.exc_info and record.exc_info[1] is not None and is_outage(record.exc_info[1]))


def _split_hosts(parameters: dict[str, str]) -> list[dict[str, str]]:
    lists = {key: parameters[key].split(",") for key in ("host", "hostaddr", "port") if key in parameters}
    count = max(map(len, lists.values()), default=1)
    if len(lists.get("port", ())) == 1:
        lists["port"] *= count
    rows = zip(*lists.values(), strict=True)
    return [parameters | dict(zip(lists, row, strict=True)) for row in rows] or [parameters]


def _connect_to_any(servers: list[dict[str, str]], deadline: float) -> tuple[Connection, dict[str, str]]:
    """Return the first connection that succeeds. libpq would wait for each host in turn, and for DNS without limit."""
    results: queue.SimpleQueue[tuple[Connection, dict[str, str]] | psycopg.Error] = queue.SimpleQueue()
    finished, lock = threading.Event(), threading.Lock()

    def attempt(delay: float, server: dict[str, str]) -> None:
        if finished.wait(delay):
            return
        try:
            connection = _connect(server, deadline)
        except psycopg.Error as error:
            results.put(error)
            return
        with lock:
            if finished.is_set():
                connection.close()
            else:
                finished.set()
                results.put((connection, server))

    for number, server in enumerate(servers):
        threading.Thread(target=attempt, args=(number * _HOST_DELAY, server), name="connect", daemon=True).start()
    errors: list[psycopg.Error] = []
    while len(errors) < len(servers):
        try:
            result = results.get(timeout=max(0, deadline - time.monotonic()))
        except queue.Empty:
            with lock:
                if not finished.is_set():
                    finished.set()
                    break
            continue
        if not isinstance(result, psycopg.Error):
            return result
        errors.append(result)
    raise max(errors, key=is_misconfigured, default=psycopg.OperationalError(f"no response within {TIMEOUT:g} s"))


def _connect(server: dict[str, str], deadline: float) -> Connection:
    connection = Connection.connect(make_conninfo("", **server), autocommit=True)
    connection.deadline = deadline
    try:
        _check_server(connection, server)
        connection.execute(_SESSION)
    except BaseException:
        connection.close()
        raise
    return connection


def _check_server(connection: Connection, server: dict[str, str]) -> None:
    if not connection.pgconn.used_password and not (connection.pgconn.ssl_in_use and _needs_certificate(server)):
        raise UnsuitableServerError(
            "the server accepts this user without a password or a certificate. Users' schedulers share the driver's "
            "network, so their code could change the state of the mesh. Use scram-sha-256 or cert in pg_hba.conf"
        )
    if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
        raise UnsuitableServerError(f"its encoding is {encoding}. Create the database with the encoding UTF8")


def _needs_certificate(server: dict[str, str]) -> bool:
    try:
        psycopg.connect(make_conninfo("", **server | {"sslcert": "/nonexistent"})).close()
    except psycopg.OperationalError as error:
        if "certificate" not in str(error):
            raise
        return True
    return False
