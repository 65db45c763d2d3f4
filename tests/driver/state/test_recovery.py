"""The driver refuses a lost, damaged or outdated journal until `mesh recover` has run."""

import datetime
import os
import shutil
import sqlite3
from contextlib import closing
from unittest import mock

import pytest
from click.testing import CliRunner

from computemesh.driver.auth.ca import open_authority
from computemesh.driver.cli.commands import recover
from computemesh.driver.state.errors import IncompatibleSchemaError
from computemesh.driver.state.journal import _checksum
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import HEAD_FILE, JOURNAL_FILE, apply_recovery, open_journal, plan_recovery
from computemesh.exceptions import ConfigurationError
from tests.driver.state.helpers import append

PAGE = 4096


@pytest.fixture
def home(tmp_path):
    """A home where eve is revoked. ``backup`` is a copy from before that, ``live`` one with a write-ahead log."""
    home = tmp_path / "home"
    with closing(open_journal(home)) as journal:
        open_authority(home / "driver", datetime.datetime.now(datetime.UTC))
        for serial, name in enumerate(("eve", "bob", "admin")):
            data = {"serial": str(serial), "role": "user", "name": name, "expires": 1e12, "digest": name}
            append(journal, "certificate-issued", data=data)
    shutil.copytree(home / "driver", tmp_path / "backup")
    with closing(open_journal(home)) as journal:
        append(journal, "certificates-revoked", data={"serials": ["0"]}, actor="root", source="10.0.0.1")
        shutil.copytree(home / "driver", tmp_path / "live")
    return home


def holders(home):
    with closing(open_journal(home)) as journal:
        return set(journal.replay(ClusterState()).allowlist().valid.values())


def restore(home, copy="backup"):
    shutil.rmtree(home / "driver")
    shutil.copytree(home.parent / copy, home / "driver")


def halve(file):
    os.truncate(file, file.stat().st_size // 2)


def truncate_wal(home):
    restore(home, "live")
    halve(home / f"{JOURNAL_FILE}-wal")


def alter(home, old, new):
    (home / JOURNAL_FILE).write_bytes((home / JOURNAL_FILE).read_bytes().replace(old, new))


def execute(home, script):
    with closing(sqlite3.connect(home / JOURNAL_FILE)) as database:
        database.executescript(script)


def compact(home):
    with closing(open_journal(home)) as journal:
        journal.save_snapshot(journal.last_sequence, journal.replay(ClusterState()).snapshot())
        journal.prune(before=1)
    return home


LOST = {
    "kind": lambda home: alter(home, b"-revoked", b"-revokmd"),
    "serial": lambda home: alter(home, b'["0"]', b'["8"]'),
    "schema": lambda home: alter(home, b"actor TEXT", b"actnr TEXT"),
    "column": lambda home: alter(home, b"gpus_used DOUBLE", b"gpus_usmd DOUBLE"),
    "actor": lambda home: execute(home, "UPDATE records SET actor = 'bob' WHERE actor = 'root'"),
    "source": lambda home: alter(home, b"10.0.0.1", b"10.0.0.9"),
    "snapshot": lambda home: alter(compact(home), b'["0"]', b'["8"]'),
    "no-snapshot": lambda home: execute(compact(home), "DELETE FROM snapshot"),
    "no-record": lambda home: execute(home, "DELETE FROM records WHERE kind = 'certificates-revoked'"),
    "term": lambda home: execute(home, "UPDATE leader SET term = 'x'"),
    "halved": lambda home: halve(home / JOURNAL_FILE),
    "removed": lambda home: (home / JOURNAL_FILE).unlink(),
    "emptied": lambda home: os.truncate(home / JOURNAL_FILE, 0),
}
OUTDATED = {"wal": truncate_wal, "backup": restore, "no-head": lambda home: (home / HEAD_FILE).unlink()}


@pytest.mark.parametrize("damage", [*LOST, *OUTDATED])
def test_refused_until_recovered(home, damage):
    (LOST | OUTDATED)[damage](home)
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="mesh recover"):
            open_journal(home)
    apply_recovery(home, plan_recovery(home, [] if damage in LOST else ["eve"]))
    assert holders(home) == (set() if damage in LOST else {"bob"})


