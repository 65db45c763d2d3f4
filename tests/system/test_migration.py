"""Live migration and snapshot restore of running cells and tasks on a virtual LAN."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from computemesh.node_agent.control_server import send_command
from computemesh.node_agent.migration import MigrationError, self_test
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.system.conftest import new_cluster, restore_nodes
from tests.system.hosts import require_virtual_network
from tests.system.kernels import get_variables

pytestmark = pytest.mark.criu


NODES = ("one", "two", "three")
CELL = """
import os, socket, time
from pathlib import Path
import numpy as np
server = socket.create_server(("127.0.0.1", 0))
random, total, line = np.random.default_rng(7), 0.0, 0
with open("lines.txt", "w") as file:
    while not Path(release_file).exists():
        line, total = line + 1, total + random.random()
        print("line", line)
        print(line, file=file)
        time.sleep(0.01)
with socket.create_connection(server.getsockname()) as client:
    assert server.accept()[0].getpeername() == client.getsockname(), "the listening socket must survive"
(line, total, len(Path("lines.txt").read_text().split()), os.environ["COMPUTEMESH_NODE"])
"""
NOTEBOOK = f"""
import json, sys
import computemesh as mesh
release_file, options = sys.argv[1:]
print("result:", json.dumps(mesh.run({CELL!r}, options)))
"""

DASK_SCRIPT = """
import os, sys, time
from pathlib import Path
import computemesh, dask

def work(release_file):
    steps = 0
    while not Path(release_file).exists():
        steps += 1
        Path(release_file + ".step").write_text(str(steps))
        os.replace(release_file + ".step", release_file + ".steps")
        time.sleep(0.01)
    return steps, os.environ["COMPUTEMESH_NODE"]

client = computemesh.connect().client
task = dask.delayed(work)(sys.argv[1], dask_key_name="plain")
with dask.annotate(workers=[sys.argv[2]], allow_other_workers=True):
    print("result:", *client.compute(task).result())
"""


@pytest.fixture(scope="module")
def lan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    directory = tmp_path_factory.mktemp("migrate")
    with require_virtual_network() as network:
        try:
            self_test.run(select_sandbox(directory / "self-test", 1 << 30))
        except MigrationError as error:
            pytest.skip(str(error))
        with new_cluster(directory, hosts=network.add_lan("driver", *NODES)) as lan:
            lan.start_driver()
            lan.start_nodes(*NODES)
            yield lan


@pytest.fixture(autouse=True)
def running_nodes(lan: MeshHarness) -> None:
    restore_nodes(lan, *NODES)
    wait_for(lambda: all(node["accepts_migrations"] for node in lan.api.nodes()), "all nodes to support migration")


def event_data(lan: MeshHarness, kind: str) -> list[dict[str, Any]]:
    return [event["data"] for event in lan.events(kind)]


def get_migrations(lan: MeshHarness, key: str) -> list[dict[str, Any]]:
    """Return a task's completed migrations, and assert that none failed."""
    assert key not in [event["key"] for event in event_data(lan, "migration-failed")]
    return [event for event in event_data(lan, "migration-completed") if event["key"] == key]


def start_cell(lan: MeshHarness, name: str, options: str) -> tuple[Path, Path, subprocess.Popen[bytes]]:
    """Start the cell. Return its release file, its output file and the client process."""
    release_file, output = lan.shared / f"{name}.release", lan.directory / f"{name}.out"
    with output.open("w") as out:
        notebook = subprocess.Popen(
            [*lan.python("driver"), "-c", NOTEBOOK, str(release_file), options],
            stdout=out,
            env={**os.environ, HOME_VARIABLE: str(lan.home), "PYTHONUNBUFFERED": "1"},
        )
    return release_file, output, notebook


def verify_output(output: Path) -> str:
    """Assert that no output or work was lost or duplicated. Return the node on which the cell started."""
    *lines, result = output.read_text().splitlines()
    count, total, file_lines, first_node = json.loads(result.removeprefix("result: "))
    assert lines == [f"line {number + 1}" for number in range(count)]
    assert file_lines == count
    random, expected = np.random.default_rng(7), 0.0
    for _ in range(count):
        expected += random.random()
    assert total == expected
    return str(first_node)


def test_snapshot_restore_after_node_failure(lan: MeshHarness):
    release_file, output, notebook = start_cell(lan, "snapshot", "--checkpoint 2")
    try:
        wait_for(lambda: "line 20\n" in output.read_text(), "the cell's first lines")
        placement = lan.api.get("/v1/placements?count=1")[0]
        first = placement["node"]
        stores = [lan.directory / name / "node" / "snapshots" for name in NODES]
        wait_for(
            lambda: sum(bool(list(path.glob("*/m-*/*/*/index"))) for path in stores) == 2, "a snapshot and its replica"
        )
        lan.hosts[first].unplug()
        wait_for(lambda: event_data(lan, "checkpoint-restored"), "the snapshot to be restored")
        previous = len(output.read_text())
        wait_for(lambda: len(output.read_text()) > previous + 100, "output from the new node")
        release_file.touch()
        assert notebook.wait(DEFAULT_TIMEOUT) == 0
    finally:
        for name in NODES:
            lan.hosts[name].plug_in()
        notebook.kill()
        notebook.wait()
    assert verify_output(output) == first
    lost, succeeded = lan.api.post("/v1/task", {"key": placement["key"]})["attempts"]
    assert (lost["node"], lost["recovery"]) == (first, "resumed from a process snapshot")
    assert 0 < lost["time_lost"] < lost["seconds"] + 1
    assert succeeded["node"] != first
    wait_for(lambda: not [path for store in stores for path in store.glob("*/*")], "the snapshots to be deleted")
    lan.wait_for_nodes(first)


