"""A cell that prints and computes goes from machine to machine while it runs, and outlives one from which it could not
leave: real hosts, real mesh, real processes."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from computemesh.node_agent.migration import MigrationError, self_test
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.system.conftest import new_cluster, restore_nodes
from tests.system.hosts import wired

pytestmark = pytest.mark.criu


NODES = ("one", "two", "three")
CELL = """
import os, socket, time
from pathlib import Path
import numpy as np
server = socket.create_server(("127.0.0.1", 0))
random, total, line = np.random.default_rng(7), 0.0, 0
with open("kept", "w") as kept:
    while not Path(gate).exists():
        line, total = line + 1, total + random.random()
        print("line", line)
        print(line, file=kept)
        time.sleep(0.01)
with socket.create_connection(server.getsockname()) as client:
    assert server.accept()[0].getpeername() == client.getsockname(), "it listens on each machine"
(line, total, len(Path("kept").read_text().split()), os.environ["COMPUTEMESH_NODE"])
"""
NOTEBOOK = f"""
import json, sys
import computemesh as mesh
gate, options = sys.argv[1:]
print("came to", json.dumps(mesh.run({CELL!r}, options)))
"""

PLAIN = """
import os, sys, time
from pathlib import Path
import computemesh, dask

def work(gate):
    steps = 0
    while not Path(gate).exists():
        steps += 1
        Path(gate + ".step").write_text(str(steps))
        os.replace(gate + ".step", gate + ".steps")
        time.sleep(0.01)
    return steps, os.environ["COMPUTEMESH_NODE"]

client = computemesh.connect().client
task = dask.delayed(work)(sys.argv[1], dask_key_name="plain")
with dask.annotate(workers=[sys.argv[2]], allow_other_workers=True):
    print("came to", *client.compute(task).result())
"""


@pytest.fixture(scope="module")
def lan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    folder = tmp_path_factory.mktemp("moves")
    with wired() as wiring:
        try:
            self_test.run(select_sandbox(folder / "trial", 1 << 30))
        except MigrationError as error:
            pytest.skip(str(error))
        with new_cluster(folder, hosts=wiring.add_lan("driver", *NODES)) as lan:
            lan.start_driver()
            lan.start_nodes(*NODES)
            yield lan


@pytest.fixture(autouse=True)
def running_nodes(lan: MeshHarness) -> None:
    restore_nodes(lan, *NODES)
    wait_for(lambda: all(node["accepts_migrations"] for node in lan.api.nodes()), "all nodes to support migration")


def told(lan: MeshHarness, kind: str) -> list[dict[str, Any]]:
    """Return what events of a kind tell."""
    return [event["data"] for event in lan.events(kind)]


def moves(lan: MeshHarness, key: str) -> list[dict[str, Any]]:
    """Return a task's moves so far."""
    assert key not in [each["key"] for each in told(lan, "migration-failed")]
    return [each for each in told(lan, "migration-completed") if each["key"] == key]


def begins(lan: MeshHarness, name: str, options: str) -> tuple[Path, Path, subprocess.Popen[bytes]]:
    """Run the cell; return the gate that ends it, what it says, and the notebook."""
    gate, said = lan.shared / f"{name}.gate", lan.directory / f"{name}.said"
    with said.open("w") as out:
        notebook = subprocess.Popen(
            [*lan.python("driver"), "-c", NOTEBOOK, str(gate), options],
            stdout=out,
            env={**os.environ, HOME_VARIABLE: str(lan.home), "PYTHONUNBUFFERED": "1"},
        )
    return gate, said, notebook


def came_to(said: Path) -> str:
    """Check that nothing of what a cell said and did is lost or twice; return where it began."""
    *lines, result = said.read_text().splitlines()
    count, total, kept, began = json.loads(result.removeprefix("came to "))
    assert lines == [f"line {number + 1}" for number in range(count)]
    assert kept == count
    random, right = np.random.default_rng(7), 0.0
    for _ in range(count):
        right += random.random()
    assert total == right
    return str(began)


