"""``mesh backup`` and ``mesh restore``."""

from __future__ import annotations

import asyncio
import datetime
import hashlib
import json
import shutil
import sqlite3
import stat
import zipfile
from contextlib import closing

import pytest
import sqlalchemy as sa
from click.testing import CliRunner

from computemesh.driver.app import load_listen_config, remove_abandoned_restores
from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.rotation import PURPOSE
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.backup.create import BackupSummary, create_backup
from computemesh.driver.backup.dump import list_columns, list_tables
from computemesh.driver.backup.restore import restore_backup
from computemesh.driver.cli.commands import commands
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state import schema
from computemesh.driver.state.migrations import create_database
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import JOURNAL_FILE
from computemesh.driver.state.storage import Storage
from computemesh.exceptions import ConfigurationError
from computemesh.sandbox.paths import exclude, private_paths
from tests.driver.backup.conftest import WHEELS, make_row, open_mesh, read_mesh


@pytest.fixture(scope="module")
def backup(template, tmp_path_factory):
    create_backup(template, file := tmp_path_factory.mktemp("backup") / "mesh.zip")
    return file


def run(*arguments, answer=""):
    return CliRunner().invoke(commands, list(map(str, arguments)), input=answer)


def restore(file, home, **options):
    restore_backup(file, home, lambda plan: None, **options)


def rewrite(source, destination, change, checksums=True):
    """Copy a backup. `change` gets its entries and its manifest."""
    with zipfile.ZipFile(source) as archive:
        entries = {name: archive.read(name) for name in archive.namelist()}
    manifest = json.loads(entries.pop("manifest.json"))
    change(entries, manifest)
    if checksums:
        names = [name for name in entries if not name.startswith("files/")]
        manifest["digests"] = {name: hashlib.sha256(entries[name]).hexdigest() for name in names}
    with zipfile.ZipFile(destination, "w") as archive:
        for name, data in {**entries, "manifest.json": json.dumps(manifest)}.items():
            archive.writestr(name, data)
    return destination


def test_round_trip(home, tmp_path, url):
    file, new = tmp_path / "mesh.zip", tmp_path / "new"
    assert "2 uploaded files" in run("backup", file, "--home", home).output
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with open_mesh(home) as journal:
        later_term = journal.store.term
    options = ("--state", url, "--storage", tmp_path / "files") if url else ()
    result = run("restore", file, "--home", new, "--revoke", "eve", *options, answer="y\n")

    assert result.exit_code == 0, result.exception
    assert all(text in result.output for text in ("rolled back", "unfinished batch tasks", "user bob", "All tokens"))
    with open_mesh(new) as journal:
        state = journal.replay(ClusterState())
        assert (set(state.allowlist().valid.values()), state.admin_policy) == ({"bob"}, "[ceiling]")
        assert journal.store.term > later_term + 1000
    assert read_mesh(new) == read_mesh(home)
    assert read_mesh(new)[1] == list(WHEELS)
    assert load_listen_config(new).port == 1000
    for name in ("authority.key", "authority.crt", "secret.key"):
        assert (new / "driver" / name).read_bytes() == (home / "driver" / name).read_bytes()
    assert not [path for path in new.rglob("*") if path.stat().st_mode & 0o077]
    with open_mesh(new) as journal, journal.store.write() as connection:
        row = make_row(schema.job_logs)
        assert row.pop("sequence") < connection.execute(sa.insert(schema.job_logs).values(row)).inserted_primary_key[0]


@pytest.mark.ha
def test_backup_of_postgresql(backup, postgres, template, tmp_path):
    url = postgres.create_database()
    restore(backup, tmp_path / "shared", state=url, storage=str(tmp_path / "files"))
    with open_mesh(tmp_path / "shared") as journal:
        create_backup(tmp_path / "shared", file := tmp_path / "second.zip")
        with journal.store.write():
            pass  # The backup has not taken the term.
    with zipfile.ZipFile(file) as archive:
        assert "postgresql" not in archive.read("manifest.json").decode()
    with pytest.raises(ConfigurationError, match="already holds a mesh"):
        restore(file, tmp_path / "local", state=url, storage=str(tmp_path / "more"))
    restore(file, tmp_path / "local")
    assert read_mesh(tmp_path / "local") == read_mesh(template)


