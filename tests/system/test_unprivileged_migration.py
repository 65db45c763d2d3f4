"""Live migration and snapshot restore on a mesh whose agents do not run as root."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from computemesh.net.api_client import enroll
from computemesh.node_agent.migration.helper.settings import user_directory
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.node_agent.migration.unprivileged_host import SHARED, Machine, start_host
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.criu


USER = 54323
TASKS = user_directory(USER).relative_to("/")
KEY = "5c" * 32
NODES = ("one", "two")
CELL = """
import time
from pathlib import Path
line = 0
while not Path(release_file).exists():
    line += 1
    print("line", line)
    time.sleep(0.01)
line
"""
NOTEBOOK = f"""
import json, sys
import computemesh as mesh
release_file, options = sys.argv[1:]
print("result:", json.dumps(mesh.run({CELL!r}, options)))
"""


class UnprivilegedMesh(MeshHarness):
    """A mesh whose agents run as an unprivileged user, each on its own simulated machine."""

    machines: dict[str, Machine]

    def python(self, name: str) -> list[str]:
        return self.machines[name].python(USER) if name in self.machines else super().python(name)

    def host_path(self, name: str, path: Path | str) -> Path:
        """Translate a path in a node's mount namespace to one that the test can access."""
        return Path(f"/proc/{self.machines[name].process.pid}/root{path}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UnprivilegedMesh]:
    directory = tmp_path_factory.mktemp("cluster")
    with ExitStack() as machines:
        cluster = new_cluster(directory, UnprivilegedMesh)
        cluster.machines = {}
        for name in NODES:
            (directory / f"machine-{name}").mkdir()
            cluster.machines[name] = machines.enter_context(start_host(directory / f"machine-{name}", USER, KEY))
        try:
            cluster.start_driver()
            for name in NODES:
                token = cluster.token()
                cluster.start_cli(
                    name, "join", cluster.address, "--token", token["token"], "--ca", token["ca"], "--name", name,
                    "--dedicated", "--threads", "1", "--memory", "1GB", "--plain-logs",
                    "--home", f"/home/{USER}/{name}",
                    HOME=f"/home/{USER}", DASK_COMPUTEMESH__AGENT__TASK_LIMITS__WRITE=repr([str(SHARED)]),
                )  # fmt: skip
            wait_for(
                lambda: [node.get("accepts_migrations") for node in cluster.api.nodes()] == [True, True],
                "both nodes to support migration",
            )
            cluster.wait_for_nodes(*NODES)
            yield cluster
        finally:
            cluster.close()


@contextmanager
def running_cell(cluster: UnprivilegedMesh, name: str, options: str) -> Iterator[tuple[str, Path]]:
    """Yield a running cell's key and output file. On exit, finish it and check for lost or duplicate output."""
    release_file, output = SHARED / name, cluster.directory / f"{name}.out"
    with output.open("w") as out:
        notebook = subprocess.Popen(
            [sys.executable, "-c", NOTEBOOK, str(release_file), options], stdout=out,
            env={**os.environ, HOME_VARIABLE: str(cluster.home), "PYTHONUNBUFFERED": "1"},
        )  # fmt: skip
    try:
        wait_for(lambda: "line 20\n" in output.read_text(), "the cell's first lines")
        yield cluster.api.get("/v1/placements?count=1")[0]["key"], output
        for node in cluster.machines:
            cluster.host_path(node, release_file).touch()
        assert notebook.wait(60) == 0
    finally:
        notebook.kill()
        notebook.wait()
    *lines, result = output.read_text().splitlines()
    assert lines == [f"line {number + 1}" for number in range(json.loads(result.removeprefix("result: ")))]


def test_migration(cluster: UnprivilegedMesh) -> None:
    with running_cell(cluster, "migrate", "--migrate") as (key, _):
        result = run_cli("migrate", key, "--home", str(cluster.home))
        assert result.returncode == 0, result.stderr


def test_worker_sees_only_own_task_directories(cluster: UnprivilegedMesh) -> None:
    def find_visible(paths: list[str]) -> list[str]:
        return [path for path in paths if os.access(path, os.F_OK)]

    token = cluster.token("user", "eve")
    eve = enroll(cluster.address, token["ca"], token["token"], cluster.directory / "eve" / "user", "eve")
    with running_cell(cluster, "victim", "--migrate") as (key, _), cluster.dask_client(eve) as client:
        node = get_attempts(cluster, key)[0]["node"]
        root, worker = cluster.host_path(node, "/"), cluster.worker_address(node, "eve")
        directories = {str(Path("/", path.relative_to(root))): path for path in root.glob(f"{TASKS}/*/tasks")}
        # Both workers run under the agent's user ID. Only the victim has a migratable process.
        unused = [name for name, path in directories.items() if not any(path.iterdir())]
        assert (len(directories), len(unused)) == (2, 1)
        assert client.run(find_visible, list(directories), workers=[worker]) == {worker: unused}
    for info in cluster.api.clusters():
        if info.user == "eve":
            cluster.api.stop_cluster(info.id)


def power_off(cluster: UnprivilegedMesh, name: str) -> None:
    """Kill a node's agent, its migration service and all their descendants."""
    agent, machine = cluster.processes.pop(name), cluster.machines.pop(name)
    roots = [psutil.Process(root.pid) for root in (agent, machine.process)]
    for process in [*roots, *(child for root in roots for child in root.children(recursive=True))]:
        with suppress(psutil.NoSuchProcess):  # It may have exited with its parent.
            process.kill()
    agent.wait()


def get_attempts(cluster: UnprivilegedMesh, key: str) -> list[dict[str, Any]]:
    attempts: list[dict[str, Any]] = cluster.api.post("/v1/task", {"key": key})["attempts"]
    return attempts


def test_snapshot_restore(cluster: UnprivilegedMesh) -> None:
    with running_cell(cluster, "snapshot", "--checkpoint 2") as (key, output):
        stores = [cluster.host_path(name, f"/home/{USER}/{name}/node/snapshots") for name in NODES]
        wait_for(lambda: all(list(store.glob("*/m-*/*/*/index")) for store in stores), "a snapshot and its replica")
        first = get_attempts(cluster, key)[0]["node"]
        power_off(cluster, first)
        wait_for(lambda: cluster.events("checkpoint-restored"), "the snapshot to be restored")
        previous = len(output.read_text())
        wait_for(lambda: len(output.read_text()) > previous + 100, "output from the new node")
    lost, succeeded = get_attempts(cluster, key)
    assert (lost["node"], lost["recovery"]) == (first, "resumed from a process snapshot")
    assert succeeded["node"] != first
