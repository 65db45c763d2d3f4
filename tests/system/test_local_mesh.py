"""`LocalMesh`, and the demo that is built on it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from distributed import Client
from distributed.system import MEMORY_LIMIT

import computemesh as mesh
from computemesh.exceptions import ConfigurationError
from computemesh.testing import ProcessExitedError, command_line, is_alive, wait_for
from tests.directories import REPOSITORY


def descendants() -> set[psutil.Process]:
    return set(psutil.Process().children(recursive=True))


@pytest.mark.e2e
def test_lifecycle():
    before = descendants()
    with mesh.LocalMesh(n_nodes=2) as cluster:
        client = cluster.get_client()
        assert mesh.submit(os.getenv, "COMPUTEMESH_NODE").result() in cluster.nodes == ["node-1", "node-2"]
        with Client(cluster, set_as_default=False) as second:
            assert second.submit(abs, -1).result() == 1
            assert "2 nodes" in second._repr_html_()

        processes = descendants() - before
        pids = {process.pid for process in processes}
        listening = [
            connection
            for connection in psutil.net_connections()
            if connection.pid in pids and connection.status == "LISTEN"
        ]
        assert {connection.laddr.ip for connection in listening} == {"127.0.0.1"}
        # A token would let another account on this machine join the mesh.
        assert not [command for command in map(command_line, processes) if "--token" in command]
        assert {log.stat().st_mode & 0o777 for log in cluster.home.parent.glob("*.log")} == {0o600}

        data = client.scatter("not recomputable", workers=["node-2"])
        cluster.scale(1)
        assert cluster.nodes == ["node-1"]
        assert data.result() == "not recomputable"
        with pytest.raises(ConfigurationError, match="No running node is named 'node-2'"):
            cluster.kill_node("node-2")
    wait_for(lambda: not any(map(is_alive, processes)), "all processes to exit")
    assert client.status == "closed"
    assert "closed" in client._repr_html_()
    assert "No scheduler connected" in second._repr_html_()
    assert not cluster.home.parent.exists()
    with pytest.raises(ConfigurationError, match="closed"):
        cluster.get_client()


@pytest.mark.e2e
def test_client_controls_cluster(recwarn):
    with mesh.LocalMesh(n_nodes=0) as cluster:
        with cluster.get_client() as client:
            assert client.cluster is cluster
        future = mesh.submit(abs, -1)  # Reopens the connection.
        client = cluster.get_client()
        client.cluster.scale(1)
        assert future.result() == 1
        client.shutdown()
        assert client.status == cluster.status.name == "closed"
        assert not cluster.home.parent.exists()
    assert not [warning for warning in recwarn if "never awaited" in str(warning.message)]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"n_nodes": -1}, "n_nodes=-1"),
        ({"n_nodes": "3"}, "n_nodes='3'"),
        ({"threads_per_node": 0}, "threads_per_node=0"),
        ({"memory_limit": "lots"}, "memory_limit='lots'"),
        ({"memory_limit": "auto", "n_nodes": 10**6}, "memory_limit='auto'"),
        ({"memory_limit": 2}, "memory_limit=2"),
        ({"shared_directories": "/no/such/directory"}, "/no/such/directory does not exist"),
    ],
)
def test_invalid_parameters(options, message):
    with pytest.raises(ConfigurationError, match=message):
        mesh.LocalMesh(**options)


@pytest.mark.e2e
def test_process_failures(monkeypatch):
    with mesh.LocalMesh(n_nodes=1) as cluster:
        cluster._harness.processes["node-1"].terminate()
        wait_for(lambda: not cluster.nodes, "the agent to exit")
        monkeypatch.setenv("DASK_COMPUTEMESH__AGENT__SAMPLE_INTERVAL", "often")
        with pytest.raises(ProcessExitedError, match="often"):
            cluster.scale(n=1)
        assert "0 nodes" in repr(cluster)
        cluster._harness.stop("driver")
        assert "driver unreachable" in repr(cluster)


def test_failed_start_reports_log(monkeypatch):
    monkeypatch.setenv("DASK_COMPUTEMESH__POOLS__NIGHT", "often")  # Only the driver parses pool rules.
    before = descendants()
    with pytest.raises(ProcessExitedError, match="often"):
        mesh.LocalMesh()
    assert descendants() <= before


@pytest.mark.e2e
def test_demo_without_sandbox(tmp_path: Path, monkeypatch):
    for component in ("AGENT", "DRIVER"):
        monkeypatch.setenv(f"DASK_COMPUTEMESH__{component}__SANDBOX", "off")
    shutil.copytree(REPOSITORY / "notebooks", tmp_path / "notebooks", ignore=shutil.ignore_patterns("data"))
    demo = subprocess.run([sys.executable, "notebooks/demo.py"], cwd=tmp_path, capture_output=True, text=True)
    assert demo.returncode == 0, demo.stdout + demo.stderr
    for expected in (
        "127.0.0.1",
        "unsandboxed",
        "can read and change your files",
        "Killed node-",
        "All 16 scores equal",
    ):
        assert expected in " ".join(demo.stdout.split())
    assert (tmp_path / ".demo" / "scores.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.e2e
@pytest.mark.parametrize("n_nodes", [1, 2])
def test_auto_memory_limit(n_nodes):
    with mesh.LocalMesh(n_nodes, memory_limit="auto") as cluster:
        workers = cluster.get_client().scheduler_info()["workers"].values()
        assert [worker["memory_limit"] for worker in workers] == [MEMORY_LIMIT // n_nodes] * n_nodes