def test_policy_makes_dask_task_migratable(lan: MeshHarness):
    result = run_cli("policy", "set", "migratable", "yes", "--home", str(lan.directory / "two"))
    assert result.returncode == 0, result.stderr
    wait_for(lambda: event_data(lan, "policy-changed"), "the agent to reload the policy")
    release_file = lan.shared / "plain.release"
    steps = Path(f"{release_file}.steps")
    notebook = subprocess.Popen(
        [*lan.python("driver"), "-c", DASK_SCRIPT, str(release_file), "two"],
        stdout=subprocess.PIPE, text=True, env={**os.environ, HOME_VARIABLE: str(lan.home)},
    )  # fmt: skip
    try:
        wait_for(steps.exists, "the first step")
        lan.api.post("/v1/nodes/two/drain", {"timeout": 60}, timeout=70)
        wait_for(lambda: get_migrations(lan, "plain"), "the migration")
        previous = int(steps.read_text())
        wait_for(lambda: int(steps.read_text()) > previous, "progress on the new node")
        release_file.touch()
        assert notebook.communicate(timeout=DEFAULT_TIMEOUT)[0].split() == ["result:", steps.read_text(), "two"]
    finally:
        notebook.kill()
        notebook.wait()
        (lan.get_home("two") / "policy.toml").write_text("")
        lan.api.post("/v1/nodes/two/uncordon")
    lan.wait_for_nodes("two")


@pytest.mark.component
def test_cell_migrates_twice(lan: MeshHarness):
    release_file, output, notebook = start_cell(lan, "migrate", "--migrate")
    try:
        wait_for(lambda: "line 20\n" in output.read_text(), "the cell's first lines")
        placement = lan.api.get("/v1/placements?count=1")[0]
        first, key = placement["node"], placement["key"]
        lan.api.post(f"/v1/nodes/{first}/drain", {"timeout": 60}, timeout=70)
        wait_for(lambda: get_migrations(lan, key), "the first migration")
        lan.kill(first)
        second = get_migrations(lan, key)[0]["to"]
        previous = len(output.read_text())
        wait_for(lambda: len(output.read_text()) > previous + 100, "output from the new node")
        paused = run_cli("pause", "--home", str(lan.directory / second))
        assert paused.returncode == 0, paused.stderr
        wait_for(lambda: len(get_migrations(lan, key)) == 2, "the second migration")
        third = get_migrations(lan, key)[1]["to"]
        # The other nodes are dead or paused, so a third migration is rejected.
        command = ["-m", "computemesh", "migrate", key, "--home", str(lan.home)]
        refused = subprocess.run([*lan.python("driver"), *command], capture_output=True, text=True, check=False)
        assert refused.returncode == 1
        assert "No other node can take" in refused.stderr
        release_file.touch()
        assert notebook.wait(DEFAULT_TIMEOUT) == 0
    finally:
        notebook.kill()
        notebook.wait()
    assert verify_output(output) == first
    assert {first, second, third} == set(NODES)
    task = lan.api.post("/v1/task", {"key": key})
    assert [(row["node"], row["outcome"]) for row in task["attempts"]] == [
        (first, "migrated"),
        (second, "migrated"),
        (third, "succeeded"),
    ]


WORKSPACE_SCRIPT = """
import os, sys, time
from pathlib import Path
import computemesh as mesh

@mesh.task(migrate=True)
def work(shared):
    def wait(name):
        while not Path(shared, name).exists():
            time.sleep(0.01)
    token = os.urandom(8).hex()
    Path("before.txt").write_text(token)
    wait("workspace.migrated")
    Path("after.txt").write_text(token + Path("in.txt").read_text())
    with open("open.txt", "w") as file:
        file.write(token)
        Path(shared, "workspace.open").touch()
        wait("workspace.refused")

work.submit(sys.argv[1]).result()
"""


def test_migration_with_workspace(lan: MeshHarness, tmp_path: Path):
    (tmp_path / "in.txt").write_text(" input")
    lan.login("alice")
    command = [*lan.python("driver"), "-c", WORKSPACE_SCRIPT, str(lan.shared)]
    with subprocess.Popen(command, cwd=tmp_path, env={**os.environ, **get_variables(lan.get_home("alice"))}) as client:
        try:
            wait_for(lambda: (tmp_path / "before.txt").exists() or client.poll() is not None, "the first file")
            token = (tmp_path / "before.txt").read_text()
            placement = lan.api.get("/v1/placements?count=1")[0]
            lan.api.post(f"/v1/nodes/{placement['node']}/drain", {"timeout": DEFAULT_TIMEOUT}, timeout=DEFAULT_TIMEOUT)
            wait_for(lambda: get_migrations(lan, placement["key"]), "the migration")
            target = lan.get_home(lan.api.post("/v1/task", {"key": placement["key"]})["attempts"][-1]["node"]) / "node"
            (lan.shared / "workspace.migrated").touch()
            wait_for((lan.shared / "workspace.open").exists, "the open file")
            assert (tmp_path / "after.txt").read_text() == f"{token} input"
            send_command(target, "pause")
            wait_for(lambda: f"workspace file {tmp_path}/open.txt open" in str(lan.events()), "the refusal")
            wait_for(lambda: (tmp_path / "before.txt").read_text() != token, "the restart on another node")
            (lan.shared / "workspace.refused").touch()
            assert client.wait(DEFAULT_TIMEOUT) == 0
        finally:
            client.kill()
    assert (tmp_path / "open.txt").read_text() == (tmp_path / "before.txt").read_text()
