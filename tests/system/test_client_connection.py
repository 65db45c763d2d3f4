"""A user's process that is stopped, is killed, loses its network or loses its scheduler, and large gathers."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest
from distributed import wait

import computemesh as mesh
from computemesh.exceptions import TaskInterruptedError
from computemesh.kernel.client.connection import disconnect
from computemesh.kernel.display.progress import RECONNECTING
from computemesh.net.resumable import MAX_SILENCE, RESET_GRACE_PERIOD
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness, command_line, wait_for
from computemesh.testing.relay import LinkConditions
from tests.system.conftest import new_cluster
from tests.system.hosts import require_virtual_network

TCP_TIMEOUT = {"DASK_DISTRIBUTED__COMM__TIMEOUTS__TCP": "11s"}
LAPTOP = "laptop"
NOTEBOOK = '''
import sys, threading, time
from pathlib import Path
import dask.array as da
import computemesh as mesh

shared = sys.argv[1]
CELL = """
import time
from pathlib import Path
line = 0
while not Path(shared, "release").exists():
    if not Path(shared, "quiet").exists():
        print("line", line, "x" * 2000)
        line += 1
    time.sleep(0.01)
Path(shared, "finished").touch()
line
"""

def count_run():
    with Path(shared, "runs").open("a") as file:
        file.write("run")
    return 42

def submit_while_offline():
    while not connection.reconnecting:
        time.sleep(0.01)
    late.append(mesh.submit(count_run))

connection, late = mesh.connect(), []
done, held = mesh.submit(abs, -5), mesh.persist(da.ones(10, chunks=5))
done.result()
thread = threading.Thread(target=submit_while_offline, daemon=True)
thread.start()
print("lines:", mesh.run(CELL))
print("results:", done.result(), held.sum().compute(), *mesh.gather(late))
'''


def start_notebook(cluster: MeshHarness) -> None:
    (cluster.directory / "notebook_script.py").write_text(NOTEBOOK)
    environment = {HOME_VARIABLE: str(cluster.get_home("alice")), "PYTHONPATH": str(cluster.directory)}
    cluster.start(LAPTOP, "notebook_script", str(cluster.shared), **environment)
    wait_for(lambda: cluster.check_running(LAPTOP) or "line 3 " in cluster.log(LAPTOP), "the cell to print", 90)


def finish_cell_offline(cluster: MeshHarness) -> None:
    """Wait until the scheduler has been without the client for longer than it would wait for an exited process."""
    log = cluster.home / "logs" / "scheduler.log"
    wait_for(lambda: "Waiting 3600 s" in log.read_text(), "the connection to time out", 60)
    (cluster.shared / "release").touch()
    wait_for((cluster.shared / "finished").exists, "the cell to finish")
    time.sleep(RESET_GRACE_PERIOD)  # This also exceeds the idle timeout.


def check_notebook(cluster: MeshHarness) -> str:
    assert cluster.processes[LAPTOP].wait(90) == 0, cluster.log_tail(LAPTOP)
    lines = cluster.log(LAPTOP).splitlines()
    [count] = [int(line.split()[1]) for line in lines if line.startswith("lines:")]
    assert [int(line.split()[1]) for line in lines if line.startswith("line ")] == list(range(count))
    assert not cluster.events("cluster-stopped")
    [results] = [line for line in lines if line.startswith("results:")]
    return results


def start_mesh(cluster: MeshHarness) -> None:
    cluster.environment |= TCP_TIMEOUT
    cluster.start_driver(DASK_COMPUTEMESH__CLUSTERS__IDLE_TIMEOUT="5s")
    cluster.start_nodes("desk")
    cluster.login("alice")


@pytest.mark.netns
def test_notebook_changes_network(tmp_path):
    with (
        require_virtual_network() as network,
        new_cluster(tmp_path, hosts=network.add_lan("driver", "desk", LAPTOP)) as cluster,
    ):
        start_mesh(cluster)
        start_notebook(cluster)
        with cluster.hosts[LAPTOP].degraded_link(LinkConditions(loss=1.0)):
            finish_cell_offline(cluster)
            wait_for(lambda: RECONNECTING in cluster.log(LAPTOP), "the cell to show that it is reconnecting")
            cluster.hosts[LAPTOP].set_address("10.55.0.99/24")
        assert check_notebook(cluster) == "results: 5 10.0 42"
        assert (cluster.shared / "runs").read_text() == "run"


@pytest.mark.e2e
def test_stopped_notebook_resumes(tmp_path):
    with new_cluster(tmp_path) as cluster:
        start_mesh(cluster)
        start_notebook(cluster)
        cluster.signal_tree(LAPTOP, signal.SIGSTOP)
        finish_cell_offline(cluster)
        cluster.signal_tree(LAPTOP, signal.SIGCONT)
        assert check_notebook(cluster).startswith("results: 5 10.0")


@pytest.mark.e2e
def test_killed_notebook_releases_work(cluster):
    cluster.start_nodes("desk")
    cluster.login("alice")
    start_notebook(cluster)
    (cluster.shared / "quiet").touch()  # Otherwise the output would fill the socket, which then times out.
    cluster.signal_tree(LAPTOP, signal.SIGSTOP)
    time.sleep(MAX_SILENCE + 1)  # Users kill a kernel because it does not respond.
    assert cluster.api.clusters()[0].clients == 1
    cluster.kill(LAPTOP)
    wait_for(lambda: cluster.api.clusters()[0].clients == 0, "the scheduler to remove the client")


@pytest.fixture
def connection(cluster) -> Iterator[mesh.Mesh]:
    cluster.start_nodes("desk")
    cluster.login("alice")
    yield mesh.connect(home=cluster.get_home("alice"), timeout=30)
    disconnect()


def find_scheduler(cluster: MeshHarness) -> psutil.Process:
    outermost = cluster.scheduler_process()
    processes = [outermost, *outermost.children(recursive=True)]
    return [process for process in processes if "scheduler_plugin.server" in command_line(process)][-1]


@pytest.mark.e2e
def test_futures_survive_restart_but_not_stop(cluster, connection):
    finished, pending = mesh.submit(abs, -1), mesh.submit(time.sleep, 600)
    wait([finished])
    find_scheduler(cluster).kill()
    assert finished.result(90) == 1
    assert pending.status == "pending"
    cluster.api.stop_cluster(connection.cluster.id)
    with pytest.raises(TaskInterruptedError, match="was stopped"):
        pending.result(60)


def read_peak_memory(process: psutil.Process) -> int:
    return 1024 * int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0])


@pytest.mark.e2e
@pytest.mark.skipif(not psutil.LINUX, reason="reads the peak memory from /proc")
def test_gather_bounds_scheduler_memory(cluster, connection):
    client, scheduler = connection.client, find_scheduler(cluster)
    assert client.submit(np.ones, 1).result(90) == 1
    before = read_peak_memory(scheduler)
    for count, size in ((10, 30_000_000), (1, 300_000_000)):
        arrays = client.gather([client.submit(np.full, size, index + 1, "u1") for index in range(count)])
        assert [(len(array), array.min(), array.max()) for array in arrays] == [
            (size, index + 1, index + 1) for index in range(count)
        ]
        del arrays
    assert read_peak_memory(scheduler) - before < 100_000_000
