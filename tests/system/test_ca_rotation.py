"""A real mesh replaces its CA while it works."""

import json

import pytest

from computemesh.net.api_client import DriverClient
from computemesh.security.certificates import is_issued_by
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.services import PostgresServer
from tests.system.conftest import new_cluster
from tests.system.test_drivers import make_task


def run_ca(home, *arguments):
    result = run_cli("ca", *arguments, "--home", str(home))
    assert result.returncode == 0, result.stderr
    return result.stdout


def get_pending(mesh):
    return {member["name"] for member in mesh.api.get("/v1/ca")["pending"]}


@pytest.mark.e2e
def test_work_continues(tmp_path):
    with new_cluster(tmp_path) as mesh:
        mesh.start_driver()
        mesh.start_nodes("desk", "laptop")
        mesh.stop("laptop")
        ada, old_pin = mesh.login("ada"), mesh.api.status().mesh
        client = mesh.dask_client(ada, set_as_default=False)
        release, worker = mesh.shared / "release", mesh.worker_address("desk")
        future = client.submit(make_task(mesh.shared), "task")
        wait_for((mesh.shared / "task.starts").exists, "the task to start")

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
        assert future.result(timeout=60) == "task"
        assert (mesh.shared / "task.starts").read_text() == "x"
        assert mesh.worker_address("desk") == worker
        assert mesh.log("desk").count("Connected to the driver") == 1
        assert not mesh.events("worker-left")

        mesh.kill("desk")
        mesh.start_nodes("desk", "new")
        assert client.submit(sum, [1, 2]).result(timeout=120) == 3
        client.close()


@pytest.mark.ha
def test_three_drivers(tmp_path):
    def read_keys(name):
        return [(mesh.get_home(name) / "driver" / file).read_bytes() for file in ("authority.key", "authority.crt")]

    def get_admin(name):
        return DriverClient(load_identity(mesh.get_home(name) / "admin"))

    with PostgresServer() as database, MeshHarness() as mesh:
        mesh.node_options = ("--dedicated", "--threads", "2", "--memory", "2GB")
        mesh.start_driver("--state", database.url, "--storage", str(tmp_path / "storage"))
        mesh.add_drivers("second", "offline")
        mesh.stop("offline")
        wait_for(lambda: mesh.list_drivers()["offline"].role == "offline")
        mesh.start_nodes("desk")
        users = [mesh.login(name) for name in ("ada", "bob")]
        clients = [mesh.dask_client(user, set_as_default=False) for user in users]
        assert mesh.list_drivers()["second"].schedulers == 1
        release, old_keys = mesh.shared / "release", read_keys("driver")
        futures = [client.submit(make_task(mesh.shared), str(index)) for index, client in enumerate(clients)]
        wait_for(lambda: len(list(mesh.shared.glob("*.starts"))) == 2, "the tasks to start")

        run_ca(mesh.get_home("second"), "rotate")
        for user in users:
            DriverClient(user).status()
        wait_for(lambda: not get_pending(mesh), "all members to switch")
        run_ca(mesh.home, "retire", "--yes")
        new_keys = read_keys("driver")
        assert old_keys[0] not in new_keys[0]
        wait_for(lambda: read_keys("second") == new_keys, "the follower to switch")
        wait_for(lambda: get_admin("second").status())
        release.touch()
        assert [future.result(timeout=60) for future in futures] == ["0", "1"]
        assert [file.read_text() for file in mesh.shared.glob("*.starts")] == ["x", "x"]
        assert len(mesh.events("scheduler-started")) == 2
        assert not mesh.events("worker-left")
        for client in clients:
            client.close()

        # The driver that has missed both steps is the only candidate.
        mesh.terminate(["driver", "second"])
        assert read_keys("offline") == old_keys
        mesh.launch_driver("offline")
        assert mesh.find_leader() == "offline"
        assert read_keys("offline") == new_keys
        mesh.wait_for_nodes("desk")

        # A follower also catches up if it has missed both steps.
        run_ca(mesh.get_home("offline"), "rotate")
        # The users' cluster objects poll the driver, so they may switch too.
        wait_for(lambda: get_pending(mesh) <= {"ada", "bob"}, "the node to switch")
        run_ca(mesh.get_home("offline"), "retire", "--yes")
        mesh.start_driver()
        mesh.wait_for_drivers("driver")
        assert mesh.list_drivers()["driver"].role == "follower"
        assert read_keys("driver") == read_keys("offline") != new_keys

        mesh.add_drivers("new")
        assert read_keys("new") == read_keys("offline")