def test_a_cell_whose_machine_falls_silent_goes_on_from_its_image(lan: MeshHarness):
    gate, said, notebook = begins(lan, "silent", "--checkpoint 2")
    try:
        wait_for(lambda: "line 20\n" in said.read_text(), "the cell's first lines")
        placed = lan.api.get("/v1/placements?count=1")[0]
        first = placed["node"]
        images = [lan.directory / name / "node" / "images" for name in NODES]
        wait_for(lambda: sum(bool(list(each.glob("m-*/*/*/index"))) for each in images) == 2, "an image and its copy")
        lan.hosts[first].unplug()
        wait_for(lambda: told(lan, "checkpoint-restored"), "that it goes on from its image")
        known = len(said.read_text())
        wait_for(lambda: len(said.read_text()) > known + 100, "its words from elsewhere")
        gate.touch()
        assert notebook.wait(DEFAULT_TIMEOUT) == 0
    finally:
        for name in NODES:
            lan.hosts[name].plug_in()
        notebook.kill()
        notebook.wait()
    assert came_to(said) == first
    lost, won = lan.api.post("/v1/task", {"key": placed["key"]})["attempts"]
    assert (lost["node"], lost["recovery"]) == (first, "went on from a process snapshot")
    assert 0 < lost["time_lost"] < lost["seconds"] + 1
    assert won["node"] != first
    wait_for(lambda: not [each for image in images for each in image.glob("*")], "no image of a task that is done")
    lan.wait_for_nodes(first)


def test_a_plain_task_leaves_a_machine_whose_policy_wants_all_to(lan: MeshHarness):
    set_so = run_cli("policy", "set", "migratable", "yes", "--home", str(lan.directory / "two"))
    assert set_so.returncode == 0, set_so.stderr
    wait_for(lambda: told(lan, "policy-changed"), "that its agent has read it")
    gate = lan.shared / "plain.gate"
    steps = Path(f"{gate}.steps")
    notebook = subprocess.Popen(
        [*lan.python("driver"), "-c", PLAIN, str(gate), "two"],
        stdout=subprocess.PIPE, text=True, env={**os.environ, HOME_VARIABLE: str(lan.home)},
    )  # fmt: skip
    try:
        wait_for(steps.exists, "its first step")
        lan.api.post("/v1/nodes/two/drain", {"timeout": 60}, timeout=70)
        wait_for(lambda: moves(lan, "plain"), "its move")
        known = int(steps.read_text())
        wait_for(lambda: int(steps.read_text()) > known, "that it goes on there")
        gate.touch()
        assert notebook.communicate(timeout=DEFAULT_TIMEOUT)[0].split() == ["came", "to", steps.read_text(), "two"]
    finally:
        notebook.kill()
        notebook.wait()
        (lan.get_home("two") / "policy.toml").write_text("")
        lan.api.post("/v1/nodes/two/uncordon")
    lan.wait_for_nodes("two")


@pytest.mark.component
def test_a_cell_leaves_two_machines_while_it_runs_and_nothing_of_it_is_lost_or_twice(lan: MeshHarness):
    gate, said, notebook = begins(lan, "moves", "--migrate")
    try:
        wait_for(lambda: "line 20\n" in said.read_text(), "the cell's first lines")
        placed = lan.api.get("/v1/placements?count=1")[0]
        first, key = placed["node"], placed["key"]
        lan.api.post(f"/v1/nodes/{first}/drain", {"timeout": 60}, timeout=70)
        wait_for(lambda: moves(lan, key), "its first move")
        lan.kill(first)
        second = moves(lan, key)[0]["to"]
        known = len(said.read_text())
        wait_for(lambda: len(said.read_text()) > known + 100, "its words from there")
        paused = run_cli("pause", "--home", str(lan.directory / second))
        assert paused.returncode == 0, paused.stderr
        wait_for(lambda: len(moves(lan, key)) == 2, "its second move")
        third = moves(lan, key)[1]["to"]
        # All others are gone or paused; it stays, and says why.
        asked = ["-m", "computemesh", "migrate", key, "--home", str(lan.home)]
        refused = subprocess.run([*lan.python("driver"), *asked], capture_output=True, text=True, check=False)
        assert refused.returncode == 1
        assert "No other node can take" in refused.stderr
        gate.touch()
        assert notebook.wait(DEFAULT_TIMEOUT) == 0
    finally:
        notebook.kill()
        notebook.wait()
    assert came_to(said) == first
    assert {first, second, third} == set(NODES)
    task = lan.api.post("/v1/task", {"key": key})
    assert [(row["node"], row["outcome"]) for row in task["attempts"]] == [
        (first, "migrated"),
        (second, "migrated"),
        (third, "succeeded"),
    ]
