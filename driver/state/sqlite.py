"""The journal: an append-only list of records in SQLite, durable when `append` returns.

The interface is narrow on purpose (append, read since, snapshot), so that other backends can stand behind it. Every
record carries the term of the driver that wrote it.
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
"""Most records that are kept behind the newest snapshot."""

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
    only INTEGER PRIMARY KEY CHECK (only = 1),
    sequence INTEGER NOT NULL,
    books TEXT NOT NULL,
    checksum INTEGER NOT NULL
);
CREATE TABLE about (name TEXT PRIMARY KEY, value TEXT NOT NULL);
"""


def unusable_journal_error(path: Path, reason: object) -> ConfigurationError:
    """Return the error for a journal that the driver must not start with."""
    return ConfigurationError(
        f"The journal {path} cannot be used ({reason}). Starting with it could undo revocations. "
        "Restore your newest backup if you have one, then run `mesh recover`"
    )


def _incompatible_error(path: Path, reason: object) -> IncompatibleSchemaError:
    return IncompatibleSchemaError(
        f"The journal {path} was written by another version of ComputeMesh ({reason}). Run that version, or move "
        f"{path}* to another directory and run `mesh recover`. All nodes and users then need a new token."
    )


def _checksum(*values: object) -> int:
    return zlib.crc32(json.dumps(values).encode())


