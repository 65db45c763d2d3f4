"""A real driver after its journal was restored from a backup."""

import signal
import sqlite3
from contextlib import closing

import pytest

from computemesh.driver_client import DriverClient, enrol
from computemesh.errors import NotTrusted, Refused

from .conftest import client_of, mesh
from .test_allowlist import issue


def test_restore_and_recover(house, tmp_path):
    bob, eve = issue(house, "user", "bob"), issue(house, "user", "eve")
    spare = house.client.post("/v1/tokens", {"role": "user", "name": "eve", "lifetime": 600})["token"]
    journal, backup = house.home / "driver" / "journal.sqlite", tmp_path / "backup.sqlite"
    with closing(sqlite3.connect(journal)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)
    late = issue(house, "user", "late")
    house.client.post("/v1/revoke", {"name": "eve"})
    with pytest.raises(Refused):
        enrol(house.address, house.client.status().mesh, spare, tmp_path / "again")

    house.end("driver", signal.SIGKILL)
    for file in list(journal.parent.glob("journal.sqlite*")):
        file.unlink()
    backup.rename(journal)
    refused = mesh("up", "--home", str(house.home))
    recovered = mesh("recover", "--revoke", "eve", "--yes", "--home", str(house.home))
    house.up()

    assert (refused.returncode, recovered.returncode) == (1, 0)
    assert "mesh recover" in refused.stderr
    assert "Traceback" not in refused.stderr
    for identity in (eve, late):
        with pytest.raises(NotTrusted):
            DriverClient(identity).status()
    with pytest.raises(Refused):
        enrol(house.address, house.client.status().mesh, spare, tmp_path / "again")
    with client_of(house, bob.folder) as client:
        assert client.nthreads() == {}
    assert house.client.post("/v1/revoke", {"name": "bob"})["certificates"] == 1
