"""Leader election with a lease in PostgreSQL or etcd.

The lease only decides which driver should start a term. The term, not the lease, keeps a former leader from writing.
"""

from __future__ import annotations

import base64
import logging
import math
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.etcd import EtcdClient
from computemesh.driver.state.store import StateStore, summarize
from computemesh.exceptions import ConfigurationError

if TYPE_CHECKING:
    from computemesh.driver.state.postgresql import Connection, Database

logger = logging.getLogger(__name__)

DEFAULT_LEASE = 3.0
"""Seconds."""
TIMEOUT = 2.0
"""Seconds after which a call fails."""
_ETCD_CLAIM = 5.0
"""Seconds for which a driver that uses etcd reserves the lease row."""

# Each operation is one statement in autocommit mode, so a stopped driver cannot hold a lock. The table is not in
# `schema`, because the election precedes the first term.
_CREATE = """
    DO $$ BEGIN
        IF to_regclass('election') IS NULL THEN
            PERFORM pg_advisory_xact_lock(1835365225);
            CREATE TABLE IF NOT EXISTS election (
                id integer PRIMARY KEY, holder text NOT NULL, address text NOT NULL, expires timestamptz NOT NULL
            );
            INSERT INTO election VALUES (1, '', '', '-infinity') ON CONFLICT DO NOTHING;
        END IF;
    END $$
"""
_ACQUIRE = """
    UPDATE election SET holder = %(holder)s, address = %(address)s, expires = now() + make_interval(secs => %(lease)s)
    WHERE holder = %(holder)s OR expires <= now() RETURNING holder, address
"""
_OBSERVE = "SELECT holder, address FROM election WHERE expires > now()"
_RELEASE = "UPDATE election SET expires = '-infinity' WHERE holder = %(holder)s RETURNING holder, address"


class Election(ABC):
    """A candidate for the leadership. All methods block and are thread-safe.

    `campaign`, `observe` and `resign` raise `StoreUnavailableError` within about 2 s if the service is unavailable.
    They raise `ConfigurationError` if etcd rejects the credentials, or if a running driver uses another service.

    The result equals `address` only if this object holds the lease. The lease of another process with the same address,
    such as this driver before a restart, is reported as an empty string.
    """

    def __init__(self, address: str, lease: float) -> None:
        self.address, self.lease = address, lease
        self._identity = secrets.token_hex(16)
        self._lock = threading.Lock()

    def campaign(self) -> str:
        """Acquire the lease if it is free, or renew it. Return the holder's address.

        The lease lasts at least `lease` seconds from the start of the call.
        """
        with self._lock:
            return self._describe(*self._find_holder(time.monotonic() + TIMEOUT, acquire=True))

    def observe(self) -> str:
        """Return the holder's address, or an empty string if the lease is free."""
        with self._lock:
            return self._describe(*self._find_holder(time.monotonic() + TIMEOUT, acquire=False))

    def resign(self) -> None:
        """Release the lease, if this object holds it."""
        with self._lock:
            self._release(time.monotonic() + TIMEOUT)

    @abstractmethod
    def close(self) -> None:
        """Close the connections. This does not release the lease."""

    @abstractmethod
    def _find_holder(self, deadline: float, acquire: bool) -> tuple[str, str]:
        """Return the holder's identity and address, or two empty strings."""

    @abstractmethod
    def _release(self, deadline: float) -> None: ...

    def _describe(self, identity: str, address: str) -> str:
        return "" if address == self.address and identity != self._identity else address


def open_election(url: str, store: StateStore, address: str, lease: float = DEFAULT_LEASE) -> Election:
    """Return a candidate for the leadership of the mesh in `store`. The service may be unavailable at this time.

    Parameters
    ----------
    url : str
        Empty for a lease in the database, or an ``etcd://`` URL as described in `EtcdClient`.
    store : StateStore
        A shared store. The election has its own connections, and outlives `StateStore.close`.
    address : str
        The address at which others reach this driver.
    lease : float
        Seconds. etcd rounds this up to whole seconds, and to its own minimum.

    Raises
    ------
    ConfigurationError
        If an argument is invalid, etcd does not authenticate the driver, or a running driver uses another service.

    Examples
    --------
    >>> election = open_election("", store, "head:7460")
    >>> election.campaign()
    'head:7460'
    """
    if store.database is None:
        raise ConfigurationError("An election needs a database that all drivers share. Add --state postgresql://...")
    if not 0 < lease < math.inf:
        raise ConfigurationError(f"The lease must be a positive number of seconds, not {lease}.")
    row = _LeaseRow(store.database)
    election = _EtcdElection(EtcdClient(url), row, address, lease) if url else _PostgresElection(row, address, lease)
    try:
        with suppress(StoreUnavailableError):
            election.observe()
    except BaseException:
        election.close()
        raise
    return election


