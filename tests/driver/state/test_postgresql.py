"""Authentication, takeovers and outages of a shared store."""

import datetime
import shutil
import socket
import sys
import traceback
from contextlib import ExitStack, closing

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from computemesh.driver.auth.ca import open_authority
from computemesh.driver.state import schema
from computemesh.driver.state.errors import (
    IncompatibleSchemaError,
    NotLeaderError,
    StoreUnavailableError,
    UnknownOutcomeError,
)
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.recovery import open_journal, register_authority
from computemesh.driver.state.store import STREAMED, StateStore, upsert
from computemesh.exceptions import ConfigurationError
from computemesh.testing.services import PostgresServer
from computemesh.testing.waiting import wait_for
from tests.driver.state.helpers import create_certificate
from tests.driver.state.test_store import read_hours, write_users

pytestmark = pytest.mark.ha

ROW = {"hour": 9, "name": "a", "cores_used": 1.0}


@pytest.fixture
def url(postgres):
    return postgres.create_database()


@pytest.fixture
def connect(url):
    with ExitStack() as stack:
        yield lambda location=url: stack.enter_context(closing(StateStore(location)))


@pytest.fixture
def store(connect):
    store = connect()
    store.start_term()
    return store


@pytest.mark.parametrize(
    "change", [":{}x@", ":{}@x@", ":x/{}@", ":{}%zz@", ":{}@[", "x:{}@", ":{}@/?unknown=", ":{}@127.0.0.1:1/x?options="]
)
def test_errors_hide_password(postgres, url, connect, change):
    wrong = url.replace(f":{postgres.password}@", change.format(postgres.password))
    with pytest.raises((ConfigurationError, StoreUnavailableError)) as caught:
        connect(wrong).read_term()
    assert postgres.password not in "".join(traceback.format_exception(caught.value))


def test_password_from_environment(postgres, url, connect, monkeypatch, tmp_path):
    bare = url.replace(f":{postgres.password}", "")
    with pytest.raises(ConfigurationError, match="no password"):
        connect(bare)
    (file := tmp_path / "pgpass").touch(0o600)
    file.write_text(f"*:*:*:mesh:{postgres.password}\n")
    for name, value in (("PGPASSFILE", str(file)), ("PGPASSWORD", postgres.password)):
        with monkeypatch.context() as patch:
            patch.setenv(name, value)
            assert connect(bare).read_term() == 0


def test_missing_psycopg(url, monkeypatch):
    monkeypatch.delitem(sys.modules, "computemesh.driver.state.postgresql", raising=False)
    monkeypatch.setitem(sys.modules, "psycopg", None)
    with pytest.raises(ConfigurationError, match="needs the package psycopg"):
        StateStore(url)


def test_needs_password_or_certificate(connect, tmp_path):
    certificate, key = create_certificate(tmp_path)
    with PostgresServer() as server:
        for source, name in ((certificate, "server.crt"), (key, "server.key")):
            shutil.chown(shutil.copy(source, server.data / name), server.data.stat().st_uid)
        server.execute("ALTER SYSTEM SET ssl = on; ALTER SYSTEM SET ssl_ca_file = 'server.crt'")

        def set_method(method):
            server.kill()
            (server.data / "pg_hba.conf").write_text(f"hostssl all all all {method}\n")
            server.start()

        with_certificate = f"{server.url}?sslcert={certificate}&sslkey={key}"
        set_method("trust")
        for location in (server.url, with_certificate):
            with pytest.raises(ConfigurationError, match="without a password or a certificate"):
                connect(location)
        set_method("cert")
        assert connect(with_certificate).start_term() == 1


def test_several_hosts(postgres, url, connect):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = connect(url.replace("@", f"@127.0.0.1:{silent.getsockname()[1]},127.0.0.1:1,"))
        assert store.start_term() == 1
    assert postgres.password not in store.name


