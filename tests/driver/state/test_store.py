"""Terms, transactions and migrations of the state store."""

import json
import sqlite3
import subprocess
import sys
import zlib
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory

from computemesh.driver.accounting.usage import Usage, UsageStore
from computemesh.driver.catalog.service import CatalogService
from computemesh.driver.state import migrations, schema
from computemesh.driver.state.errors import IncompatibleSchemaError, NotLeaderError, UnusableJournalError
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import HEAD_FILE, JOURNAL_FILE, open_journal, plan_recovery
from computemesh.driver.state.storage import Storage
from computemesh.driver.state.store import StateStore, upsert
from computemesh.models.catalog import AllowRequest, ChangeRequest
from computemesh.models.node import NodeInfo, Sample

OLD_JOURNAL = """
CREATE TABLE records (
    sequence INTEGER PRIMARY KEY AUTOINCREMENT, term INTEGER NOT NULL, time REAL NOT NULL, kind TEXT NOT NULL,
    text TEXT NOT NULL, node TEXT NOT NULL, data TEXT NOT NULL, checksum INTEGER NOT NULL
);
CREATE INDEX records_node ON records (node, sequence);
CREATE TABLE snapshot (
    id INTEGER PRIMARY KEY CHECK (id = 1), sequence INTEGER NOT NULL, state TEXT NOT NULL, checksum INTEGER NOT NULL
);
CREATE TABLE metadata (name TEXT PRIMARY KEY, value TEXT NOT NULL);
INSERT INTO metadata VALUES ('term', '7'), ('identifier', 'abc');
PRAGMA user_version=1;
"""
OLD_USAGE = """
CREATE TABLE usage (hour, node, site, pools, gpu, available, cores_available, cores_used, gpus_available, gpus_used);
CREATE TABLE last_samples (node, incarnation, sequence);
INSERT INTO usage VALUES (3600, 'desk', '', '', '', 1.0, 2.0, 3.0, 4.0, 5.0);
INSERT INTO last_samples VALUES ('desk', 1, 9);
PRAGMA user_version=2;
"""


def execute(file, script):
    with closing(sqlite3.connect(file)) as database:
        database.executescript(script)


def with_checksum(*values):
    return *values, zlib.crc32(json.dumps(values).encode())


@pytest.fixture
def store(location):
    with closing(StateStore(location)) as store:
        store.start_term()
        yield store


def write_users(store, hours):
    with store.write() as connection:
        upsert(connection, schema.user_usage, [{"hour": hour, "name": "a", "cores_used": 1.0} for hour in hours])


def read_hours(store):
    with store.read() as connection:
        return list(connection.scalars(sa.select(schema.user_usage.c.hour).order_by("hour")))


def test_only_newest_term_writes(store, location):
    with closing(StateStore(location)) as successor:
        with pytest.raises(NotLeaderError, match="no term"):
            write_users(successor, [1])
        assert successor.start_term() == 2
        with pytest.raises(NotLeaderError, match="taken over"):
            write_users(store, [2])
        assert store.term is None
        write_users(successor, [3])
    assert read_hours(store) == [3]


def test_term_must_be_expected(location):
    with closing(StateStore(location)) as first, closing(StateStore(location)) as second:
        assert (first.read_term(), first.is_compatible(), first.start_term(0)) == (0, True, 1)
        with pytest.raises(NotLeaderError, match="its term is 1, not 0"):
            second.start_term(0)
        write_users(first, [1])
        assert second.start_term(second.read_term()) == 2


def test_lost_transaction_ends_term(store):
    """A replica that lacks the last commit has replaced the primary."""
    with store.write() as connection:
        earlier = connection.scalar(sa.select(schema.leader.c.last_write))
    with store.write() as connection:
        connection.execute(sa.update(schema.leader).values(last_write=earlier))
    with pytest.raises(NotLeaderError, match="earlier state"):
        write_users(store, [1])
    assert store.term is None


def test_read_is_snapshot(store):
    query = sa.select(sa.func.count()).select_from(schema.user_usage)
    with store.read() as connection:
        assert connection.scalar(query) == 0
        write_users(store, [1])
        assert connection.scalar(query) == 0


def test_values_are_portable(store):
    names, table = ["B", "_", "a", "a\0", "b", "é"], schema.last_samples
    with store.write() as connection:
        upsert(connection, table, [{"node": name, "incarnation": 2**63 - 1, "sequence": 2**40} for name in names])
        upsert(connection, schema.user_usage, [{"hour": 0, "name": "a", "cores_used": 0.1 + 0.2}])
    with store.read() as connection:
        assert list(connection.scalars(sa.select(table.c.node).order_by(table.c.node))) == [
            name.replace("\0", "\ufffd") for name in names
        ]
        assert connection.scalar(sa.select(table.c.incarnation).where(table.c.node == "a\0")) == 2**63 - 1
        assert repr(connection.scalar(sa.select(sa.func.sum(table.c.sequence)))) == repr(6 * 2**40)
        assert connection.scalar(sa.select(schema.user_usage.c.cores_used)) == 0.1 + 0.2
        assert not connection.execute(sa.select(schema.job_tasks).where(schema.job_tasks.c.position >= 2**62)).all()


