"""Fixtures for tests on a real mesh."""

from __future__ import annotations

import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from computemesh.node_agent.control_server import send_command
from computemesh.testing import MeshHarness, wait_for
from tests.directories import REPOSITORY, make_accessible


def wait_for_file(file: str, timeout: float = 300) -> str:
    """Block a task until `file` exists, for at most `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while not Path(file).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return file


def warns(release_file: str) -> None:
    """Print a line, issue a warning and wait for `release_file`."""
    print("half way")
    warnings.warn("mind the gap", stacklevel=1)
    wait_for_file(release_file)


def new_cluster(directory: Path, harness_type: type[MeshHarness] = MeshHarness, **options: Any) -> MeshHarness:
    """Return a harness in one of pytest's directories. Its workers can import the task functions of these tests."""
    make_accessible(directory)
    return harness_type(directory, environment={"PYTHONPATH": str(REPOSITORY)}, **options)


def wait_for_new_worker(cluster: MeshHarness, name: str, previous: str) -> None:
    """Wait until a node accepts tasks at another address. The driver lists a killed worker for some more seconds."""
    wait_for(lambda: cluster.worker_address(name) not in ("", previous), f"a new worker on {name}")


def restore_nodes(cluster: MeshHarness, *names: str) -> None:
    """Make nodes accept tasks again after an earlier test has stopped, paused or cordoned them."""
    for name in names:
        if cluster.node(name)["cordoned"]:
            cluster.api.post(f"/v1/nodes/{name}/uncordon")
        if name in cluster.processes:
            send_command(cluster.get_home(name) / "node", "resume")
        else:
            # The driver lists a killed agent as alive until it sees the closed connection.
            wait_for(lambda name=name: cluster.node(name)["health"] != "alive", f"{name} to be offline")
            cluster.start_node(name)
    cluster.wait_for_nodes(*names)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MeshHarness]:
    """A running driver without nodes, for one test."""
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver()
        yield cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    """A mesh with two nodes, shared by the tests of one file."""
    with new_cluster(tmp_path_factory.mktemp("mesh")) as cluster:
        cluster.start_driver()
        cluster.start_nodes("desk", "rack")
        yield cluster