def test_only_term_changes_schema(store, connect):
    with store.write() as connection:
        first = {"alembic_version", "leader", "records", "snapshot", "usage", "user_usage", "last_samples"}
        schema.metadata.drop_all(
            connection, [table for table in schema.metadata.sorted_tables if table.name not in first]
        )
        connection.execute(sa.text("ALTER TABLE leader DROP COLUMN last_write"))
        connection.execute(sa.update(schema.alembic_version).values(version_num="0001"))
    successor = connect()
    with ExitStack() as stack:
        stopped_reader = stack.enter_context(store._engine.connect())
        stopped_reader.execute(sa.select(schema.leader.c.term))
        assert successor.is_compatible()
        assert stopped_reader.scalar(sa.select(schema.alembic_version)) == "0001"
        assert successor.start_term(1) == 2
        stopped_reader.invalidate()
    with successor.write() as connection:
        context = MigrationContext.configure(connection, opts={"version_table": "unused", "compare_type": False})
        assert compare_metadata(context, schema.metadata) == []
        connection.execute(sa.update(schema.alembic_version).values(version_num="9999"))
    assert not store.is_compatible()
    with pytest.raises(IncompatibleSchemaError, match="Upgrade this driver"):
        store.start_term()
    assert successor.read_term() == 2


def test_stopped_leader_does_not_block_takeover(store, connect):
    successor = connect()

    def stop_in_transaction():
        with store.write() as connection:
            upsert(connection, schema.user_usage, [ROW])
            with pytest.raises(NotLeaderError):
                successor.start_term(0)
            connection.execute(sa.select(1))  # An outdated candidate has not closed the connection.
            assert successor.start_term(1) == 2

    with pytest.raises(UnknownOutcomeError):
        stop_in_transaction()
    write_users(successor, [1])
    wait_for(lambda: store.term is None)
    assert read_hours(successor) == [1]


def test_home_must_match_database(postgres, connect, tmp_path):
    def start(name, store):
        open_journal(tmp_path / name, store)
        register_authority(store, open_authority(tmp_path / name / "driver", datetime.datetime.now(datetime.UTC)).pin)

    first, second = connect(), connect(postgres.create_database())
    start("a", first)
    start("b", second)
    shutil.copytree(tmp_path / "a", tmp_path / "copy")
    start("copy", first)
    for name, store, message in (
        ("b", first, "another mesh"),
        ("new", first, "mesh drivers add"),
        ("a", connect(postgres.create_database()), "mesh state move"),
    ):
        term = store.read_term()
        with pytest.raises(ConfigurationError, match=message):
            start(name, store)
        assert store.read_term() == term


def test_long_query_is_no_outage(store):
    with store.write() as connection:
        connection.execute(sa.text("SELECT pg_sleep(3)"))
    assert store.available


@pytest.mark.parametrize(("fail", "repair"), [("kill", "start"), ("suspend", "resume")])
def test_outage(postgres, store, tmp_path, fail, repair, monkeypatch):
    events = EventLog(open_journal(tmp_path, store))
    getattr(postgres, fail)()
    try:
        events.record("node-event", "deferred")
        assert not store.available
        with monkeypatch.context() as patch:
            patch.setattr(store, "_reader", None)  # Later calls do not wait for the database.
            for call in (lambda: events.record("node-enrolled", "", "a"), store.read_term):
                with pytest.raises(StoreUnavailableError, match="is unavailable"):
                    call()
    finally:
        getattr(postgres, repair)()
    wait_for(lambda: store.available)
    events.record("node-enrolled", "later", "b")
    assert [record.text for record in events.newest(9)] == ["deferred", "later"]


@pytest.mark.filterwarnings("ignore:.*ServerCursor.*still open:ResourceWarning")
def test_outage_during_streamed_query_logs_no_traceback(postgres, store, caplog):
    def read_first_row():
        query = sa.text("SELECT generate_series(1, 100)")
        with store.read() as connection, connection.execute(query, execution_options=STREAMED) as rows:
            rows.fetchone()
            postgres.suspend()

    try:
        with pytest.raises(StoreUnavailableError):
            read_first_row()
    finally:
        postgres.resume()
    assert not [record for record in caplog.records if record.exc_info]


def test_restart_while_idle_causes_no_error(postgres, store):
    postgres.kill()
    postgres.start()
    write_users(store, [1])


@pytest.mark.parametrize("committed", [True, False])
def test_interrupted_commit(postgres, store, committed):
    def commit():
        with store.write() as connection:
            upsert(connection, schema.user_usage, [ROW])
            postgres.suspend()

    try:
        with pytest.raises(UnknownOutcomeError, match="outcome of this request is unknown"):
            commit()
    finally:
        if committed:
            postgres.resume()
        else:
            postgres.kill()
            postgres.start()
    wait_for(lambda: store.available)
    assert (read_hours(store), store.term) == (([9], None) if committed else ([], 1))
