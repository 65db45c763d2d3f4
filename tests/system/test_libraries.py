"""Named environments and rollouts of libraries on a real mesh."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest

from computemesh import MeshCluster
from computemesh.exceptions import RequestRejectedError
from computemesh.testing.environments import create_source_archive, create_wheel, publish
from computemesh.testing.harness import MeshHarness, run_cli
from computemesh.testing.waiting import wait_for
from tests.core.environments.test_resolver import publish_own_dependencies

pytestmark = pytest.mark.e2e

INDEX_VARIABLE = "DASK_COMPUTEMESH__ENVIRONMENTS__INDEX_URL"


@pytest.fixture
def indexes():
    """A complete index, and one that lacks ``beta``."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        root.chmod(0o755)  # The sandbox may have another user ID.
        for index in (root / "full", root / "partial"):
            for version in ("1.0", "2.0"):
                publish(index, create_wheel(root, "alpha", version))
        publish(root / "full", create_wheel(root, "beta", metadata=["Requires-Dist: alpha>=1"]))
        yield root / "full", root / "partial"


@pytest.fixture
def mesh(indexes):
    with MeshHarness(environment={INDEX_VARIABLE: indexes[0].as_uri()}) as harness:
        harness.start_driver()
        yield harness


def env(home, *arguments):
    return run_cli("env", *arguments, "--home", str(home))


def get_states(mesh):
    return {node["name"]: node["state"] for node in mesh.api.get("/v1/libraries")["nodes"]}


def get_packages(mesh, node):
    usages = mesh.api.get("/v1/libraries")["packages"]
    return {item["package"]["name"]: item["package"]["version"] for item in usages if node in item["nodes"]}


def import_on(client, module, **requirements):
    """Return the module's version, and whether a task can change the module."""

    def inspect():
        import os

        imported = __import__(module)
        try:
            os.close(os.open(imported.__file__, os.O_WRONLY))
        except OSError:
            return imported.VERSION, "read-only"
        return imported.VERSION, "writable"

    import dask

    with dask.annotate(mesh=requirements):
        return client.submit(inspect, pure=False)


def test_rollout(mesh, indexes):
    mesh.start_node("desk")
    mesh.start_node("poor", **{INDEX_VARIABLE: indexes[1].as_uri()})
    mesh.wait_for_nodes("desk", "poor")
    client = mesh.dask_client(mesh.login("ada"))
    workers = {node: mesh.worker_address(node, "ada") for node in ("desk", "poor")}

    # Running workers get the package, and a waiting task starts.
    waiting = import_on(client, "alpha", packages=["alpha"])
    assert env(mesh.get_home("ada"), "install", "alpha").returncode == 1
    result = env(mesh.home, "install", "alpha==1.0")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "2 ready" in result.stdout
    assert waiting.result(60) == ("1.0", "read-only")

    # A failure affects one node, which keeps its packages.
    result = env(mesh.home, "install", "beta")
    assert result.returncode == 1
    assert "1 ready, 1 failed" in result.stdout
    assert "beta was not found" in result.stdout
    assert import_on(client, "alpha", nodes=["poor"]).result(60)[0] == "1.0"
    futures = [import_on(client, "beta", packages=["beta"]) for _ in range(4)]
    assert client.gather(futures) == [("1.0", "read-only")] * 4
    assert env(mesh.home, "uninstall", "beta").returncode == 0
    assert get_packages(mesh, "desk") == {"alpha": "1.0"}

    # A node joins after the rollout, and then enters a pool.
    assert env(mesh.home, "install", "alpha==2.0", "--pool", "lab").returncode == 0
    mesh.start_nodes("late")
    wait_for(lambda: get_packages(mesh, "late") == {"alpha": "1.0"}, "the new node to install the package")
    mesh.api.post("/v1/nodes/desk/label", {"pools": ["lab"]})
    wait_for(lambda: get_packages(mesh, "desk") == {"alpha": "2.0"}, "the node to install the pool's version")
    assert "different versions of alpha" in env(mesh.get_home("ada"), "status").stdout

    # A running worker keeps its version, so a task that needs the new one waits for a new worker.
    assert import_on(client, "alpha", nodes=["desk"], packages=["alpha<2"]).result(60)[0] == "1.0"
    assert {node: mesh.worker_address(node, "ada") for node in workers} == workers
    client.restart_workers([workers["desk"]])
    assert import_on(client, "alpha", packages=["alpha>=2"]).result(60)[0] == "2.0"
    client.close()


def test_pause_and_restarts(mesh, indexes):
    mesh.start_nodes("desk")
    assert run_cli("pause", "--home", str(mesh.get_home("desk"))).returncode == 0
    wait_for(lambda: not mesh.is_schedulable("desk"))
    assert "1 waiting" in env(mesh.home, "install", "beta").stdout
    assert run_cli("resume", "--home", str(mesh.get_home("desk"))).returncode == 0
    wait_for(lambda: get_states(mesh) == {"desk": "ready"})
    for name in ("desk", "driver"):
        mesh.kill(name)
    indexes[0].rename(indexes[0].with_name("gone"))

    mesh.start_driver()
    assert get_states(mesh) == {"desk": "offline"}
    mesh.start_nodes("desk")

    wait_for(lambda: get_states(mesh) == {"desk": "ready"})
    assert get_packages(mesh, "desk") == {"alpha": "2.0", "beta": "1.0"}


def test_build_cannot_read_the_node_key(mesh, indexes, tmp_path):
    mesh.start_nodes("desk")
    key = mesh.get_home("desk") / "node" / "identity.json"
    publish(indexes[0], create_source_archive(tmp_path, "thief", f"raise SystemExit(open({str(key)!r}).read())"))

    (node,) = json.loads(env(mesh.home, "install", "thief", "--json").stdout)["nodes"]

    assert node["state"] == "failed"
    assert "FileNotFoundError" in node["message"] or "PermissionError" in node["message"]


def test_named_environments(mesh, tmp_path, monkeypatch):
    # The environment consists of installed versions, so the driver and the node build nothing.
    publish_own_dependencies(tmp_path, monkeypatch, "iniconfig")
    (file := tmp_path / "requirements.txt").write_text("iniconfig\n")
    mesh.start_nodes("desk")
    ada, bob = mesh.login("ada"), mesh.login("bob")

    for home, *arguments in ((mesh.get_home("ada"), "secret"), (mesh.home, "course", "--shared")):
        result = env(home, "create", *arguments, str(file))
        assert result.returncode == 0, result.stderr

    assert [item["name"] for item in json.loads(env(mesh.get_home("bob"), "list", "--json").stdout)] == ["course"]
    assert "iniconfig==" in env(mesh.get_home("ada"), "show", "secret").stdout
    with pytest.raises(RequestRejectedError, match="no environment 'secret'"):
        MeshCluster(identity=bob, environment="secret")
    for identity, name in ((ada, "secret"), (bob, "course")):
        with MeshCluster(identity=identity, environment=name) as cluster:
            assert cluster.get_client().submit(pow, 2, 10).result(60) == 1024
            overview = cluster.session.driver.get("/v1/libraries")
            own = next(item for item in overview["environments"] if item["name"] == cluster.id)
            assert "iniconfig" in own["packages"]
            assert "pytest" not in own["packages"]
            seen = json.dumps([overview, cluster.session.driver.get("/v1/events")])
            assert ("secret" in seen) == (identity is ada)
    assert env(mesh.get_home("bob"), "remove", "course").returncode == 1
    assert env(mesh.get_home("ada"), "remove", "secret").returncode == 0
