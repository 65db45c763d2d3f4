"""The journal: an append-only log of records in SQLite, with a snapshot of the cluster state.

Every record has the *term* of the driver that wrote it, a number that increases with each driver start.
"""

from __future__ import annotations

import json
import secrets
import sqlite3
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from computemesh.driver.state.database import IncompatibleSchemaError, open_database
from computemesh.driver.state.event_kinds import KNOWN_KINDS, STATE_CHANGES
from computemesh.driver.state.model import SCHEMA_VERSION, ClusterState, JournalRecord
from computemesh.exceptions import ConfigurationError, DriverError
from computemesh.security.credentials import write_private

MAX_RECORDS = 100_000
"""Number of records retained as event history from before the latest snapshot."""

_SCHEMA = """
CREATE TABLE records (
    sequence INTEGER PRIMARY KEY AUTOINCREMENT,
    term INTEGER NOT NULL,
    time REAL NOT NULL,
    kind TEXT NOT NULL,
    text TEXT NOT NULL,
    node TEXT NOT NULL,
    data TEXT NOT NULL,
    checksum INTEGER NOT NULL
);
CREATE INDEX records_node ON records (node, sequence);
CREATE TABLE snapshot (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    sequence INTEGER NOT NULL,
    state TEXT NOT NULL,
    checksum INTEGER NOT NULL
);
CREATE TABLE metadata (name TEXT PRIMARY KEY, value TEXT NOT NULL);
"""


def unusable_journal_error(path: Path, reason: object) -> ConfigurationError:
    """Return the error for a journal that the driver must not start with."""
    return ConfigurationError(
        f"The journal {path} cannot be used ({reason}). Starting with it could undo revocations. "
        "Restore your newest backup if you have one, then run `mesh recover`."
    )


def _incompatible_error(path: Path, reason: object) -> IncompatibleSchemaError:
    return IncompatibleSchemaError(
        f"The journal {path} was written by another version of ComputeMesh ({reason}). Run that version, or move "
        f"{path}* to another directory and run `mesh recover`. All nodes and users then need a new token."
    )


def _checksum(*values: object) -> int:
    return zlib.crc32(json.dumps(values).encode())


