"""Tasks make progress during partial network partitions."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import dask
import pytest

from computemesh.chaos.cluster import SETTINGS
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.relay import LinkConditions
from tests.system.conftest import new_cluster
from tests.system.hosts import require_virtual_network

pytestmark = pytest.mark.netns


TIMEOUT = 60
"""In seconds. Covers `COMM_TIMEOUT`, with a margin for a busy machine."""
COMM_TIMEOUT = "12s"
NODES = ("n1", "n2")


def block(directory: str) -> str:
    """Record the node, then wait for the release file."""
    node, start_time = os.environ["COMPUTEMESH_NODE"], time.monotonic()
    Path(directory, f"on-{node}").touch()
    while not Path(directory, "release").exists() and time.monotonic() - start_time < TIMEOUT:
        time.sleep(0.05)
    return node


def get_node_name(_data: object) -> str:
    return os.environ["COMPUTEMESH_NODE"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with (
        require_virtual_network() as network,
        new_cluster(tmp_path_factory.mktemp("lan"), hosts=network.add_lan("driver", *NODES)) as cluster,
    ):
        cluster.environment |= SETTINGS
        for limit in ("TCP", "CONNECT"):
            cluster.environment[f"DASK_DISTRIBUTED__COMM__TIMEOUTS__{limit}"] = COMM_TIMEOUT
        cluster.node_options += ("--threads", "2")
        cluster.start_driver()
        cluster.start_nodes(*NODES)
        yield cluster


@pytest.fixture
def directory(cluster: MeshHarness, request: pytest.FixtureRequest) -> Path:
    cluster.wait_for_nodes(*NODES)
    path = cluster.shared / request.node.name
    path.mkdir()
    path.chmod(0o777)
    return path


def wait_for_start(cluster: MeshHarness, directory: Path) -> str:
    """Return the node on which the task runs."""
    return wait_for(
        lambda: next((node for node in NODES if (directory / f"on-{node}").exists()), None), "the task to start"
    )


@pytest.mark.component
def test_worker_partitioned_from_scheduler(cluster: MeshHarness, directory: Path):
    with cluster.dask_client() as client:
        task = client.submit(block, str(directory), pure=False)
        first = wait_for_start(cluster, directory)
        (other,) = set(NODES) - {first}
        with cluster.hosts[first].degraded_link(LinkConditions(blocked_port=cluster.scheduler_port)):
            wait_for((directory / f"on-{other}").exists, "the task to start on the other node")
            (directory / "release").touch()
            assert task.result(timeout=TIMEOUT) == other


def test_agent_partitioned_from_driver(cluster: MeshHarness, directory: Path):
    with cluster.dask_client() as client:
        task = client.submit(block, str(directory), pure=False)
        first = wait_for_start(cluster, directory)
        with cluster.hosts[first].degraded_link(LinkConditions(blocked_port=cluster.port)):
            wait_for(lambda: not cluster.worker_address(first), "the driver to detect the partition")
            (directory / "release").touch()
            assert task.result(timeout=TIMEOUT) in NODES


def block_per_node(directory: str, name: str) -> str:
    """Record the attempt, then wait for this node's release file."""
    node, start_time = os.environ["COMPUTEMESH_NODE"], time.monotonic()
    Path(directory, f"{name}.{node}.{time.monotonic_ns()}").touch()
    while not Path(directory, f"release-{node}").exists() and time.monotonic() - start_time < TIMEOUT:
        time.sleep(0.05)
    return node


def test_tasks_reattach_after_suspend(cluster: MeshHarness, directory: Path):
    laptop, desk = NODES

    def attempt_nodes(name: str) -> list[str]:
        return sorted(file.name.split(".")[1] for file in directory.glob(f"{name}.*"))

    with cluster.dask_client() as client:
        wait_for(lambda: len(client.nthreads()) == len(NODES), "both workers")
        placement = {"workers": [laptop], "allow_other_workers": True, "pure": False}
        tasks = {"thread": client.submit(block_per_node, str(directory), "thread", **placement)}
        with dask.annotate(executor="process"):
            tasks["process"] = client.submit(block_per_node, str(directory), "process", **placement)
        wait_for(lambda: all(attempt_nodes(name) for name in tasks), "both tasks to start")
        cluster.hosts[laptop].unplug()
        cluster.signal_tree(laptop, signal.SIGSTOP)
        wait_for(lambda: len(client.scheduler_info(-1)["workers"]) == 1, "the scheduler to remove the laptop")
        wait_for(lambda: all(len(attempt_nodes(name)) == 2 for name in tasks), "both tasks to restart")
        cluster.signal_tree(laptop, signal.SIGCONT)
        cluster.hosts[laptop].plug_in()
        (directory / f"release-{laptop}").touch()
        assert client.gather(tasks) == dict.fromkeys(tasks, laptop)
        assert [attempt_nodes(name) for name in tasks] == 2 * [[laptop, desk]]
        (directory / f"release-{desk}").touch()


def test_worker_partitioned_from_data(cluster: MeshHarness):
    with cluster.dask_client() as client:
        wait_for(lambda: len(client.nthreads()) == len(NODES), "both workers")
        addresses = {worker["name"]: address for address, worker in client.scheduler_info(-1)["workers"].items()}
        (data,) = client.scatter([bytes(1000)], workers=[addresses["n1"]])
        with cluster.hosts["n1"].degraded_link(LinkConditions(blocked_host=cluster.hosts["n2"].address)):
            task = client.submit(get_node_name, data, workers=[addresses["n2"]], allow_other_workers=True, pure=False)
            assert task.result(timeout=TIMEOUT) == "n1"
