"""Networks that let only some connections through end in progress, not in a hang, for as long as they last."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import dask
import pytest

from computemesh.chaos.cluster import SETTINGS
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.relay import LinkConditions
from tests.system.conftest import new_cluster
from tests.system.hosts import wired

pytestmark = pytest.mark.netns


BOUND = 60
"""Seconds: Dask gives a silent connection up after `SILENT`, and on a busy machine all takes longer."""
SILENT = "12s"
NAMES = ("n1", "n2")


def runs(folder: str) -> str:
    """Say where it runs, and wait for the word to end; at most a minute."""
    import time

    node, begun = os.environ["COMPUTEMESH_NODE"], time.monotonic()
    Path(folder, f"on-{node}").touch()
    while not Path(folder, "go").exists() and time.monotonic() - begun < BOUND:
        time.sleep(0.05)
    return node


def where(_data: object) -> str:
    return os.environ["COMPUTEMESH_NODE"]


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with wired() as wiring, new_cluster(tmp_path_factory.mktemp("lan"), hosts=wiring.add_lan("driver", *NAMES)) as mesh:
        mesh.environment |= SETTINGS
        for limit in ("TCP", "CONNECT"):
            mesh.environment[f"DASK_DISTRIBUTED__COMM__TIMEOUTS__{limit}"] = SILENT
        mesh.node_options += ("--threads", "2")
        mesh.start_driver()
        mesh.start_nodes(*NAMES)
        yield mesh


@pytest.fixture
def folder(mesh: MeshHarness, request: pytest.FixtureRequest) -> Path:
    mesh.wait_for_nodes(*NAMES)
    made = mesh.shared / request.node.name
    made.mkdir()
    made.chmod(0o777)
    return made


def begun(mesh: MeshHarness, folder: Path) -> str:
    """Return the node on which the task runs."""
    return wait_for(lambda: next((node for node in NAMES if (folder / f"on-{node}").exists()), None), "a start")


@pytest.mark.component
def test_a_task_whose_worker_cannot_reach_the_scheduler_ends_elsewhere(mesh: MeshHarness, folder: Path):
    with mesh.dask_client() as client:
        task = client.submit(runs, str(folder), pure=False)
        first = begun(mesh, folder)
        (other,) = set(NAMES) - {first}
        with mesh.hosts[first].degraded_link(LinkConditions(blocked_port=mesh.scheduler_port)):
            wait_for((folder / f"on-{other}").exists, "its start elsewhere")
            (folder / "go").touch()
            assert task.result(timeout=BOUND) == other


def test_a_task_whose_agent_cannot_reach_the_driver_ends_where_it_is(mesh: MeshHarness, folder: Path):
    with mesh.dask_client() as client:
        task = client.submit(runs, str(folder), pure=False)
        first = begun(mesh, folder)
        with mesh.hosts[first].degraded_link(LinkConditions(blocked_port=mesh.port)):
            wait_for(lambda: not mesh.worker_address(first), "the driver's notice")
            (folder / "go").touch()
            assert task.result(timeout=BOUND) in NAMES


def goes_on(folder: str, name: str) -> str:
    """Say where it begins, and run there until that node's word to end."""
    import time

    node, begun = os.environ["COMPUTEMESH_NODE"], time.monotonic()
    Path(folder, f"{name}.{node}.{time.monotonic_ns()}").touch()
    while not Path(folder, f"go-{node}").exists() and time.monotonic() - begun < BOUND:
        time.sleep(0.05)
    return node


def test_what_a_machine_was_in_the_middle_of_when_it_fell_asleep_counts_when_it_is_awake(
    mesh: MeshHarness, folder: Path
):
    laptop, desk = NAMES

    def begins(name: str) -> list[str]:
        return sorted(file.name.split(".")[1] for file in folder.glob(f"{name}.*"))

    with mesh.dask_client() as client:
        client.wait_for_workers(len(NAMES), timeout=BOUND)
        there = {"workers": [laptop], "allow_other_workers": True, "pure": False}
        tasks = {"thread": client.submit(goes_on, str(folder), "thread", **there)}
        with dask.annotate(executor="process"):
            tasks["process"] = client.submit(goes_on, str(folder), "process", **there)
        wait_for(lambda: all(begins(name) for name in tasks), "the start of both")
        mesh.hosts[laptop].unplug()
        mesh.signal_tree(laptop, signal.SIGSTOP)
        wait_for(lambda: len(client.scheduler_info(-1)["workers"]) == 1, "the scheduler gives the laptop up")
        wait_for(lambda: all(len(begins(name)) == 2 for name in tasks), "the start of both elsewhere")
        mesh.signal_tree(laptop, signal.SIGCONT)
        mesh.hosts[laptop].plug_in()
        (folder / f"go-{laptop}").touch()
        assert client.gather(tasks) == dict.fromkeys(tasks, laptop)
        assert [begins(name) for name in tasks] == 2 * [[laptop, desk]]
        (folder / f"go-{desk}").touch()


def test_a_task_whose_worker_cannot_reach_its_data_runs_where_they_are(mesh: MeshHarness):
    with mesh.dask_client() as client:
        client.wait_for_workers(len(NAMES), timeout=BOUND)
        places = {about["name"]: address for address, about in client.scheduler_info(-1)["workers"].items()}
        (data,) = client.scatter([bytes(1000)], workers=[places["n1"]])
        with mesh.hosts["n1"].degraded_link(LinkConditions(blocked_host=mesh.hosts["n2"].address)):
            task = client.submit(where, data, workers=[places["n2"]], allow_other_workers=True, pure=False)
            assert task.result(timeout=BOUND) == "n1"