@pytest.mark.ha
def test_recover_postgresql(backup, postgres, tmp_path):
    restore(backup, home := tmp_path / "home", state=postgres.create_database(), storage=str(tmp_path / "files"))
    assert run("recover", "--home", home, "--revoke", "bob", "--yes").exit_code == 0
    with open_mesh(home) as journal:
        assert set(journal.replay(ClusterState()).allowlist().valid.values()) == {"eve"}


def test_files_change_during_backup(home, tmp_path):
    storage, rounds = Storage(home / "driver"), [(b"a", b"b"), (b"c", b"d"), (b"e",)]

    def replace_files(stage, done, total):
        if stage == "Copying files" and rounds:
            with open_mesh(home) as journal:
                journal.store.delete(schema.files)
                for name in storage.list():
                    storage.delete(name)
                for data in rounds.pop(0):
                    asyncio.run(WheelStore(storage, journal.store).put("bob", data))

    assert create_backup(home, tmp_path / "mesh.zip", replace_files) == BackupSummary(1, ())
    restore(tmp_path / "mesh.zip", tmp_path / "new")
    assert read_mesh(tmp_path / "new") == read_mesh(home)


def test_lost_file_is_reported(home, tmp_path):
    next(home.glob("driver/wheels/*/*")).write_bytes(b"damaged")
    result = run("backup", tmp_path / "mesh.zip", "--home", home)
    assert (result.exit_code, "has lost 1 file" in result.output) == (1, True)
    assert "lacks 1 file" in run("restore", tmp_path / "mesh.zip", "--home", tmp_path / "new", "--yes").output
    assert len(list(tmp_path.glob("new/driver/wheels/*/*"))) == 1


@pytest.mark.parametrize(
    ("statement", "message"),
    [("UPDATE records SET data = '{}'", "damaged"), ("UPDATE alembic_version SET version_num = '0004'", "version")],
)
def test_failed_backup_keeps_the_previous_one(home, tmp_path, statement, message):
    (file := tmp_path / "mesh.zip").write_bytes(b"previous")
    with closing(sqlite3.connect(home / JOURNAL_FILE)) as connection, connection:
        connection.execute(statement)
    with pytest.raises(ConfigurationError, match=message):
        create_backup(home, file)
    assert (file.read_bytes(), sorted(tmp_path.iterdir())) == (b"previous", [home, file])


def test_backup_needs_a_driver(tmp_path):
    with pytest.raises(ConfigurationError, match="not the home directory of a driver"):
        create_backup(tmp_path, tmp_path / "mesh.zip")


def test_backup_of_an_earlier_schema(backup, template, tmp_path):
    with create_database(tmp_path / "old.sqlite", "0005") as connection:
        (metadata := sa.MetaData()).reflect(connection)

    def downgrade(entries, manifest):
        manifest["revision"] = "0005"
        for table in list_tables(metadata):
            name, columns = f"tables/{table.name}.jsonl", list_columns(schema.metadata.tables[table.name])
            rows = [dict(zip(columns, json.loads(line), strict=True)) for line in entries[name].splitlines()]
            entries[name] = "\n".join(json.dumps([row[key] for key in list_columns(table)]) for row in rows).encode()

    restore(rewrite(backup, tmp_path / "old.zip", downgrade), tmp_path / "new")
    assert read_mesh(tmp_path / "new")[1] == list(WHEELS)


def edit(prefix, old, new):
    def change(entries, manifest):
        name = max(name for name in entries if name.startswith(prefix))
        assert old in entries[name]
        entries[name] = entries[name].replace(old, new)

    return change


