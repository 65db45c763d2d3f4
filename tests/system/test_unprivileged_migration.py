"""A cell moves between two machines' agents that are not root, as most people's are, and outlives one of them: a whole
mesh, real processes."""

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

from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.node_agent.migration.unprivileged_host import SHARED, Machine, start_host
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.criu


USER = 54323
KEY = "5c" * 32
NODES = ("one", "two")
CELL = """
import time
from pathlib import Path
line = 0
while not Path(gate).exists():
    line += 1
    print("line", line)
    time.sleep(0.01)
line
"""
NOTEBOOK = f"""
import json, sys
import computemesh as mesh
gate, options = sys.argv[1:]
print("came to", json.dumps(mesh.run({CELL!r}, options)))
"""


class Ordinary(MeshHarness):
    """A mesh whose nodes are agents of an ordinary user, each on a machine of its own."""

    machines: dict[str, Machine]

    def python(self, name: str) -> list[str]:
        return self.machines[name].python(USER) if name in self.machines else super().python(name)

    def seen(self, name: str, place: Path | str) -> Path:
        """Return where `place` on a node's machine is seen from here."""
        return Path(f"/proc/{self.machines[name].process.pid}/root{place}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ordinary]:
    folder = tmp_path_factory.mktemp("cluster")
    with ExitStack() as machines:
        cluster = new_cluster(folder, Ordinary)
        cluster.machines = {}
        for name in NODES:
            (folder / f"machine-{name}").mkdir()
            cluster.machines[name] = machines.enter_context(start_host(folder / f"machine-{name}", USER, KEY))
        try:
            cluster.start_driver()
            for name in NODES:
                made = cluster.token()
                cluster.start_cli(
                    name, "join", cluster.address, "--token", made["token"], "--ca", made["ca"], "--name", name,
                    "--dedicated", "--threads", "1", "--memory", "1GB", "--plain-logs", "--home", f"/home/{USER}/{name}",
                    HOME=f"/home/{USER}", DASK_COMPUTEMESH__AGENT__TASK_LIMITS__WRITE=repr([str(SHARED)]),
                )  # fmt: skip
            wait_for(
                lambda: [node.get("accepts_migrations") for node in cluster.api.nodes()] == [True, True], "carriers"
            )
            cluster.wait_for_nodes(*NODES)
            yield cluster
        finally:
            cluster.close()


@contextmanager
def cell(cluster: Ordinary, options: str) -> Iterator[tuple[str, Path]]:
    """Run the cell; yield its key, and what it says. At the end it may end, and nothing is lost or twice."""
    gate, said = SHARED / options.split()[0], cluster.directory / f"said{options.split()[0]}"
    with said.open("w") as out:
        notebook = subprocess.Popen(
            [sys.executable, "-c", NOTEBOOK, str(gate), options], stdout=out,
            env={**os.environ, HOME_VARIABLE: str(cluster.home), "PYTHONUNBUFFERED": "1"},
        )  # fmt: skip
    try:
        wait_for(lambda: "line 20\n" in said.read_text(), "the cell's first lines")
        yield cluster.api.get("/v1/placements?count=1")[0]["key"], said
        for name in cluster.machines:
            cluster.seen(name, gate).touch()
        assert notebook.wait(60) == 0
    finally:
        notebook.kill()
        notebook.wait()
    *lines, result = said.read_text().splitlines()
    assert lines == [f"line {number + 1}" for number in range(json.loads(result.removeprefix("came to ")))]


def test_a_running_cell_leaves_an_ordinary_users_machine(cluster: Ordinary) -> None:
    with cell(cluster, "--migrate") as (key, _):
        moved = run_cli("migrate", key, "--home", str(cluster.home))
        assert moved.returncode == 0, moved.stderr


def kill_all(cluster: Ordinary, name: str) -> None:
    """Take a machine its power: its agent, its service, and all below them."""
    agent, machine = cluster.processes.pop(name), cluster.machines.pop(name)
    both = [psutil.Process(each.pid) for each in (agent, machine.process)]
    for process in [*both, *(below for each in both for below in each.children(recursive=True))]:
        with suppress(psutil.NoSuchProcess):  # it went with the one before it
            process.kill()
    agent.wait()


def executions(cluster: Ordinary, key: str) -> list[dict[str, Any]]:
    """Return where a task has run, and what became of that."""
    found: list[dict[str, Any]] = cluster.api.post("/v1/task", {"key": key})["attempts"]
    return found


def test_a_running_cell_outlives_an_ordinary_users_machine(cluster: Ordinary) -> None:
    with cell(cluster, "--checkpoint 2") as (key, said):
        images = [cluster.seen(name, f"/home/{USER}/{name}/node/images") for name in NODES]
        wait_for(lambda: all(list(each.glob("m-*/*/*/index")) for each in images), "an image and its copy")
        first = executions(cluster, key)[0]["node"]
        kill_all(cluster, first)
        wait_for(lambda: cluster.events("checkpoint-restored"), "that it goes on from its image")
        known = len(said.read_text())
        wait_for(lambda: len(said.read_text()) > known + 100, "its words from elsewhere")
    lost, won = executions(cluster, key)
    assert (lost["node"], lost["recovery"]) == (first, "went on from a process snapshot")
    assert won["node"] != first
