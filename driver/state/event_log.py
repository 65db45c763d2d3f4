"""The single write path to the cluster state, which is rebuilt at startup from the journal (a durable log)."""

from __future__ import annotations

import time
from collections.abc import Callable

from computemesh import config
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.driver.state.sqlite import Journal


class EventLog:
    """Writes records to the journal, applies them to `state`, and notifies subscribers."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.term = journal.start_term()  # increases with each driver start
        self.state = journal.replay(ClusterState())
        self._retention = config.get_seconds("driver.event-retention")
        self._subscribers: dict[Callable[[JournalRecord], None], None] = {}  # an ordered set

    def record(self, kind: str, text: str, node: str = "", **data: object) -> JournalRecord:
        """Record an event durably. `kind` must be listed in `event_kinds`."""
        record = self._journal.append(self.term, time.time(), kind, text, node, data)
        self.state.apply(record)
        for callback in tuple(self._subscribers):
            callback(record)
        return record

    def subscribe(self, callback: Callable[[JournalRecord], None]) -> Callable[[], None]:
        """Call `callback` with each new record. Return a function that unsubscribes.

        Callbacks run in subscription order, so the scheduler gets certificate changes before any client connection.
        """
        self._subscribers[callback] = None
        return lambda: self._subscribers.pop(callback, None)

    def newest(self, count: int, node: str = "") -> list[JournalRecord]:
        """Return the newest `count` records, oldest first, optionally of one node."""
        return self._journal.newest(count, node)

    def snapshot_if_due(self) -> None:
        """Save a snapshot if many records were written since the last one."""
        if self._journal.snapshot_due():
            self._save_snapshot()

    def compact(self) -> None:
        """Save a snapshot and delete the records older than the retention period."""
        self._save_snapshot()
        self._journal.prune(time.time() - self._retention)

    def close(self) -> None:
        """Close the journal."""
        self._journal.close()

    def _save_snapshot(self) -> None:
        self._journal.save_snapshot(self._journal.last_sequence(), self.state.snapshot())
