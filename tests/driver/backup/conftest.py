"""A stopped mesh whose tables all have rows."""

from __future__ import annotations

import asyncio
import datetime
import shutil
from contextlib import closing

import pytest
import sqlalchemy as sa

from computemesh.driver.app import ListenConfig, load_listen_config, save_listen_config
from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.backup.dump import list_tables
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state import schema
from computemesh.driver.state.recovery import JOURNAL_FILE, open_journal, register_authority
from computemesh.driver.state.storage import Storage
from computemesh.driver.state.store import StateStore
from tests.driver.state.helpers import append

WHEELS = (b"first wheel", b"second wheel")
FILLED = ("leader", "records", "snapshot", "files", "authorities")
"""The tables whose rows must be valid."""


def make_row(table):
    def make_value(column):
        examples = {sa.Boolean: True, sa.Double: 0.1 + 0.2, sa.Integer: 2**40}
        return next((value for kind, value in examples.items() if isinstance(column.type, kind)), 'é\n"𝄞\\')

    return {column.name: None if column.nullable else make_value(column) for column in table.columns}


@pytest.fixture(scope="session")
def template(tmp_path_factory):
    home = tmp_path_factory.mktemp("template")
    with closing(open_journal(home)) as journal:
        register_authority(journal.store, open_authority(home / "driver", datetime.datetime.now(datetime.UTC)).pin)
        open_secret(home / "driver")
        for serial, name in enumerate(("eve", "bob")):
            data = {"serial": str(serial), "role": "user", "name": name, "expires": 1e12, "digest": name}
            append(journal, "certificate-issued", data=data)
        append(journal, "admin-policy-updated", data={"policy": "[ceiling]"})
        for data in WHEELS:
            asyncio.run(WheelStore(Storage(home / "driver"), journal.store).put("bob", data))
        with journal.store.write() as connection:
            for table in list_tables():
                if table.name not in FILLED:
                    connection.execute(sa.insert(table).values(make_row(table)))
            connection.execute(sa.update(schema.authority).values(version=0))  # Its row has no real CA.
    save_listen_config(ListenConfig(home, "127.0.0.1", 1000, 1001))
    return home


@pytest.fixture
def home(template, tmp_path):
    return shutil.copytree(template, tmp_path / "home")


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.ha)])
def url(request):
    """The URL of an empty database, or an empty string for SQLite."""
    return "" if request.param == "sqlite" else request.getfixturevalue("postgres").create_database()


def open_mesh(home):
    """Open the journal as a driver does."""
    return closing(open_journal(home, StateStore(load_listen_config(home).state or home / JOURNAL_FILE)))


def read_mesh(home):
    """Return the rows of the tables that a recovery does not change, and the contents of the files."""
    storage = Storage(home / "driver", load_listen_config(home).storage)
    with open_mesh(home) as journal, journal.store.read() as connection:
        tables = [table for table in list_tables() if table.name not in ("leader", "records")]
        rows = {table.name: sorted(map(tuple, connection.execute(sa.select(table)))) for table in tables}
    return rows, sorted(b"".join(storage.read(name)) for name, *_ in rows["files"])
