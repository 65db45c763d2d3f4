"""Direct access to a journal."""

from computemesh.driver.state.journal import MAX_RECORDS, Journal, RecordFilter
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.driver.state.store import StateStore


def start_journal(file, max_records=MAX_RECORDS):
    journal = Journal(StateStore(file), max_records)
    journal.store.start_term()
    journal.replay(ClusterState())
    return journal


def append(journal, kind, node="", data=None, time=0.0, **fields):
    record = JournalRecord(journal.last_sequence + 1, time, kind, "", node, data or {}, **fields)
    journal.append([record])
    return record


def read_all(journal):
    return journal.newest(MAX_RECORDS, RecordFilter())
