"""Direct access to a journal."""

import subprocess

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


def create_certificate(directory, subject="/CN=mesh"):
    """Create a self-signed certificate for the user ``mesh`` and for 127.0.0.1. Return its file and that of its key."""
    certificate, key = directory / "tls.crt", directory / "tls.key"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-subj", subject, "-out", certificate, "-keyout", key], check=True)
    return certificate, key