class _LeaseRow:
    """The lease in PostgreSQL. It expires by the database's clock."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._connection: Connection | None = None

    def acquire(self, holder: str, address: str, lease: float, deadline: float) -> tuple[str, str]:
        acquired = self.execute(_ACQUIRE, deadline, holder=holder, address=address, lease=lease)
        return acquired if acquired[0] else self.execute(_OBSERVE, deadline)

    def execute(self, statement: str, deadline: float, **values: object) -> tuple[str, str]:
        import psycopg

        try:
            if self._connection is None or self._connection.has_input():
                self.close()
                self._connection = self._database.connect(deadline)
                self._connection.execute(_CREATE)
                # A renewal that is lost in a crash is harmless, but one that waits for a busy disk loses the lease.
                self._connection.execute("SET synchronous_commit = off")
            self._connection.deadline = deadline
            holder, address = self._connection.execute(statement, values).fetchone() or ("", "")
        except psycopg.Error as error:
            self.close()
            name, reason = self._database.name, summarize(error)
            if isinstance(error, psycopg.ProgrammingError) and not isinstance(error, psycopg.errors.UndefinedTable):
                raise ConfigurationError(f"Cannot use {name} ({reason}). Use a database that the user owns.") from None
            raise StoreUnavailableError(f"The database {name} is unavailable ({reason}).") from None
        return holder, address

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class _PostgresElection(Election):
    def __init__(self, row: _LeaseRow, address: str, lease: float) -> None:
        super().__init__(address, lease)
        self._row = row

    def close(self) -> None:
        with self._lock:
            self._row.close()

    def _find_holder(self, deadline: float, acquire: bool) -> tuple[str, str]:
        if acquire:
            holder, address = self._row.acquire(self._identity, self.address, self.lease, deadline)
        else:
            holder, address = self._row.execute(_OBSERVE, deadline)
        if holder.startswith("etcd"):
            raise _mismatch_error("the database", holder)
        return holder, address

    def _release(self, deadline: float) -> None:
        self._row.execute(_RELEASE, deadline, holder=self._identity)


class _EtcdElection(Election):
    """The lease is attached to the key ``PREFIX/leader``.

    All candidates also hold the lease row together, in the name of the etcd cluster and the prefix. This excludes
    drivers with another configuration. A thread renews the row, so that an outage of the database delays no call.
    """

    def __init__(self, client: EtcdClient, row: _LeaseRow, address: str, lease: float) -> None:
        super().__init__(address, lease)
        self._client, self._row = client, row
        self._key = _encode(f"{client.prefix}/leader")
        self._service = self._row_holder = ""
        self._closed = threading.Event()
        self._renewal: threading.Thread | None = None

    def close(self) -> None:
        self._closed.set()
        with self._lock:
            if self._renewal is not None:
                self._renewal.join()
            self._row.close()

    def _find_holder(self, deadline: float, acquire: bool) -> tuple[str, str]:
        response = self._client.call("kv/range", {"key": self._key}, deadline)
        self._check_service(response["header"]["cluster_id"], deadline)
        if acquire and not response.get("kvs"):
            response = self._create_key(deadline)
        identity, address, lease = _parse_holder(response)
        if acquire and identity == self._identity:
            renewed = self._client.call("lease/keepalive", {"ID": lease}, deadline)
            if int(renewed["result"].get("TTL", 0)) <= 0:
                return "", ""
        return identity, address

    def _create_key(self, deadline: float) -> dict[str, Any]:
        lease = self._client.call("lease/grant", {"TTL": math.ceil(self.lease)}, deadline)["ID"]
        put = {"request_put": {"key": self._key, "value": _encode(f"{self._identity} {self.address}"), "lease": lease}}
        get = {"request_range": {"key": self._key}}
        absent = {"key": self._key, "target": "CREATE", "result": "EQUAL", "create_revision": 0}
        result = self._client.call("kv/txn", {"compare": [absent], "success": [put, get], "failure": [get]}, deadline)
        return dict(result["responses"][-1]["response_range"])

    def _release(self, deadline: float) -> None:
        own = {"key": self._key, "target": "VALUE", "value": _encode(f"{self._identity} {self.address}")}
        delete = {"request_delete_range": {"key": self._key}}
        self._client.call("kv/txn", {"compare": [own], "success": [delete]}, deadline)

    def _check_service(self, cluster: str, deadline: float) -> None:
        if self._renewal is None:
            self._service = f"etcd cluster {int(cluster):x} with the prefix {self._client.prefix}"
            self._claim_row(deadline)
            self._renewal = threading.Thread(target=self._renew_row, name="election", daemon=True)
            self._renewal.start()
        if (holder := self._row_holder) not in ("", self._service):
            raise _mismatch_error(self._service, holder if holder.startswith("etcd") else "the database")

    def _claim_row(self, deadline: float) -> None:
        self._row_holder, _ = self._row.acquire(self._service, "", _ETCD_CLAIM, deadline)

    def _renew_row(self) -> None:
        while not self._closed.wait(1):
            try:
                self._claim_row(time.monotonic() + TIMEOUT)
            except (StoreUnavailableError, ConfigurationError) as error:
                logger.debug("Cannot renew the lease row: %s", error)


def _parse_holder(response: Mapping[str, Any]) -> tuple[str, str, str]:
    """Return the identity, address and lease ID in the response to a range request, or empty strings."""
    entry = (response.get("kvs") or [{}])[0]
    identity, _, address = base64.b64decode(entry.get("value", "")).decode(errors="replace").partition(" ")
    return identity, address, entry.get("lease", "")


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _mismatch_error(own: str, other: str) -> ConfigurationError:
    return ConfigurationError(
        f"This driver elects the leader in {own}, but another driver of the mesh uses {other}. Give all drivers the "
        f"same --election. To change it, stop all drivers and wait {_ETCD_CLAIM:g} s."
    )
