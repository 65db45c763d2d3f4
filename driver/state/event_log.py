"""The single write path to the cluster state, which is rebuilt at startup from the journal (a durable log)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from computemesh import config
from computemesh.driver.state.caller import get_caller, get_current_task
from computemesh.driver.state.journal import Journal, RecordFilter
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.protocol.codec import to_builtins


class EventLog:
    """Writes records to the journal, applies them to `state`, and notifies subscribers.

    Parameters
    ----------
    journal : Journal
        A journal whose store has started a term, as returned by `open_journal`.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.term = journal.store.term or 0  # increases with each driver start
        self.state = journal.replay(ClusterState())
        self._retention = config.get_seconds("driver.event-retention")
        self._subscribers: dict[Callable[[JournalRecord], None], None] = {}  # an ordered set
        self._uncommitted: list[JournalRecord] | None = None
        self._transaction_task: asyncio.Task[object] | None = None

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
            sequence = self.last_sequence + len(records) + 1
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
        if outermost and records:
            self._commit(records)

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
        if self._journal.snapshot_due():
            await self._save_snapshot()

    async def compact(self) -> None:
        """Save a snapshot and delete the records older than the retention period."""
        await self._save_snapshot()
        await asyncio.to_thread(self._journal.prune, time.time() - self._retention)

    def close(self) -> None:
        """Close the journal and its store."""
        self._journal.close()

    def _commit(self, records: Sequence[JournalRecord]) -> None:
        try:
            self._journal.append(records)
        finally:
            # Committed records take effect even if the head file could not be written.
            if self.last_sequence == records[-1].sequence:
                for record in records:
                    self.state.apply(record)
                for record in records:
                    for callback in tuple(self._subscribers):
                        callback(record)

    async def _save_snapshot(self) -> None:
        state = to_builtins(self.state.snapshot())  # a deep copy, because the state changes while the thread runs
        await asyncio.to_thread(self._journal.save_snapshot, self.last_sequence, state)
