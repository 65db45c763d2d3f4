"""The journal: an append-only log of records in the state store, with a snapshot of the cluster state."""

from __future__ import annotations

import json
import os
import secrets
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from computemesh.driver.state import schema
from computemesh.driver.state.errors import (
    IncompatibleSchemaError,
    StoreUnavailableError,
    incompatible_journal_error,
    unusable_journal_error,
)
from computemesh.driver.state.event_kinds import AUDIT_ONLY_KINDS, KNOWN_KINDS, REPORTED_KINDS, STATE_CHANGES
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.driver.state.store import STREAMED, StateStore, get_cause
from computemesh.exceptions import DriverError
from computemesh.security.credentials import write_private

MAX_RECORDS = 100_000
"""Number of records retained as event history from before the latest snapshot."""
MAX_QUERY_DATA = 16 * 2**20
"""Characters of record data after which a query stops. One record can list thousands of packages."""

_RECORD_FIELDS = tuple(field.name for field in fields(JournalRecord))
_SELECT_RECORDS = sa.select(*(schema.records.c[name] for name in _RECORD_FIELDS), schema.records.c.checksum)


@dataclass(frozen=True, slots=True)
class RecordFilter:
    """Selects the records that match all fields that are set."""

    node: str = ""
    actor: str = ""
    kind: str = ""
    since: float = 0.0
    """Earliest time, in seconds since the epoch."""
    before: int = 0
    """Exclusive upper limit of the sequence number."""
    after: int = 0
    """Exclusive lower limit of the sequence number."""
    audit: bool = False
    """Whether to include the `AUDIT_ONLY_KINDS`."""