class Journal:
    """The journal of one driver.

    SQLite does not detect a truncated write-ahead log or an older copy of the database. The file `head`, if given,
    therefore holds the journal's identifier and the sequence number of the last state change. SQLite does not detect a
    corrupted value either, so records and snapshots have checksums.
    """

    def __init__(self, path: Path, max_records: int = MAX_RECORDS, head: Path | None = None) -> None:
        self._path, self._head = path, head
        self._max_records = max_records
        self._since_snapshot = 0
        try:
            self._connection = open_database(path, _SCHEMA, SCHEMA_VERSION)
        except IncompatibleSchemaError as error:
            raise _incompatible_error(self._path, error) from None
        except (sqlite3.Error, OSError, UnicodeError) as error:
            raise unusable_journal_error(path, error) from None

    def replay(self, state: ClusterState) -> ClusterState:
        """Verify the database, load its contents into `state`, and return `state`.

        Raises
        ------
        IncompatibleSchemaError
            If the snapshot has another version, or a record has an unknown kind.
        ConfigurationError
            If the database is damaged.
        """
        try:
            self._verify()
            since = 0
            if (snapshot := self.load_snapshot()) is not None:
                since, data = snapshot
                state.restore(data)
            for record in self.read(since):
                state.apply(record)
        except IncompatibleSchemaError as error:
            raise _incompatible_error(self._path, error) from None
        except (sqlite3.Error, ValueError, LookupError, TypeError, RecursionError, DriverError) as error:
            raise unusable_journal_error(self._path, f"it is damaged: {str(error)[:100]!r}") from None
        return state

    def _verify(self) -> None:
        """Raise `ValueError` or `sqlite3.Error` if data that the driver needs at startup is damaged."""
        if self._connection.execute("PRAGMA integrity_check(1)").fetchone()[0] != "ok":
            raise ValueError("it fails SQLite's integrity check")
        self._identifier()  # this call and the next raise if the metadata is unreadable
        self._term()
        since = 0
        if snapshot := self._connection.execute("SELECT sequence, state, checksum FROM snapshot").fetchone():
            since, state, checksum = snapshot
            if checksum != _checksum(since, state):
                raise ValueError("the snapshot has a wrong checksum")
        query = "SELECT sequence, checksum, time, kind, node, data FROM records WHERE sequence > ?"
        rows = self._connection.execute(query, (since,)).fetchall()
        if len(rows) != self.last_sequence() - since:
            raise ValueError("records are missing")
        for sequence, checksum, *values in rows:
            if checksum != _checksum(*values):
                raise ValueError(f"record {sequence} has a wrong checksum")

    def check_head(self, head: Path) -> None:
        """Raise `ConfigurationError` unless the journal contains the last state change recorded in `head`."""
        try:
            identifier, number = head.read_text("ascii").split()
            expected = int(number)
        except (OSError, ValueError):
            raise unusable_journal_error(
                self._path, f"{head} is missing or unreadable, so the journal may be outdated"
            ) from None
        if identifier != self._identifier():
            raise unusable_journal_error(self._path, "it is empty or was replaced")
        if (last := self.last_sequence()) < expected:
            raise unusable_journal_error(self._path, f"it ends at record {last}, but record {expected} was written")

    def reset_head(self, head: Path) -> None:
        """Declare this journal current. All earlier copies then fail `check_head`."""
        with self._connection:
            self._connection.execute(
                "INSERT OR REPLACE INTO metadata VALUES ('identifier', ?)", (secrets.token_hex(16),)
            )
        self._write_head(head)

    def _write_head(self, head: Path) -> None:
        write_private(head, f"{self._identifier()} {self.last_sequence()}\n".encode())

    def _identifier(self) -> str:
        row = self._connection.execute("SELECT value FROM metadata WHERE name = 'identifier'").fetchone()
        return str(row[0]) if row else ""

    def _term(self) -> int:
        row = self._connection.execute("SELECT value FROM metadata WHERE name = 'term'").fetchone()
        return int(row[0]) if row else 0

    def last_sequence(self) -> int:
        """Return the sequence number of the last record written, even if it was dropped since."""
        row = self._connection.execute("SELECT seq FROM sqlite_sequence WHERE name = 'records'").fetchone()
        return int(row[0]) if row else 0

    def start_term(self) -> int:
        """Start a new term and return its number. The caller must hold the lock on the home directory."""
        term = self._term() + 1
        try:
            with self._connection:
                self._connection.execute("INSERT OR REPLACE INTO metadata VALUES ('term', ?)", (str(term),))
        except sqlite3.Error as error:
            raise ConfigurationError(
                f"The journal {self._path} cannot be written ({error}). Check its permissions and the free disk space."
            ) from None
        return term

    def append(self, term: int, time: float, kind: str, text: str, node: str, data: dict[str, Any]) -> JournalRecord:
        """Write a record and sync it to disk."""
        if kind not in KNOWN_KINDS:
            # The record would prevent the next start.
            raise ValueError(f"Unknown record kind {kind!r}. Add it to event_kinds.py.")
        encoded = json.dumps(data)
        with self._connection:
            cursor = self._connection.execute(
                "INSERT INTO records (term, time, kind, text, node, data, checksum) VALUES (?, ?, ?, ?, ?, ?, ?)",
                (term, time, kind, text, node, encoded, _checksum(float(time), kind, node, encoded)),
            )
        # After the commit: a crash in between leaves the journal ahead of the head file, which is valid.
        if self._head is not None and kind in STATE_CHANGES:
            self._write_head(self._head)
        self._since_snapshot += 1
        assert cursor.lastrowid is not None  # noqa: S101 - always set after an INSERT
        return JournalRecord(cursor.lastrowid, time, kind, text, node, data)

    def read(self, since: int = 0) -> Iterator[JournalRecord]:
        """Yield the records after sequence number `since`, oldest first."""
        return self._select("WHERE sequence > ? ORDER BY sequence", since)

    def newest(self, count: int, node: str = "") -> list[JournalRecord]:
        """Return the newest `count` records, oldest first, optionally of one node."""
        where, parameters = ("WHERE node = ?", (node, count)) if node else ("", (count,))
        return list(self._select(f"{where} ORDER BY sequence DESC LIMIT ?", *parameters))[::-1]

    def _select(self, clauses: str, *parameters: object) -> Iterator[JournalRecord]:
        query = f"SELECT sequence, time, kind, text, node, data FROM records {clauses}"  # noqa: S608 - constant clauses
        for sequence, time, kind, text, node, data in self._connection.execute(query, parameters):
            yield JournalRecord(sequence, time, kind, text, node, json.loads(data))

    def load_snapshot(self) -> tuple[int, dict[str, Any]] | None:
        """Return the sequence number and data of the snapshot, if there is one."""
        row = self._connection.execute("SELECT sequence, state FROM snapshot").fetchone()
        return (row[0], json.loads(row[1])) if row else None

    def snapshot_due(self) -> bool:
        """Return whether a tenth of `max_records` was written since the last snapshot."""
        return self._since_snapshot >= self._max_records // 10

    def save_snapshot(self, sequence: int, state: dict[str, Any]) -> None:
        """Store the state as of `sequence`, and delete earlier records beyond the retention limit."""
        row = sequence, json.dumps(state)
        with self._connection:
            self._connection.execute("INSERT OR REPLACE INTO snapshot VALUES (1, ?, ?, ?)", (*row, _checksum(*row)))
            self._connection.execute("DELETE FROM records WHERE sequence <= ?", (sequence - self._max_records,))
        self._since_snapshot = 0

    def prune(self, before: float) -> None:
        """Delete the records that the snapshot covers and that are older than `before` (seconds since the epoch)."""
        with self._connection:
            self._connection.execute(
                "DELETE FROM records WHERE time < ? AND sequence <= (SELECT MAX(sequence) FROM snapshot)", (before,)
            )

    def close(self) -> None:
        """Close the database."""
        self._connection.close()