@pytest.mark.parametrize("byte", [b"\x00", b"\xa5"])
def test_overwritten_page_refused(home, byte):
    intact = (home / JOURNAL_FILE).read_bytes()
    for start in range(0, len(intact), PAGE):
        (home / JOURNAL_FILE).write_bytes(intact[:start] + byte * PAGE + intact[start + PAGE :])
        with pytest.raises(ConfigurationError, match="mesh recover"):
            open_journal(home)


def test_compacted_journal_accepted(home):
    assert holders(compact(compact(home))) == {"bob", "admin"}


def test_unwritable_journal_reported(home):
    with closing(open_journal(home)) as journal:
        with journal.store.read() as connection:
            connection.exec_driver_sql("PRAGMA query_only=ON")  # root ignores file modes
        with pytest.raises(ConfigurationError, match="cannot be written"):
            journal.store.start_term()


def test_crash_needs_no_recovery(home):
    restore(home, "live")
    assert holders(home) == {"bob", "admin"}


def test_copy_from_before_recovery_refused(home):
    (home / JOURNAL_FILE).unlink()
    apply_recovery(home, plan_recovery(home))
    restore(home)
    with pytest.raises(ConfigurationError, match="replaced"):
        open_journal(home)


def test_recovery_needs_consent(home):
    restore(home)
    assert "user eve" in CliRunner().invoke(recover, ["--home", str(home)], input="n\n").output
    with pytest.raises(ConfigurationError):
        open_journal(home)


def test_misspelled_name_refused(home):
    with pytest.raises(ConfigurationError, match="does not contain eva"):
        plan_recovery(home, ["eva"])


def append_unknown_kind(home):
    values = (0.0, "future-kind", "", "{}")
    with closing(sqlite3.connect(home / JOURNAL_FILE)) as database, database:
        database.execute("INSERT INTO records VALUES (5, 1, ?, ?, '', ?, ?, '', '', ?)", (*values, _checksum(*values)))
        database.execute("UPDATE leader SET last_sequence = 5")


def save_newer_snapshot(home):
    with closing(open_journal(home)) as journal:
        journal.save_snapshot(journal.last_sequence, {"version": 99})


INCOMPATIBLE = {
    "schema version 0": lambda home: execute(home, "DROP TABLE alembic_version"),
    "schema version 99": lambda home: execute(home, "UPDATE alembic_version SET version_num = '99'"),
    "snapshot has schema version 99": save_newer_snapshot,
    "unknown kind 'future-kind'": append_unknown_kind,
}


@pytest.mark.parametrize("reason", INCOMPATIBLE)
def test_incompatible_journal_refused(home, reason):
    INCOMPATIBLE[reason](home)
    contents = (home / JOURNAL_FILE).read_bytes()
    assert reason in str(CliRunner().invoke(recover, ["--home", str(home), "--yes"]).exception)
    with pytest.raises(IncompatibleSchemaError, match=f"{reason}.*Run that version"):
        open_journal(home)
    assert (home / JOURNAL_FILE).read_bytes() == contents

    # Follow the advice in the error message.
    for file in list(home.glob(f"{JOURNAL_FILE}*")):
        file.rename(home.parent / file.name)
    apply_recovery(home, plan_recovery(home))
    assert holders(home) == set()


def test_unknown_kind_not_written(home):
    with closing(open_journal(home)) as journal, pytest.raises(ValueError, match="Unknown record kind"):
        append(journal, "future-kind")
    assert holders(home) == {"bob", "admin"}


def test_load_reuses_only_current_state(home):
    with closing(open_journal(home)) as journal:
        journal.verify()
        with mock.patch.object(journal, "replay", side_effect=AssertionError):
            assert len(journal.load().allowlist().valid) == 2
        journal.verify()
        append(journal, "certificates-revoked", data={"serials": ["1"]})
        assert len(journal.load().allowlist().valid) == 1