class Journal:
    """The journal in `store`. `append` needs a single calling thread. Other threads can query and compact the journal.

    SQLite does not detect a truncated write-ahead log or an older copy of the database. The file `head`, if given,
    therefore holds the journal's identifier and the sequence number of the last state change. SQLite does not detect a
    corrupted value either, so records and snapshots have checksums.
    """

    def __init__(self, store: StateStore, max_records: int = MAX_RECORDS, head: Path | None = None) -> None:
        self.store, self._head = store, head
        self._max_records = max_records
        self._identifier = ""
        self._snapshot_sequence = 0
        self._verified: tuple[int, ClusterState] | None = None
        self.last_sequence = 0
        """The sequence number of the last record written, even if it was deleted since. Set by `replay`."""

    def replay(self, state: ClusterState) -> ClusterState:
        """Verify the journal, load its contents into `state`, and return `state`. Call this before any other method.

        Raises
        ------
        IncompatibleSchemaError
            If the snapshot has another version, or a record has an unknown kind.
        UnusableJournalError
            If the journal is damaged.
        """
        try:
            with self.store.read() as connection:
                self._replay(connection, state)
        except StoreUnavailableError:
            raise
        except IncompatibleSchemaError as error:
            raise incompatible_journal_error(self.store.path or self.store.name, error) from None
        except (SQLAlchemyError, ValueError, LookupError, TypeError, RecursionError, DriverError) as error:
            raise unusable_journal_error(
                self.store.path or self.store.name, f"it is damaged: {str(get_cause(error))[:100]!r}"
            ) from None
        return state

    def verify(self) -> None:
        """Replay the journal, and keep the state for `load`. The store must have a term, so that no other writes."""
        state = self.replay(ClusterState())
        self._verified = self.last_sequence, state

    def load(self) -> ClusterState:
        """Return the current state. This avoids a second replay after `verify`, which would prolong a failover."""
        verified, self._verified = self._verified, None
        return verified[1] if verified and verified[0] == self.last_sequence else self.replay(ClusterState())

    def _replay(self, connection: sa.Connection, state: ClusterState) -> None:
        leader = connection.execute(sa.select(schema.leader)).one()
        if not isinstance(leader.term, int):
            raise TypeError("the term is not a number")
        snapshot, since = connection.execute(sa.select(schema.snapshot)).one_or_none(), 0
        if snapshot is not None:
            since = snapshot.sequence
            if snapshot.checksum != _checksum(since, snapshot.state):
                raise ValueError("the snapshot has a wrong checksum")
        sequence = schema.records.c.sequence
        rows = connection.execute(_SELECT_RECORDS.where(sequence > since).order_by(sequence)).all()
        if len(rows) != leader.last_sequence - since:
            raise ValueError("records are missing")
        for row in rows:
            if row.checksum != _record_checksum(row.time, row.kind, row.node, row.data, row.actor, row.source):
                raise ValueError(f"record {row.sequence} has a wrong checksum")
        if snapshot is not None:
            state.restore(json.loads(snapshot.state))
        for row in rows:
            state.apply(_decode(row._mapping))
        self._identifier, self.last_sequence, self._snapshot_sequence = leader.identifier, leader.last_sequence, since

    def check_head(self, head: Path) -> None:
        """Raise `UnusableJournalError` unless the journal contains the last state change recorded in `head`."""
        path = self.store.path or self.store.name
        try:
            identifier, number = head.read_text("ascii").split()
            expected = int(number)
        except (OSError, ValueError):
            raise unusable_journal_error(
                path, f"{head} is missing or unreadable, so the journal may be outdated"
            ) from None
        if identifier != self._identifier:
            raise unusable_journal_error(path, "it is empty or was replaced")
        if self.last_sequence < expected:
            raise unusable_journal_error(
                path, f"it ends at record {self.last_sequence}, but record {expected} was written"
            )

    def reset_head(self, head: Path) -> None:
        """Declare this journal current. All earlier copies then fail `check_head`."""
        identifier = secrets.token_hex(16)
        with self.store.write() as connection:
            connection.execute(sa.update(schema.leader).values(identifier=identifier))
        self._identifier = identifier
        self._write_head(head)

    def _write_head(self, head: Path) -> None:
        write_private(head, self._format_head())

    def _update_head(self, head: Path) -> None:
        try:
            self._write_head(head)
        except OSError:  # The commit may have filled the disk. Overwriting one sector needs no space.
            with head.open("r+b", buffering=0) as file:
                file.write(self._format_head())
                os.fsync(file.fileno())

    def _format_head(self) -> bytes:
        return f"{self._identifier} {self.last_sequence}\n".encode()

    def append(self, records: Sequence[JournalRecord]) -> None:
        """Write records in one transaction. Their sequence numbers must continue from `last_sequence`."""
        rows = []
        for expected, record in enumerate(records, self.last_sequence + 1):
            # Either mistake would prevent the next start.
            if record.kind not in KNOWN_KINDS:
                raise ValueError(f"Unknown record kind {record.kind!r}. Add it to event_kinds.py.")
            if record.sequence != expected:
                raise ValueError(f"The record has the sequence number {record.sequence}, expected {expected}.")
            data = json.dumps(record.data)
            node, actor, source = map(schema.replace_nul, (record.node, record.actor, record.source))
            checksum = _record_checksum(record.time, record.kind, node, data, actor, source)
            row = {name: getattr(record, name) for name in _RECORD_FIELDS}
            rows.append({**row, "data": data, "term": self.store.term, "checksum": checksum})
        with self.store.write() as connection:
            connection.execute(sa.insert(schema.records), rows)
            connection.execute(sa.update(schema.leader), {"last_sequence": records[-1].sequence})
        self.last_sequence = records[-1].sequence
        # After the commit: a crash in between leaves the journal ahead of the head file, which is valid.
        if self._head is not None and any(record.kind in STATE_CHANGES for record in records):
            self._update_head(self._head)

    def newest(self, count: int, selection: RecordFilter) -> list[JournalRecord]:
        """Return the newest `count` records that match `selection`, oldest first.

        The result has fewer records if their data exceeds `MAX_QUERY_DATA`.
        """
        columns = schema.records.c
        query = _SELECT_RECORDS.order_by(columns.sequence.desc()).limit(count)
        for name in ("node", "actor", "kind"):
            if value := getattr(selection, name):
                query = query.where(columns[name] == value)
        if not selection.audit:
            query = query.where(columns.kind.not_in(AUDIT_ONLY_KINDS))
        if selection.since:
            query = query.where(columns.time >= selection.since)
        if selection.after:
            query = query.where(columns.sequence > selection.after)
        if selection.before:
            query = query.where(columns.sequence < selection.before)
        with self.store.read() as connection, connection.execute(query, execution_options=STREAMED) as result:
            records, size = [], 0
            for row in result.mappings():
                records.append(_decode(row))
                if (size := size + len(row["data"])) > MAX_QUERY_DATA:
                    break
            return records[::-1]

    def snapshot_due(self) -> bool:
        """Return whether a tenth of `max_records` was written since the last snapshot."""
        return self.last_sequence - self._snapshot_sequence >= self._max_records // 10

    def save_snapshot(self, sequence: int, state: dict[str, Any]) -> None:
        """Store the state as of `sequence`, and delete earlier records beyond the retention limit."""
        # Unlike `json.dumps`, this encoder lets other threads run.
        encoded = "".join(json.JSONEncoder().iterencode(state))
        row = {"sequence": sequence, "state": encoded, "checksum": _checksum(sequence, encoded)}
        with self.store.write() as connection:
            if connection.scalar(sa.select(sa.func.count()).where(schema.snapshot.c.sequence > sequence)):
                return  # Another thread saved a newer snapshot, and may have deleted the records after this one.
            connection.execute(sa.delete(schema.snapshot))
            connection.execute(sa.insert(schema.snapshot), row)
        self._snapshot_sequence = sequence
        # Separate limits, so that a flood of reports from nodes or schedulers cannot displace the audit records.
        columns = schema.records.c
        for kinds in (columns.kind.in_(REPORTED_KINDS), columns.kind.not_in(REPORTED_KINDS)):
            self._trim(kinds & (columns.sequence <= sequence))

    def _trim(self, selection: sa.ColumnElement[bool]) -> None:
        """Delete the oldest records of the most active actors, so that no actor can displace another's history."""
        columns = schema.records.c
        with self.store.read() as connection:
            query = sa.select(columns.actor, sa.func.count()).where(selection).group_by(columns.actor)
            counts = sorted((count, actor) for actor, count in connection.execute(query))
        room = self._max_records
        for number, (count, actor) in enumerate(counts):
            kept = min(count, room // (len(counts) - number))
            room -= kept
            if kept < count:
                own = selection & (columns.actor == actor)
                newest = sa.select(columns.sequence).where(own).order_by(columns.sequence.desc())
                with self.store.read() as connection:
                    last = connection.scalar(newest.offset(kept).limit(1))
                if last is not None:
                    self.store.delete(schema.records, own, columns.sequence <= last)

    def prune(self, before: float) -> None:
        """Delete the records that the snapshot covers and that are older than `before` (seconds since the epoch)."""
        columns = schema.records.c
        self.store.delete(schema.records, columns.time < before, columns.sequence <= self._snapshot_sequence)

    def close(self) -> None:
        """Close the store."""
        self.store.close()


def _decode(row: sa.RowMapping) -> JournalRecord:
    return JournalRecord(**{name: json.loads(row[name]) if name == "data" else row[name] for name in _RECORD_FIELDS})


def _record_checksum(time: float, kind: str, node: str, data: str, actor: str, source: str) -> int:
    # Empty audit columns are omitted, so records from before these columns existed keep their checksums.
    return _checksum(float(time), kind, node, data, *((actor, source) if actor or source else ()))


def _checksum(*values: object) -> int:
    return zlib.crc32(json.dumps(values).encode())
