"""The single write path to the cluster state, which is rebuilt at startup from the journal (a durable log)."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from computemesh import config
from computemesh.driver.state.caller import get_caller, get_current_task
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_kinds import DEFERRABLE_KINDS, STATE_CHANGES
from computemesh.driver.state.journal import Journal, RecordFilter
from computemesh.driver.state.model import JournalRecord
from computemesh.protocol.codec import to_builtins

logger = logging.getLogger(__name__)

MAX_DEFERRED_RECORDS = 5000
MAX_DEFERRED_SIZE = 8 * 2**20
"""Bytes."""
HEALTH_KINDS = frozenset({"node-alive", "node-suspected", "node-dead", "node-availability-ended"})
MAX_HEALTH_WRITES, MAX_BURST_RECORDS = 20, 500
"""Transactions of `HEALTH_KINDS` between two flushes, and the most records that are then written together."""


class EventLog:
    """Writes records to the journal, applies them to `state`, and notifies subscribers.

    While the store is unavailable, a transaction with only `DEFERRABLE_KINDS` does not raise. Its records are kept in
    memory, and take effect with the next write that succeeds. Changes of health are deferred in the same way when
    many nodes connect or disconnect at once, because each write blocks the event loop.

    Parameters
    ----------
    journal : Journal
        A journal whose store has started a term, as returned by `open_journal`.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.term = journal.store.term or 0  # increases with each driver start
        self.state = journal.load()
        self._retention = config.get_seconds("driver.event-retention")
        self._subscribers: dict[Callable[[JournalRecord], None], None] = {}  # an ordered set
        self._uncommitted: list[JournalRecord] | None = None
        self._transaction_task: asyncio.Task[object] | None = None
        self._deferred: list[JournalRecord] = []
        self._deferred_size = self._dropped = self._health_writes = 0

    @property
    def writable(self) -> bool:
        """False while writes are known to fail."""
        return self._journal.store.writable

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last committed record."""
        return self._journal.last_sequence

    def record(self, kind: str, text: str, node: str = "", **data: object) -> JournalRecord:
        """Record an event durably. During an HTTP request, the record names the caller and its address.

        Parameters
        ----------
        kind : str
            A kind that is listed in `event_kinds`.
        text : str
            Human-readable description.
        node : str
            The node that the event concerns.
        **data
            JSON-serializable details. The key ``actor`` sets the record's actor instead. The address of an
            authenticated caller with another name is then omitted.
        """
        caller = get_caller()
        actor = str(data.pop("actor", "") or caller.name)
        source = caller.address if caller.name in ("", actor) else ""
        with self.transaction() as records:
            sequence = self.last_sequence + len(self._deferred) + len(records) + 1
            record = JournalRecord(sequence, time.time(), kind, text, node, data, actor, source)
            records.append(record)
        return record

    @contextmanager
    def transaction(self) -> Iterator[list[JournalRecord]]:
        """Commit all records of the block together, or none if the block raises. The block must not ``await``.

        `state` and the subscribers see the records when the outermost block ends.

        Examples
        --------
        >>> with events.transaction():
        ...     events.record("token-used", "Token 18f674 was used by desk", identifier="18f674")
        ...     events.record("node-enrolled", "desk joined", "desk")
        """
        outermost = self._uncommitted is None
        if self._uncommitted is None:
            self._uncommitted, self._transaction_task = [], get_current_task()
        elif get_current_task() is not self._transaction_task:
            raise RuntimeError("Another task awaits inside `EventLog.transaction`. Move the await out of the block.")
        records, start = self._uncommitted, len(self._uncommitted)
        try:
            yield records
        except BaseException:
            del records[start:]
            raise
        finally:
            if outermost:
                self._uncommitted = self._transaction_task = None
        if outermost and records and self._is_in_burst(records):
            self._defer(records)
        elif outermost and records:
            try:
                self._commit(records)
            except StoreUnavailableError:
                committed = self.last_sequence >= records[-1].sequence  # A subscriber has raised the error.
                if committed or any(record.kind not in DEFERRABLE_KINDS for record in records):
                    raise
                self._defer(records)

    def flush(self) -> None:
        """Write the deferred records, if the store is available. Call this periodically."""
        self._health_writes = 0
        if self._deferred:
            with suppress(StoreUnavailableError):
                self._commit([])

    def subscribe(self, callback: Callable[[JournalRecord], None]) -> Callable[[], None]:
        """Call `callback` with each new record. Return a function that unsubscribes.

        Callbacks run in subscription order.
        """
        self._subscribers[callback] = None
        return lambda: self._subscribers.pop(callback, None)

    def newest(self, count: int, node: str = "") -> list[JournalRecord]:
        """Return the newest `count` records, oldest first, optionally of one node. Use `search` for a large count."""
        return self._journal.newest(count, RecordFilter(node=node))

    async def search(self, count: int, selection: RecordFilter) -> list[JournalRecord]:
        """Return the newest `count` records that match `selection`, oldest first. The query runs in a thread."""
        return await asyncio.to_thread(self._journal.newest, count, selection)

    async def snapshot_if_due(self) -> None:
        """Save a snapshot if many records were written since the last one."""
        if self.writable and self._journal.snapshot_due():
            await self._save_snapshot()

    async def compact(self) -> None:
        """Save a snapshot and delete the records older than the retention period."""
        await self._save_snapshot()
        await asyncio.to_thread(self._journal.prune, time.time() - self._retention)

    def close(self) -> None:
        """Close the journal and its store. Deferred records that cannot be written go to the log."""
        try:
            self.flush()
        finally:
            self._journal.close()
        if self._deferred:
            lines = (f"  {time.ctime(record.time)} {record.kind}: {record.text!r:.300}" for record in self._deferred)
            logger.warning("The database was unavailable, so the journal lacks these events:\n%s", "\n".join(lines))
            self._deferred = []

    def _is_in_burst(self, records: Sequence[JournalRecord]) -> bool:
        if any(record.kind not in HEALTH_KINDS for record in records):
            return False
        self._health_writes += 1
        return self._health_writes > MAX_HEALTH_WRITES and len(self._deferred) < MAX_BURST_RECORDS

    def _defer(self, records: Sequence[JournalRecord]) -> None:
        # This also rejects a record that cannot be encoded. It would make all later writes fail.
        size = sum(len(f"{item.text}{item.node}{item.actor}{json.dumps(item.data)}".encode()) for item in records)
        # The rest of the room is reserved for state changes, so that a flood of reports cannot displace them.
        share = 1 if any(record.kind in STATE_CHANGES for record in records) else 0.8
        count = len(self._deferred) + len(records)
        if count > share * MAX_DEFERRED_RECORDS or self._deferred_size + size > share * MAX_DEFERRED_SIZE:
            self._dropped += len(records)
        else:
            self._deferred += records
            self._deferred_size += size

    def _commit(self, records: Sequence[JournalRecord]) -> None:
        self._journal.store.check_writable()
        records = [*self._deferred, *records]
        try:
            self._journal.append(records)
        finally:
            # Committed records take effect even if the head file could not be written.
            if self.last_sequence == records[-1].sequence:
                if self._dropped:
                    logger.warning("Dropped %d events while the database was unavailable.", self._dropped)
                self._deferred, self._deferred_size, self._dropped = [], 0, 0
                for record in records:
                    self.state.apply(record)
                for record in records:
                    for callback in tuple(self._subscribers):
                        callback(record)

    async def _save_snapshot(self) -> None:
        state = to_builtins(self.state.snapshot())  # a deep copy, because the state changes while the thread runs
        await asyncio.to_thread(self._journal.save_snapshot, self.last_sequence, state)
