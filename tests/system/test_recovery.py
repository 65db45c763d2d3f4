"""A real driver after its journal was restored from a backup."""

import signal
import sqlite3
from contextlib import closing

import pytest

from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.net.api_client import DriverClient, enroll
from computemesh.testing import run_cli
from tests.system.conftest import new_cluster
from tests.system.test_allowlist import issue


@pytest.mark.e2e
def test_restore_and_recover(cluster, tmp_path):
    bob, eve = issue(cluster, "user", "bob"), issue(cluster, "user", "eve")
    unused_token = cluster.api.post("/v1/tokens", {"role": "user", "name": "eve", "lifetime": 600})["token"]
    journal, backup = cluster.home / "driver" / "journal.sqlite", tmp_path / "backup.sqlite"
    with closing(sqlite3.connect(journal)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)
    late = issue(cluster, "user", "late")
    cluster.api.post("/v1/revoke", {"name": "eve"})
    with pytest.raises(RequestRejectedError):
        enroll(cluster.address, cluster.api.status().mesh, unused_token, tmp_path / "again")

    cluster.stop("driver", signal.SIGKILL)
    for file in list(journal.parent.glob("journal.sqlite*")):
        file.unlink()
    backup.rename(journal)
    refused = run_cli("up", "--home", str(cluster.home))
    recovered = run_cli("recover", "--revoke", "eve", "--yes", "--home", str(cluster.home))
    cluster.start_driver()

    assert (refused.returncode, recovered.returncode) == (1, 0)
    assert "mesh recover" in refused.stderr
    assert "Traceback" not in refused.stderr
    for identity in (eve, late):
        with pytest.raises(AuthenticationError):
            DriverClient(identity).status()
    with pytest.raises(RequestRejectedError):
        enroll(cluster.address, cluster.api.status().mesh, unused_token, tmp_path / "again")
    with cluster.dask_client(bob) as client:
        assert client.nthreads() == {}
    assert [event["actor"] for event in cluster.api.get("/v1/audit?kind=journal-recovered")] == ["admin"]
    assert cluster.api.post("/v1/revoke", {"name": "bob"})["certificates"] == 1


def test_revocation_covers_expired_certificate(tmp_path):
    # The connection of an expired certificate stays open while its name is on the allowlist.
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__DRIVER__CERTIFICATE_LIFETIME="1 ms")
        cluster.login("eve")
        assert cluster.api.post("/v1/revoke", {"name": "eve"})["certificates"] == 1
