"""The main features on one real mesh, as an ordinary user. The nodes cannot import these tests."""

from __future__ import annotations

import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import dask.dataframe as dd
import nbformat
import pandas as pd
import pytest
from distributed import Client, Future
from nbclient import NotebookClient
from nbformat.v4 import new_code_cell, new_notebook

from computemesh.exceptions import AuthenticationError
from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import HOME_VARIABLE, find_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.directories import REPOSITORY
from tests.system.conftest import new_cluster

NODES = ("desk", "rack")


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("smoke")) as cluster:
        cluster.environment |= {"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
        cluster.start_driver()
        created = run_cli("token", "create", "--role", "user", "--name", "alice", "--home", str(cluster.home))
        login = run_cli(*created.stdout.split()[1:], "--home", str(cluster.get_home("alice")))
        assert login.returncode == 0, login.stderr
        yield cluster


@pytest.fixture
def cluster(shared_cluster: MeshHarness) -> MeshHarness:
    """The shared mesh, with any node that an earlier test killed running again."""
    shared_cluster.start_nodes(*(name for name in NODES if name not in shared_cluster.processes))
    shared_cluster.wait_for_nodes(*NODES)
    return shared_cluster


@pytest.fixture
def client(cluster: MeshHarness) -> Iterator[Client]:
    with cluster.dask_client(find_identity(cluster.get_home("alice"))) as client:
        client.wait_for_workers(len(NODES), timeout=90)
        yield client


@pytest.fixture
def environment(cluster: MeshHarness, tmp_path: Path) -> dict[str, str]:
    return {**os.environ, HOME_VARIABLE: str(cluster.get_home("alice")), "IPYTHONDIR": str(tmp_path / "ipython")}


class BlockedTask:
    """A running task that returns its node's name once it is released."""

    def __init__(self, client: Client, directory: Path) -> None:
        def block() -> str:
            node = os.environ["COMPUTEMESH_NODE"]
            (directory / f"{node}.{time.monotonic_ns()}.started").touch()
            while not (directory / "release").exists():
                time.sleep(0.02)
            return node

        self.directory = directory
        self.future: Future = client.submit(block, pure=False)
        (self.node,) = wait_for(self.starts, "the task to start")
        (self.other_node,) = set(NODES) - {self.node}

    def starts(self) -> list[str]:
        return [file.name.partition(".")[0] for file in self.directory.glob("*.started")]

    def release(self) -> str:
        (self.directory / "release").touch()
        return self.future.result(timeout=90)


@pytest.fixture
def task(cluster: MeshHarness, client: Client, request: pytest.FixtureRequest) -> Iterator[BlockedTask]:
    directory = cluster.shared / request.node.name
    directory.mkdir()
    directory.chmod(0o777)
    yield BlockedTask(client, directory)
    (directory / "release").touch()


def output_text(cell: nbformat.NotebookNode, kind: str) -> str:
    return "".join(
        output.get("text") or output.data["text/plain"] for output in cell.outputs if output.output_type == kind
    )


def test_nodes_are_listed(cluster: MeshHarness):
    listing = run_cli("nodes", "--home", str(cluster.get_home("alice")))
    assert all(name in listing.stdout for name in NODES), listing.stderr


def test_readme_snippets(cluster: MeshHarness, environment: dict[str, str], tmp_path: Path):
    snippets = re.findall(
        r"^```python\n(.*?)\n```", (REPOSITORY / "README.md").read_text("utf-8"), re.MULTILINE | re.DOTALL
    )
    checks = ["walk", "'computemesh' in client.cluster.scheduler.plugins"]
    checks.append("future = client.submit(abs, -1)\nfuture.result()\nmesh.why(future)")
    notebook = new_notebook(cells=[new_code_cell(source) for source in snippets + checks])
    NotebookClient(notebook, timeout=150, resources={"metadata": {"path": str(tmp_path)}}).execute(env=environment)

    _, walks, digits, why, array, local, _, walk, plugin, other_why = notebook.cells
    expected = [sum(rng.choice((-1, 1)) for _ in range(100_000)) for rng in map(random.Random, range(8))]
    assert output_text(walk, "execute_result") == str(expected)
    for seed, end in enumerate(expected):
        assert re.search(rf"\[(desk|rack)\] walk {seed} ends at {end}\n", output_text(walks, "stream"))
    for cell, value in ((digits, [7, 115, 1366]), (array, sum(range(1_000_000))), (local, 6)):
        assert output_text(cell, "execute_result") == cell.source.rpartition("# ")[2] == str(value)
    assert re.search("ran on (desk|rack)", output_text(why, "execute_result"))
    assert any("arange" in placement["key"] for placement in cluster.api.get("/v1/placements?count=1000"))
    assert output_text(plugin, "execute_result") == "True"
    assert re.match(r"abs-\w+ (ran on|is memory)", output_text(other_why, "execute_result")), (
        "the local cluster must know the task"
    )


def test_papermill_runs_on_node(environment: dict[str, str], tmp_path: Path):
    cells = [
        new_code_cell("n = 1", metadata={"tags": ["parameters"]}),
        new_code_cell("import os\nprint(os.environ['COMPUTEMESH_NODE'], n * 2)"),
    ]
    kernel = {"name": "python3", "display_name": "Python 3", "language": "python"}
    nbformat.write(new_notebook(cells=cells, metadata={"kernelspec": kernel}), tmp_path / "in.ipynb")
    command = [sys.executable, "-m", "papermill", "--engine", "mesh", "in.ipynb", "out.ipynb", "-p", "n", "21"]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    result = nbformat.read(tmp_path / "out.ipynb", as_version=4)
    assert output_text(result.cells[-1], "stream") in ("desk 42\n", "rack 42\n")


def test_parquet_on_shared_storage(cluster: MeshHarness, client: Client):
    directory = cluster.shared / "table"
    directory.mkdir()
    for part in range(3):
        pd.DataFrame({"x": range(10 * part, 10 * part + 10), "y": part}).to_parquet(directory / f"{part}.parquet")
    table = dd.read_parquet(directory)
    assert client.compute(table[table.y > 0].x.sum()).result(timeout=90) == sum(range(10, 30))


@pytest.mark.sandbox
@pytest.mark.component
def test_sandbox_hides_user_key(cluster: MeshHarness, client: Client):
    key = find_identity(cluster.get_home("alice")).key
    assert key.read_bytes()
    with pytest.raises((FileNotFoundError, PermissionError)):
        client.submit(Path.read_bytes, key).result(timeout=90)


def test_task_survives_owner_pause(cluster: MeshHarness, task: BlockedTask):
    home = str(cluster.get_home(task.node))
    run_cli("pause", "--home", home).check_returncode()
    try:
        wait_for(lambda: task.other_node in task.starts(), "the task to restart")
        assert task.release() == task.other_node
    finally:
        run_cli("resume", "--home", home).check_returncode()


def test_task_survives_driver_crash(cluster: MeshHarness, task: BlockedTask):
    cluster.stop("driver", signal.SIGKILL)
    cluster.start_driver()
    cluster.wait_for_nodes(*NODES)
    assert task.release() == task.node
    assert task.starts() == [task.node]


def test_revocation_disconnects_user(cluster: MeshHarness, client: Client):
    bob = cluster.login("bob")
    with cluster.dask_client(bob) as revoked:
        assert revoked.submit(abs, -1).result(timeout=90) == 1
        run_cli("revoke", "bob", "--home", str(cluster.home)).check_returncode()
        wait_for(lambda: revoked.status != "running", "the connection to close")
    with pytest.raises(AuthenticationError, match="revoked"):
        DriverClient(bob, rediscover=False).nodes()
    assert client.submit(abs, -2).result(timeout=90) == 2


def test_task_survives_node_failure(cluster: MeshHarness, task: BlockedTask):
    cluster.kill(task.node)
    # A killed worker can keep its connection open for a moment. A duplicate that finishes first records no failure.
    wait_for(lambda: not cluster.tree(task.node), "the node's processes to exit")
    assert task.release() == task.other_node
    failures = [failure["node"] for failure in cluster.api.get("/v1/failures") if failure["key"] == task.future.key]
    assert failures == [task.node]
