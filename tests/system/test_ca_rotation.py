"""A real mesh replaces its CA while it works."""

import json
import subprocess
import sys

import pytest

from computemesh.net.api_client import DriverClient
from computemesh.security.certificates import is_issued_by
from computemesh.security.credentials import load_identity
from computemesh.testing import wait_for
from tests.system.conftest import new_cluster, wait_for_file

pytestmark = pytest.mark.e2e


def run_ca(home, *arguments):
    command = [sys.executable, "-m", "computemesh", "ca", *arguments, "--home", str(home)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


def get_pending(mesh):
    return {member["name"] for member in mesh.api.get("/v1/ca")["pending"]}


def test_work_continues(tmp_path):
    with new_cluster(tmp_path) as mesh:
        mesh.start_driver()
        mesh.start_nodes("desk", "laptop")
        mesh.stop("laptop")
        ada, old_pin = mesh.login("ada"), mesh.api.status().mesh
        client = mesh.dask_client(ada, set_as_default=False)
        release, worker = mesh.shared / "release", mesh.worker_address("desk")
        future = client.submit(wait_for_file, str(release))

        run_ca(mesh.home, "rotate")
        DriverClient(ada).status()
        wait_for(lambda: get_pending(mesh) == {"laptop"}, "the connected members to switch")
        mesh.start_nodes("laptop")
        wait_for(lambda: not get_pending(mesh), "the laptop to switch")
        assert "All nodes and users have switched" in run_ca(mesh.home, "retire", "--yes")

        status = json.loads(run_ca(mesh.home, "status", "--json"))
        assert status["previous"] is None
        assert status["current"]["pin"] == mesh.api.status().mesh != old_pin
        authority = (mesh.home / "driver" / "authority.crt").read_bytes()
        nodes = [load_identity(mesh.get_home(name) / "node") for name in ("desk", "laptop")]
        wait_for(lambda: all(node.authority.read_bytes() == authority for node in nodes), "the old CA to be removed")
        assert all(is_issued_by(node.certificate.read_bytes(), authority) for node in nodes)

        release.touch()
        future.result(timeout=60)
        assert mesh.worker_address("desk") == worker
        assert mesh.log("desk").count("Connected to the driver") == 1
        assert not mesh.events("worker-left")

        mesh.kill("desk")
        mesh.start_nodes("desk", "new")
        assert client.submit(sum, [1, 2]).result(timeout=120) == 3
        client.close()