@pytest.mark.parametrize(
    ("change", "checksums", "message"),
    [
        (edit("tables/credit_accounts", b"1099", b"2099"), False, "wrong checksum"),
        (edit("files/", b"wheel", b"wheal"), True, "wrong checksum"),
        (edit("tables/credit_accounts", b"1099511627776", b'"x"'), True, "wrong type"),
        (edit("tables/records", b"eve", b"eva"), True, "journal is invalid"),
        (edit("tables/files", b"wheels/", b"../../"), True, "invalid name"),
        (edit("keys/authority.key", b"BEGIN", b"BEGUN"), True, "keys are invalid"),
        (lambda entries, _: entries.update({"keys/../../../escape": b""}), True, "unexpected key"),
        (lambda entries, _: entries.pop("tables/jobs.jsonl"), True, "damaged"),
        (lambda _, manifest: manifest.update(revision="9999"), True, "newer ComputeMesh"),
        (lambda _, manifest: manifest.update(format=2, listen=None), True, "newer ComputeMesh"),
    ],
)
def test_invalid_backup_changes_nothing(backup, tmp_path, change, checksums, message):
    file = rewrite(backup, tmp_path / "bad.zip", change, checksums)
    with pytest.raises(ConfigurationError, match=message):
        restore(file, tmp_path / "new", storage=str(tmp_path / "files"))
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [file]
    assert not (tmp_path / "new").exists()


def test_truncated_backup(backup, tmp_path):
    for size in (0, 100, backup.stat().st_size - 1):
        (tmp_path / "bad.zip").write_bytes(backup.read_bytes()[:size])
        with pytest.raises(ConfigurationError, match="damaged, incomplete or not a backup"):
            restore(tmp_path / "bad.zip", tmp_path / "new")


def test_occupied_targets_are_refused(backup, home, tmp_path):
    with pytest.raises(ConfigurationError, match="already holds a mesh"):
        restore(backup, home)
    restore(backup, tmp_path / "first", storage=str(tmp_path / "files"))
    with pytest.raises(ConfigurationError, match="not empty"):
        restore(backup, tmp_path / "second", storage=str(tmp_path / "files"))
    assert read_mesh(tmp_path / "first") == read_mesh(home)
    assert (tmp_path / "files" / "computemesh.id").exists()


def test_declined_restore_changes_nothing(backup, tmp_path):
    assert "Aborted" in run("restore", backup, "--home", tmp_path / "new", answer="n\n").output
    assert not list(tmp_path.iterdir())


def test_keys_of_a_killed_restore_are_hidden_and_removed(backup, tmp_path):
    first, killed = tmp_path / "first", tmp_path / "killed"

    def copy_home(plan):
        remove_abandoned_restores(first)  # A running restore is not affected.
        shutil.copytree(first, killed)

    restore_backup(backup, first, copy_home)
    [key] = killed.rglob("authority.key")
    exposed, _ = exclude([killed], private_paths(killed))
    assert not any(map(key.is_relative_to, exposed))
    restore(backup, killed)
    assert list(killed.rglob("authority.key")) == [killed / "driver" / "authority.key"]


def test_backup_of_a_driver_that_missed_a_rotation(home, tmp_path):
    ring = open_authority(home / "driver", now := datetime.datetime.now(datetime.UTC)).ring.rotate(now)
    row = {"id": 1, "version": 1, "ring": open_secret(home / "driver").encrypt(ring.keys + ring.bundle, PURPOSE)}
    with open_mesh(home) as journal, journal.store.write() as connection:
        connection.execute(sa.delete(schema.authority))
        connection.execute(sa.insert(schema.authority).values(row))
    create_backup(home, file := tmp_path / "mesh.zip")
    assert "`mesh ca retire` again" in run("restore", file, "--home", tmp_path / "new", "--yes").output
    assert open_authority(tmp_path / "new/driver", now).pem == ring.bundle
