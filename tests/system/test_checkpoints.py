"""A task whose node goes, whatever way it goes, is continued elsewhere at the item that was running: a real mesh, TLS
and sandbox and all."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dask
import psutil
import pytest
from distributed import Client

import computemesh as mesh_api
from computemesh.sandbox import landlock
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.system.conftest import new_cluster, restore_nodes, wait_for_new_worker

pytestmark = pytest.mark.e2e


ITEMS, HELD = 100, 65
NODES = ("one", "two", "three")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("cluster")) as found:
        found.start_driver()
        for name in NODES:
            found.start_node(name)
        found.wait_for_nodes(*NODES)
        yield found


@pytest.fixture(scope="module")
def client(cluster: MeshHarness) -> Iterator[Client]:
    with cluster.dask_client() as found:
        yield found


@pytest.fixture(autouse=True)
def running_nodes(cluster: MeshHarness) -> None:
    restore_nodes(cluster, *NODES)


@pytest.fixture
def two_nodes(cluster: MeshHarness, client: Client) -> None:
    """Leave no third node that could hold another copy."""
    cluster.stop("three")
    wait_for(lambda: len(client.nthreads()) == 2, "two workers")


def counting(folder: str) -> int:
    """Go over the items, note each that begins, and wait in one of them for the test."""
    total = 0
    for item in mesh_api.resume(range(ITEMS), every="0.1 s"):
        with Path(folder, "ran").open("a") as ran:
            ran.write(f"{item} {os.environ['COMPUTEMESH_NODE']}\n")
        if item == HELD - 1:
            time.sleep(0.6)  # so that it is time to save, and to tell how far it is
            Path(folder, "due").write_text(str(time.monotonic()))
        while item == HELD and not Path(folder, "gate").exists():
            time.sleep(0.01)
        total += item
    return total


def ran(folder: Path) -> list[int]:
    """Return the items in the order in which they began."""
    return [int(line.split()[0]) for line in (folder / "ran").read_text().splitlines()]


def newest_of(key: str, since: float = 0.0, dask_scheduler: Any = None) -> tuple[str, list[str], int]:
    """Return which node runs a task, which nodes have its newest checkpoint, and how many checkpoints are kept."""
    names = {address: str(ws.name) for address, ws in dask_scheduler.workers.items()}
    book = dask_scheduler.plugins["computemesh"].recovery.checkpoints.by_key.get(key)
    if book is None or not book.records or book.records[0].saved_at < since:
        return "", [], 0
    return names.get(book.runner, ""), sorted(names[holder] for holder in book.records[0].holders), len(book.records)


def bytes_kept(dask_scheduler: Any = None) -> int:
    """Return how much of checkpoints lies on all nodes."""
    return sum(ws.metrics["mesh-checkpoints"]["bytes"] for ws in dask_scheduler.workers.values())


@pytest.fixture
def started(cluster: MeshHarness, client: Client) -> tuple[Any, Path, str, str]:
    """A task at 65 %, with its node and the one that has a copy of its newest checkpoint."""
    folder = cluster.shared / f"task-{time.monotonic_ns()}"
    folder.mkdir()
    folder.chmod(0o777)
    (folder / "ran").touch()
    (folder / "ran").chmod(0o666)  # each node's tasks have a user of their own
    # What waits for the test would seem late, and be run once more.
    with dask.annotate(mesh={"checkpoint": True, "speculation": False}):
        future = client.submit(counting, str(folder), pure=False)
    wait_for(lambda: ran(folder)[-1:] == [HELD], "the task at 65 %")
    due = float((folder / "due").read_text())

    def copied() -> tuple[str, list[str]] | None:
        runner, holders, _ = client.run_on_scheduler(newest_of, future.key, due)
        return (runner, holders) if len(holders) == 2 else None

    runner, holders = wait_for(copied, "a copy of the last checkpoint on another node")
    (buddy,) = {*holders} - {runner}
    return future, folder, runner, buddy


def goes_on(future: Any, folder: Path) -> None:
    (folder / "gate").touch()
    assert future.result(timeout=60) == sum(range(ITEMS))
    assert ran(folder) == [*range(HELD + 1), *range(HELD, ITEMS)]


def looks_at_checkpoints() -> str:
    """Look for what other tasks have left, as a curious task would."""
    folder = Path.cwd().parent / "checkpoints"
    try:
        return f"found {[path.name for path in folder.iterdir()]}"
    except PermissionError:
        return "refused"


@pytest.mark.skipif(not landlock.version(), reason="this kernel has no Landlock")
def test_no_other_task_reads_them(client: Client, started: Any):
    future, folder, _, buddy = started
    with dask.annotate(mesh={"executor": "process"}):
        found = client.submit(looks_at_checkpoints, workers=[buddy], pure=False)
    assert found.result(timeout=60) == "refused"
    goes_on_here(future, folder)


def goes_on_here(future: Any, folder: Path) -> None:
    (folder / "gate").touch()
    assert future.result(timeout=60) == sum(range(ITEMS))
    assert ran(folder) == [*range(ITEMS)]


def test_when_its_worker_alone_dies(cluster: MeshHarness, started: Any):
    future, folder, runner, _ = started
    worker = cluster.node(runner)["worker"]
    cluster.worker_process(runner).kill()
    goes_on(future, folder)
    wait_for_new_worker(cluster, runner, worker)


def test_when_its_machines_owner_takes_it_back(cluster: MeshHarness, started: Any):
    future, folder, runner, _ = started
    done = run_cli("pause", "--home", str(cluster.directory / runner))
    assert done.returncode == 0, done.stderr
    goes_on(future, folder)
    assert run_cli("resume", "--home", str(cluster.directory / runner)).returncode == 0
    cluster.wait_for_nodes(runner)


def test_when_its_whole_node_dies_and_the_record_says_what_was_lost(cluster: MeshHarness, client: Client, started: Any):
    future, folder, runner, _ = started
    far = f"{HELD} of {ITEMS} ({HELD} %)"
    wait_for(
        lambda: far in run_cli("why", future.key, "--home", str(cluster.home)).stdout, "how far it is, in `mesh why`"
    )
    wait_for(lambda: client.run_on_scheduler(bytes_kept) > 0, "checkpoints on the nodes")
    cluster.kill(runner)
    goes_on(future, folder)
    told = wait_for(
        lambda: [event for event in cluster.events("checkpoint-restored") if future.key in event["text"]], "the record"
    )
    assert "goes on from its last checkpoint" in told[0]["text"]
    assert client.run_on_scheduler(newest_of, future.key) == ("", [], 0)
    wait_for(lambda: client.run_on_scheduler(bytes_kept) == 0, "no checkpoint of a task that is done")


@pytest.mark.usefixtures("two_nodes")
def test_when_the_node_with_the_copy_dies_too_it_begins_anew(cluster: MeshHarness, started: Any):
    future, folder, runner, buddy = started
    # So that nobody has a copy of the copy before it dies.
    for process in psutil.Process(cluster.processes[buddy].pid).children(recursive=True):
        process.suspend()
    cluster.kill(runner)
    cluster.kill(buddy)
    cluster.start_node(runner)
    (folder / "gate").touch()
    assert future.result(timeout=60) == sum(range(ITEMS))
    assert ran(folder) == [*range(HELD + 1), *range(ITEMS)]