class Journal:
    """The SQLite backend, for one driver.

    SQLite does not notice a truncated write-ahead log or an older copy of the database. The file `head`, if given,
    therefore holds the journal's identifier and the sequence number of the last change of state. SQLite does not
    notice a changed value either, so records and snapshots have checksums.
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

    def replay(self, books: ClusterState) -> ClusterState:
        """Check the database, load the recorded state into `books`, and return them.

        Raises
        ------
        ConfigurationError
            The database is damaged.
        """
        try:
            self._verify()
            since = 0
            if (snapshot := self.load_snapshot()) is not None:
                since, state = snapshot
                books.restore(state)
            for record in self.read(since):
                books.apply(record)
        except IncompatibleSchemaError as error:
            raise _incompatible_error(self._path, error) from None
        except (sqlite3.Error, ValueError, LookupError, TypeError, RecursionError, DriverError) as error:
            raise unusable_journal_error(self._path, f"it is damaged: {str(error)[:100]!r}") from None
        return books

    def _verify(self) -> None:
        """Raise `ValueError` or `sqlite3.Error` if data that the driver needs at startup is damaged."""
        if self._connection.execute("PRAGMA integrity_check(1)").fetchone()[0] != "ok":
            raise ValueError("it fails SQLite's integrity check")
        self._identifier()
        self._term()
        since = 0
        if snapshot := self._connection.execute("SELECT sequence, books, checksum FROM snapshot").fetchone():
            since, books, checksum = snapshot
            if checksum != _checksum(since, books):
                raise ValueError("the snapshot has a wrong checksum")
        query = "SELECT sequence, checksum, time, kind, node, data FROM records WHERE sequence > ?"
        rows = self._connection.execute(query, (since,)).fetchall()
        if len(rows) != self.last_sequence() - since:
            raise ValueError("records are missing")
        for sequence, checksum, *values in rows:
            if checksum != _checksum(*values):
                raise ValueError(f"record {sequence} has a wrong checksum")

    def check_head(self, head: Path) -> None:
        """Check that the journal contains the last change of state that `head` names.

        Raises
        ------
        ConfigurationError
            Records are missing, or `head` cannot be read.
        """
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
            self._connection.execute("INSERT OR REPLACE INTO about VALUES ('identifier', ?)", (secrets.token_hex(16),))
        self._write_head(head)

    def _write_head(self, head: Path) -> None:
        write_private(head, f"{self._identifier()} {self.last_sequence()}\n".encode())

    def _identifier(self) -> str:
        row = self._connection.execute("SELECT value FROM about WHERE name = 'identifier'").fetchone()
        return str(row[0]) if row else ""

    def _term(self) -> int:
        row = self._connection.execute("SELECT value FROM about WHERE name = 'term'").fetchone()
        return int(row[0]) if row else 0

    def last_sequence(self) -> int:
        """Return the sequence number of the last record written, even if it was dropped since."""
        row = self._connection.execute("SELECT seq FROM sqlite_sequence WHERE name = 'records'").fetchone()
        return int(row[0]) if row else 0

    def start_term(self) -> int:
        """Begin a new term and return it. One driver a home is ensured by the lock on the home."""
        term = self._term() + 1
        try:
            with self._connection:
                self._connection.execute("INSERT OR REPLACE INTO about VALUES ('term', ?)", (str(term),))
        except sqlite3.Error as error:
            raise ConfigurationError(
                f"The journal {self._path} cannot be written ({error}): check its permissions and the free disk space"
            ) from None
        return term

    def append(self, term: int, time: float, kind: str, text: str, node: str, data: dict[str, Any]) -> JournalRecord:
        """Write one record; it is on disk when this returns."""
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
        assert cursor.lastrowid is not None  # noqa: S101 - an INSERT has one
        return JournalRecord(cursor.lastrowid, time, kind, text, node, data)

    def read(self, since: int = 0, limit: int = -1, node: str = "") -> Iterator[JournalRecord]:
        """Yield the records after sequence number `since`, oldest first, at most `limit` (-1: all)."""
        query = "SELECT sequence, time, kind, text, node, data FROM records WHERE sequence > ?"
        rows = (
            self._connection.execute(f"{query} AND node = ? ORDER BY sequence LIMIT ?", (since, node, limit))
            if node
            else self._connection.execute(f"{query} ORDER BY sequence LIMIT ?", (since, limit))
        )
        for sequence, time, kind, text, node_name, data in rows:
            yield JournalRecord(sequence, time, kind, text, node_name, json.loads(data))

    def newest(self, count: int, node: str = "") -> list[JournalRecord]:
        """Return the newest `count` records, oldest first."""
        where, parameters = ("WHERE node = ?", (node, count)) if node else ("", (count,))
        rows = self._connection.execute(
            f"SELECT sequence, time, kind, text, node, data FROM records {where} "  # noqa: S608 - `where` is ours
            "ORDER BY sequence DESC LIMIT ?",
            parameters,
        ).fetchall()
        return [
            JournalRecord(sequence, time, kind, text, node_name, json.loads(data))
            for sequence, time, kind, text, node_name, data in reversed(rows)
        ]

    def load_snapshot(self) -> tuple[int, dict[str, Any]] | None:
        """Return the newest snapshot of the books and the sequence number that it covers."""
        row = self._connection.execute("SELECT sequence, books FROM snapshot").fetchone()
        return (row[0], json.loads(row[1])) if row else None

    def snapshot_due(self) -> bool:
        """Return whether enough was written since the last snapshot."""
        return self._since_snapshot >= self._max_records // 10

    def save_snapshot(self, sequence: int, books: dict[str, Any]) -> None:
        """Store the books as of `sequence` and drop records that are neither needed nor recent."""
        row = sequence, json.dumps(books)
        with self._connection:
            self._connection.execute("INSERT OR REPLACE INTO snapshot VALUES (1, ?, ?, ?)", (*row, _checksum(*row)))
            self._connection.execute("DELETE FROM records WHERE sequence <= ?", (sequence - self._max_records,))
        self._since_snapshot = 0

    def prune(self, before: float) -> None:
        """Drop the records older than `before` (wall clock) that the newest snapshot covers."""
        with self._connection:
            self._connection.execute(
                "DELETE FROM records WHERE time < ? AND sequence <= (SELECT MAX(sequence) FROM snapshot)", (before,)
            )

    def close(self) -> None:
        """Close the file."""
        self._connection.close()
