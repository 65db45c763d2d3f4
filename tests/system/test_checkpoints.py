"""A checkpointed task resumes at its current item when its worker or node is lost."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dask
import psutil
import pytest
from distributed import Client, Future

import computemesh as mesh
from computemesh.sandbox import landlock
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.system.conftest import new_cluster, restore_nodes, wait_for_new_worker

pytestmark = pytest.mark.e2e


ITEMS, BLOCKING_ITEM = 100, 65
NODES = ("one", "two", "three")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start_driver()
        for name in NODES:
            cluster.start_node(name)
        cluster.wait_for_nodes(*NODES)
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: MeshHarness) -> Iterator[Client]:
    with cluster.dask_client() as client:
        yield client


@pytest.fixture(autouse=True)
def running_nodes(cluster: MeshHarness) -> None:
    restore_nodes(cluster, *NODES)


@pytest.fixture
def two_nodes(cluster: MeshHarness, client: Client) -> None:
    """Stop the third node, so that it cannot hold another replica."""
    cluster.stop("three")
    wait_for(lambda: len(client.nthreads()) == 2, "two workers")


def sum_items(directory: str) -> int:
    """Sum and log the items. Block at `BLOCKING_ITEM` until the test releases the task."""
    total = 0
    for item in mesh.resume(range(ITEMS), every="0.1 s"):
        with Path(directory, "items.log").open("a") as log:
            log.write(f"{item} {os.environ['COMPUTEMESH_NODE']}\n")
        if item == BLOCKING_ITEM - 1:
            time.sleep(0.6)  # Make a checkpoint and a progress report due.
            Path(directory, "due").write_text(str(time.monotonic()))
        while item == BLOCKING_ITEM and not Path(directory, "release").exists():
            time.sleep(0.01)
        total += item
    return total


def read_started_items(directory: Path) -> list[int]:
    return [int(line.split()[0]) for line in (directory / "items.log").read_text().splitlines()]


def get_latest_checkpoint(key: str, since: float = 0.0, dask_scheduler: Any = None) -> tuple[str, list[str], int]:
    """Return a task's node, the nodes that hold its latest checkpoint, and its number of checkpoints."""
    names = {address: str(ws.name) for address, ws in dask_scheduler.workers.items()}
    history = dask_scheduler.plugins["computemesh"].recovery.checkpoints.by_key.get(key)
    if history is None or not history.records or history.records[0].saved_at < since:
        return "", [], 0
    return (
        names.get(history.runner, ""),
        sorted(names[holder] for holder in history.records[0].holders),
        len(history.records),
    )


def get_checkpoint_bytes(dask_scheduler: Any = None) -> int:
    return sum(ws.metrics["mesh-checkpoints"]["bytes"] for ws in dask_scheduler.workers.values())


@pytest.fixture
def blocked_task(cluster: MeshHarness, client: Client) -> tuple[Future, Path, str, str]:
    """A task blocked at 65 %: its future, directory and node, and the node with its checkpoint's replica."""
    directory = cluster.shared / f"task-{time.monotonic_ns()}"
    directory.mkdir()
    directory.chmod(0o777)
    (directory / "items.log").touch()
    (directory / "items.log").chmod(0o666)  # Each node runs tasks under a different user ID.
    # A blocked task would otherwise be treated as a straggler.
    with dask.annotate(mesh={"checkpoint": True, "speculation": False}):
        future = client.submit(sum_items, str(directory), pure=False)
    wait_for(lambda: read_started_items(directory)[-1:] == [BLOCKING_ITEM], "the task at 65 %")
    due = float((directory / "due").read_text())

    def find_replica() -> tuple[str, list[str]] | None:
        runner, holders, _ = client.run_on_scheduler(get_latest_checkpoint, future.key, due)
        return (runner, holders) if len(holders) == 2 else None

    runner, holders = wait_for(find_replica, "a copy of the last checkpoint on another node")
    (replica_node,) = {*holders} - {runner}
    return future, directory, runner, replica_node


def assert_resumed(future: Future, directory: Path) -> None:
    (directory / "release").touch()
    assert future.result(timeout=60) == sum(range(ITEMS))
    assert read_started_items(directory) == [*range(BLOCKING_ITEM + 1), *range(BLOCKING_ITEM, ITEMS)]


def list_checkpoints() -> str:
    """Try to list the checkpoints of other tasks."""
    directory = Path.cwd().parent / "checkpoints"
    try:
        return f"found {[path.name for path in directory.iterdir()]}"
    except PermissionError:
        return "refused"


@pytest.mark.skipif(not landlock.version(), reason="this kernel has no Landlock")
def test_checkpoints_hidden_from_other_tasks(client: Client, blocked_task):
    future, directory, _, replica_node = blocked_task
    with dask.annotate(mesh={"executor": "process"}):
        listing = client.submit(list_checkpoints, workers=[replica_node], pure=False)
    assert listing.result(timeout=60) == "refused"
    assert_uninterrupted(future, directory)


def assert_uninterrupted(future: Future, directory: Path) -> None:
    (directory / "release").touch()
    assert future.result(timeout=60) == sum(range(ITEMS))
    assert read_started_items(directory) == [*range(ITEMS)]


def test_resume_after_worker_kill(cluster: MeshHarness, blocked_task):
    future, directory, runner, _ = blocked_task
    worker = cluster.worker_address(runner)
    cluster.worker_process(runner).kill()
    assert_resumed(future, directory)
    wait_for_new_worker(cluster, runner, worker)


def test_resume_after_owner_pause(cluster: MeshHarness, blocked_task):
    future, directory, runner, _ = blocked_task
    result = run_cli("pause", "--home", str(cluster.directory / runner))
    assert result.returncode == 0, result.stderr
    assert_resumed(future, directory)
    assert run_cli("resume", "--home", str(cluster.directory / runner)).returncode == 0
    cluster.wait_for_nodes(runner)


def test_resume_after_node_failure(cluster: MeshHarness, client: Client, blocked_task):
    future, directory, runner, _ = blocked_task
    progress = f"{BLOCKING_ITEM} of {ITEMS} ({BLOCKING_ITEM} %)"
    wait_for(
        lambda: progress in run_cli("why", future.key, "--home", str(cluster.home)).stdout, "the progress in `mesh why`"
    )
    wait_for(lambda: client.run_on_scheduler(get_checkpoint_bytes) > 0, "checkpoints on the nodes")
    cluster.kill(runner)
    assert_resumed(future, directory)
    events = wait_for(
        lambda: [event for event in cluster.events("checkpoint-restored") if future.key in event["text"]],
        "the restore event",
    )
    assert "resumed from its last checkpoint" in events[0]["text"]
    assert client.run_on_scheduler(get_latest_checkpoint, future.key) == ("", [], 0)
    wait_for(lambda: client.run_on_scheduler(get_checkpoint_bytes) == 0, "the checkpoints to be deleted")


@pytest.mark.usefixtures("two_nodes")
def test_restart_when_all_replicas_lost(cluster: MeshHarness, blocked_task):
    future, directory, runner, replica_node = blocked_task
    # Prevent further replication before both nodes are killed.
    for process in psutil.Process(cluster.processes[replica_node].pid).children(recursive=True):
        process.suspend()
    cluster.kill(runner)
    cluster.kill(replica_node)
    cluster.start_node(runner)
    (directory / "release").touch()
    assert future.result(timeout=60) == sum(range(ITEMS))
    assert read_started_items(directory) == [*range(BLOCKING_ITEM + 1), *range(ITEMS)]