def test_read_does_not_wait_for_write(store):
    with store.write() as connection:
        upsert(connection, schema.user_usage, [{"hour": 1, "name": "a", "cores_used": 1.0}])
        assert read_hours(store) == []
    assert read_hours(store) == [1]


def test_delete_in_batches(store):
    write_users(store, range(5000))
    store.delete(schema.user_usage, schema.user_usage.c.hour % 2 == 0)
    assert read_hours(store) == list(range(1, 5000, 2))


def test_invalid_file_is_reported(tmp_path):
    (tmp_path / "j.sqlite").write_bytes(b"this is not a database file" * 100)
    with pytest.raises(UnusableJournalError, match=r"j\.sqlite cannot be used"):
        StateStore(tmp_path / "j.sqlite")


def test_current_schema_needs_no_alembic(tmp_path):
    code = (
        "import sys, pathlib; from computemesh.driver.state.recovery import open_journal\n"
        "for _ in range(2): open_journal(pathlib.Path(sys.argv[1])).close()\n"
        "assert 'alembic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code, tmp_path], check=True)


@pytest.fixture
def old_home(tmp_path):
    """A home with the databases from before the first revision."""
    (tmp_path / "driver").mkdir()
    (tmp_path / "driver" / "authority.crt").touch()
    (tmp_path / HEAD_FILE).write_text("abc 2\n")
    execute(tmp_path / JOURNAL_FILE, OLD_JOURNAL)
    execute(tmp_path / "driver" / "usage.sqlite", OLD_USAGE)
    state = json.dumps({**ClusterState().snapshot(), "revoked_serials": ["5"]})
    with closing(sqlite3.connect(tmp_path / JOURNAL_FILE)) as database, database:
        database.execute("INSERT INTO snapshot VALUES (1, ?, ?, ?)", with_checksum(1, state))
        values = with_checksum(1.0, "node-enrolled", "desk", "{}")
        database.execute("INSERT INTO records VALUES (2, 7, ?, ?, '', ?, ?, ?)", values)
    return tmp_path


def test_old_databases_are_migrated(old_home):
    with closing(open_journal(old_home)) as journal:
        events, usage = EventLog(journal), UsageStore(journal.store, set)
        assert (events.term, list(events.state.nodes), events.state.revoked_serials) == (8, ["desk"], {5})
        assert events.record("driver-started", "").sequence == 3
        usage.add_samples(NodeInfo("desk"), 1, 1, [Sample(0, sequence=9, seconds=1, available=True)], 0)
        assert usage.total == Usage(1, 2, 3, 4, 5)
    open_journal(old_home).close()


def test_migrations_match_schema(old_home):
    assert ScriptDirectory(str(Path(migrations.__file__).parent)).get_current_head() == schema.REVISION
    with closing(StateStore(old_home / JOURNAL_FILE)) as store, store.read() as connection:
        context = MigrationContext.configure(connection, opts={"version_table": "unused"})
        assert compare_metadata(context, schema.metadata) == []


def test_migration_keeps_damage_detectable(old_home):
    execute(old_home / JOURNAL_FILE, "UPDATE records SET node = 'rack'")
    with pytest.raises(UnusableJournalError, match="wrong checksum"):
        open_journal(old_home)


def test_failed_migration_is_rolled_back(old_home):
    execute(old_home / "driver" / "usage.sqlite", "PRAGMA user_version=0")
    for action in (open_journal, plan_recovery):
        with pytest.raises(IncompatibleSchemaError, match=r"usage\.sqlite .*schema version 0"):
            action(old_home)
    (old_home / "driver" / "usage.sqlite").unlink()
    with closing(EventLog(open_journal(old_home))) as events:
        assert list(events.state.nodes) == ["desk"]


async def test_catalog_is_stored(store, tmp_path):
    def open_catalog():
        nodes = Mock(get_all=list, cached=[])
        return CatalogService(store, Storage(tmp_path), nodes, Mock(state=ClusterState()), Mock(), Mock())

    with store.write() as connection:
        upsert(connection, schema.models, [{"name": "m", "entry": '{"name": "m"}'}])
    await open_catalog().allow(AllowRequest(name="m", context=1024))
    assert open_catalog().catalog.entries["m"].context == 1024
    await open_catalog().remove(ChangeRequest(name="m"))
    assert not open_catalog().catalog.entries
