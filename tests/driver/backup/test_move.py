"""``mesh state move``."""

from __future__ import annotations

from contextlib import closing

import pytest

from computemesh.driver.app import load_listen_config, lock_home
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.backup import dump
from computemesh.driver.backup.move import move_mesh
from computemesh.driver.state.election import open_election
from computemesh.driver.state.errors import NotLeaderError
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import open_journal
from computemesh.driver.state.storage import open_storage
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ConfigurationError
from tests.driver.backup.conftest import open_mesh, read_mesh
from tests.driver.state.helpers import append, read_all


def test_move_only_files(home, tmp_path):
    before, files = read_mesh(home), str(tmp_path / "files")
    assert move_mesh(home, "sqlite", files).obsolete == (str(home / "driver" / "wheels"),)
    assert (load_listen_config(home).storage, read_mesh(home)) == (files, before)
    move_mesh(home, "sqlite")
    assert (load_listen_config(home).storage, read_mesh(home)) == ("", before)
    with pytest.raises(ConfigurationError, match="does not hold this mesh's files"):
        open_storage(home / "driver", files, open_secret(home / "driver").identifier, create=False)


def test_invalid_moves(home, tmp_path):
    with pytest.raises(ConfigurationError, match="already uses"):
        move_mesh(home, "sqlite")
    with pytest.raises(ConfigurationError, match="Add --storage"):
        move_mesh(home, "postgresql://host/mesh")
    with pytest.raises(ConfigurationError, match="must start with postgresql://"):
        move_mesh(home, "typo", str(tmp_path / "files"))
    with lock_home(home), pytest.raises(ConfigurationError, match="A driver"):
        move_mesh(home, "sqlite", str(tmp_path / "files"))


@pytest.mark.ha
def test_there_and_back(home, postgres, tmp_path):
    before, url = read_mesh(home), postgres.create_database()
    move_mesh(home, url, str(tmp_path / "files"))
    assert (load_listen_config(home).state, read_mesh(home)) == (url, before)
    with pytest.raises(ConfigurationError, match="has moved the mesh"):
        open_journal(home)
    with open_mesh(home) as journal:
        append(journal, "certificates-revoked", data={"serials": ["0"]})
        records, term = read_all(journal), journal.store.term

    move_mesh(home, "sqlite")
    assert (load_listen_config(home).state, read_mesh(home)) == ("", before)
    with open_mesh(home) as journal:
        assert (read_all(journal), journal.replay(ClusterState()).revoked_serials) == (records, {0})
        assert journal.store.term > term
    with pytest.raises(ConfigurationError, match="has moved the mesh"), closing(StateStore(url)) as store:
        open_journal(home, store)


@pytest.mark.ha
def test_wrong_copy_is_rolled_back(home, postgres, tmp_path, monkeypatch):
    before, url, load = read_mesh(home), postgres.create_database(), dump.load_table
    with monkeypatch.context() as patch:
        patch.setattr(
            dump, "load_table", lambda to, table, lines: load(to, table, list(lines)[table.name == "usage" :])
        )
        with pytest.raises(ConfigurationError, match="usage differs"):
            move_mesh(home, url, str(tmp_path / "files"))
    assert (load_listen_config(home).state, read_mesh(home)) == ("", before)
    move_mesh(home, url, str(tmp_path / "files"))
    assert read_mesh(home) == before


@pytest.mark.ha
def test_other_drivers_prevent_a_move(home, postgres, tmp_path):
    move_mesh(home, url := postgres.create_database(), str(tmp_path / "files"))
    with closing(StateStore(url)) as store, closing(open_election("", store, "other:8790", lease=600)) as election:
        election.campaign()
        with pytest.raises(ConfigurationError, match="other:8790 is running"):
            move_mesh(home, "sqlite")
        election.resign()
        with pytest.raises(ConfigurationError, match="was not moved"):
            move_mesh(home, "sqlite", progress=lambda *_: store.start_term())
        assert load_listen_config(home).state == url
        move_mesh(home, "sqlite")
        with pytest.raises((NotLeaderError, ConfigurationError)), store.write():
            pass
