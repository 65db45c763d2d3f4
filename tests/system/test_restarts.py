"""Restarts, crashes and removal of the driver, the scheduler, agents and workers."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import psutil
import pytest

import computemesh
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.net.api_client import DriverClient, enroll
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, command_line, is_alive, run_cli, wait_for
from tests.system.conftest import new_cluster, wait_for_file

pytestmark = pytest.mark.e2e


def test_nodes_rejoin_after_driver_restart(cluster: MeshHarness):
    cluster.start_nodes("desk")
    assert run_cli("cordon", "desk", "--home", str(cluster.home)).returncode == 0
    assert cluster.stop("driver") == 0
    cluster.start_driver()
    node = cluster.node("desk")
    assert node["cordoned"]
    assert node["info"]["ram"] == 1_000_000_000
    wait_for(lambda: cluster.node("desk")["health"] == "alive", "the node to rejoin")
    assert run_cli("uncordon", "desk", "--home", str(cluster.home)).returncode == 0
    cluster.wait_for_nodes("desk")
    with cluster.dask_client() as client:
        assert client.submit(lambda: 6 * 7).result(timeout=30) == 42


def block(release_file: str, started_file: str) -> int:
    Path(started_file).touch()
    while not Path(release_file).exists():
        time.sleep(0.05)
    return os.getpid()


@pytest.mark.parametrize("stop_signal", [signal.SIGKILL, signal.SIGINT])
def test_new_driver_adopts_scheduler(cluster: MeshHarness, stop_signal):
    cluster.start_nodes("desk")
    release_file, started_file = cluster.shared / "release", cluster.shared / "started"
    with cluster.dask_client() as client:
        scheduler, worker = cluster.scheduler_process(), cluster.worker_process("desk")
        finished = client.submit(sum, [1, 2])
        assert finished.result(timeout=30) == 3
        future = client.submit(block, str(release_file), str(started_file), pure=False)
        wait_for(started_file.exists, "the task to start")
        cluster.stop("driver", stop_signal)
        cluster.start_driver()
        cluster.wait_for_nodes("desk")
        release_file.touch()
        assert future.result(timeout=30)
        assert client.submit(max, [finished, 7]).result(timeout=30) == 7
    assert scheduler.is_running()
    assert worker.is_running()
    assert "adopted from the previous driver" in cluster.events("scheduler-started")[-1]["text"]
    assert cluster.stop("driver") == 0
    assert "1 scheduler on this machine will keep running" in cluster.log("driver")
    assert "cluster admin-" in run_cli("down", "--yes", "--home", str(cluster.home)).stdout
    assert not cluster.tree("driver")
    cluster.start_driver()
    assert not cluster.api.clusters()


def test_terminated_scheduler_is_replaced(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with cluster.dask_client() as client:
        future = client.scatter(7)
        os.kill(next(p.pid for p in reversed(cluster.tree("driver")) if "--link-fd" in command_line(p)), signal.SIGTERM)
        wait_for(lambda: len(cluster.events("scheduler-started")) == 2, "the scheduler to restart")
        assert future.result(60) == 7


def test_down_lists_losses(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with computemesh.connect(home=cluster.login("alice").directory.parent):
        computemesh.map(abs, [-1], job="night")[0].result(90)
    command = [sys.executable, "-m", "computemesh", "down", "--home", str(cluster.home)]
    declined = subprocess.run(command, input="n\n", capture_output=True, text=True, check=False)
    assert (declined.returncode, len(cluster.api.clusters())) == (1, 1)
    assert "named job night of alice" in declined.stdout
    assert run_cli("down", "--home", str(cluster.get_home("alice")), "--yes").returncode == 1
    cluster.tree("driver")
    subprocess.run(command, input="y\n", capture_output=True, text=True, check=True)
    assert cluster.processes["driver"].wait(60) == 0
    assert not cluster.tree("driver")


def test_usage_exact_after_driver_crash(cluster: MeshHarness):
    cluster.start_nodes("desk")

    def available_seconds() -> dict[int, float]:
        history = cluster.api.get("/v1/nodes/desk")["history"]
        return {sample["sequence"]: sample["seconds"] for sample in history if sample["available"]}

    def recorded_seconds() -> float:
        return 3600 * cluster.api.get("/v1/savings")["total"]["hours"]

    wait_for(lambda: len(available_seconds()) >= 4, "four availability samples")
    before = available_seconds()
    cluster.stop("driver", signal.SIGKILL)
    cluster.start_driver()
    cluster.wait_for_nodes("desk")

    def totals_match() -> bool:
        samples = {**before, **available_seconds()}
        return abs(recorded_seconds() - sum(samples.values())) < 0.01

    wait_for(totals_match, "the usage store to match the samples")
    after = available_seconds()
    assert min(after) <= max(before) + 1, "unrecorded samples must be sent again"
    event = cluster.api.get("/v1/audit?kind=node-info-updated")[0]
    assert (event["actor"], event["source"]) == ("desk", "127.0.0.1"), "an agent's messages are attributed to its node"
    assert "desk" in run_cli("savings", "--home", str(cluster.home)).stdout
    with cluster.dask_client(wait=False):
        metrics = fetch_metrics(cluster)
    series = f'dask_scheduler_tasks{{cluster="{cluster.api.clusters()[0].id}",state="memory"}}'
    assert float(metrics["computemesh_available_seconds_total"]) >= sum(before.values()) - 0.01
    assert metrics[series] == "0.0", "Dask's metrics must be included"


def fetch_metrics(cluster: MeshHarness) -> dict[str, str]:
    """Scrape the Prometheus endpoint as an administrator."""
    context = load_identity(cluster.home / "admin").client_context((Role.DRIVER,))
    with urllib.request.urlopen(f"https://{cluster.address}/metrics", context=context, timeout=30) as response:
        lines = response.read().decode().splitlines()
    return dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))


def test_idle_worker_and_cluster_stop(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(
            DASK_COMPUTEMESH__CLUSTERS__IDLE_TIMEOUT="3s",
            DASK_COMPUTEMESH__CLUSTERS__WORKER_IDLE_TIMEOUT="2s",
            DASK_COMPUTEMESH__CLUSTERS__WARM_WORKERS="0",
        )
        cluster.start_nodes("desk")
        with cluster.dask_client(cluster.login("alice"), wait=False) as client:
            assert client.submit(abs, -1).result(90) == 1
            [ended] = wait_for(lambda: cluster.events("allocation-ended"), "the idle worker to be retired")
            assert (ended["actor"], "idle" in ended["text"]) == ("alice", True)
            assert client.submit(abs, -2).result(90) == 2
            scheduler = cluster.scheduler_process()
        [stopped] = wait_for(lambda: cluster.events("cluster-stopped"), "the idle cluster to stop")
        assert "idle" in stopped["text"]
        wait_for(lambda: not is_alive(scheduler), "the scheduler to exit")


def test_long_task_is_preempted(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__CLUSTERS__GRACE_PERIOD="1s")
        cluster.start_nodes("desk")
        release, started = cluster.shared / "release", cluster.shared / "started"
        with cluster.dask_client(cluster.login("alice"), set_as_default=False) as alice:
            long = alice.submit(block, str(release), str(started))
            wait_for(started.exists, "Alice's task to start")
            with cluster.dask_client(cluster.login("bob"), set_as_default=False) as bob:
                assert bob.submit(abs, -1).result(120) == 1
            release.touch()
            assert long.result(120)


def test_long_tasks_of_two_users_finish(tmp_path):
    """The users take turns on one slot, and each task is much longer than the grace period."""
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__CLUSTERS__GRACE_PERIOD="1s")
        cluster.start_nodes("desk")
        with (
            cluster.dask_client(cluster.login("alice"), set_as_default=False) as alice,
            cluster.dask_client(cluster.login("bob"), set_as_default=False) as bob,
        ):
            futures = [client.submit(time.sleep, 15) for client in (alice, bob)]
            assert [future.result(240) for future in futures] == [None, None]


def test_agent_kill_stops_worker(cluster: MeshHarness):
    cluster.start_nodes("desk", "rack")
    with cluster.dask_client() as client:
        worker = cluster.worker_process("desk")
        address, release_file = cluster.worker_address("desk"), cluster.shared / "release"
        future = client.submit(wait_for_file, str(release_file), workers=[address], allow_other_workers=True)
        wait_for(lambda: client.processing().get(address), "the task on desk")
        cluster.stop("desk", signal.SIGKILL)
        release_file.touch()
        assert future.result(timeout=60) == str(release_file)
    wait_for(lambda: not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE, "the worker to exit")
    wait_for(lambda: cluster.node("desk")["health"] == "dead", "the node to be declared dead")
    kinds = [event["kind"] for event in cluster.events() if event["node"] == "desk"]
    assert kinds.index("node-suspected") < kinds.index("node-dead") < kinds.index("node-availability-ended")
    cluster.start_nodes("desk")


def test_killed_worker_restarts(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with cluster.dask_client() as client:
        before = cluster.worker_process("desk")
        before.kill()
        wait_for(lambda: before.pid != cluster.worker_process("desk").pid, "another worker")
        assert client.submit(os.getpid).result(timeout=60) != before.pid


def test_unresponsive_node_recovers(cluster: MeshHarness):
    cluster.start_nodes("desk")
    agent = cluster.processes["desk"]
    os.kill(agent.pid, signal.SIGSTOP)
    wait_for(lambda: cluster.events("node-suspected"), "the node to be suspected")
    wait_for(lambda: cluster.node("desk")["health"] == "dead", "the node to be declared dead")
    os.kill(agent.pid, signal.SIGCONT)
    wait_for(lambda: cluster.node("desk")["health"] == "alive", "the node to recover")
    cluster.wait_for_nodes("desk")


def test_graceful_leave_is_clean_exit(cluster: MeshHarness):
    cluster.start_nodes("desk")
    assert cluster.stop("desk", signal.SIGINT) == 0
    wait_for(lambda: cluster.events("node-left"), "the node to leave")
    assert cluster.node("desk")["reliability"]["clean_exits"] == 1.0
    assert not [
        process
        for process in psutil.process_iter(["cmdline"])
        if str(cluster.directory / "desk") in " ".join(process.info["cmdline"] or ())
    ]


def test_revoked_node_exits_and_frees_name(cluster: MeshHarness):
    cluster.start_nodes("desk")
    assert run_cli("revoke", "desk", "--home", str(cluster.home)).returncode == 0
    agent = cluster.processes.pop("desk")
    assert agent.wait(30) == 1
    assert "revoked" in cluster.log("desk")
    assert cluster.api.nodes() == ()
    cluster.start_node("desk")
    assert cluster.processes.pop("desk").wait(30) == 1
    shutil.rmtree(cluster.directory / "desk")
    cluster.start_nodes("desk")


def test_drain_preserves_results(cluster: MeshHarness):
    cluster.start_nodes("desk", "rack")
    with cluster.dask_client() as client:
        desk, rack = cluster.worker_address("desk"), cluster.worker_address("rack")
        stored = client.submit(lambda: "only here", workers=[desk], allow_other_workers=True)
        stored.result(timeout=30)
        queued = client.map(lambda x: __import__("time").sleep(0.2) or x, range(20))
        result = run_cli("drain", "desk", "--home", str(cluster.home), "--timeout", "60", timeout=90)
        assert result.returncode == 0, result.stderr
        assert "desk is empty" in result.stdout
        assert rack in next(iter(client.who_has([stored]).values()))
        assert client.gather(queued) == list(range(20))
        placements = len(cluster.api.get("/v1/placements?count=1000"))
        cluster.stop("desk", signal.SIGKILL)
        wait_for(lambda: desk not in client.scheduler_info()["workers"], "the worker to be removed")
        assert stored.result(timeout=30) == "only here"
        assert len(cluster.api.get("/v1/placements?count=1000")) == placements, "a result was computed again"


def test_limits_and_ports_persist(cluster: MeshHarness):
    token = cluster.token()
    limits = ("--dedicated", "--threads", "1", "--memory", "1GB", "--site", "london/floor2", "--pool", "night")
    directory = str(cluster.directory / "desk")
    options = (
        "--token",
        token["token"],
        "--ca",
        token["ca"],
        "--name",
        "desk",
        *limits,
        "--plain-logs",
        "--home",
        directory,
    )
    cluster.start_cli("desk", "join", cluster.address, *options)
    cluster.wait_for_nodes("desk")
    assert cluster.stop("desk", signal.SIGINT) == 0
    wait_for(lambda: cluster.node("desk")["unschedulable_reasons"] == ["has left"], "the node to leave")
    assert cluster.stop("driver") == 0
    cluster.start_cli("driver", "up", "--home", str(cluster.home))
    wait_for(lambda: cluster.api.status(), "the driver at the same ports")
    cluster.start_cli("desk", "join", "--plain-logs", "--home", directory)
    cluster.wait_for_nodes("desk")
    info = cluster.node("desk")["info"]
    assert info["ram"] == 1_000_000_000
    assert (info["dedicated"], info["site"], info["pools"], info["cores"]) == (
        True,
        "london/floor2",
        ["night"],
        1.0,
    )


def test_admin_revocation(cluster: MeshHarness, tmp_path):
    shutil.copytree(cluster.home / "admin", tmp_path / "stolen")
    token = cluster.token("admin", name="grace")
    grace = enroll(cluster.address, token["ca"], token["token"], tmp_path / "grace")
    with pytest.raises(RequestRejectedError, match="lock you out"):
        DriverClient(grace).post("/v1/revoke", {"name": "grace"})
    assert run_cli("revoke", "admin", "--home", str(cluster.home)).returncode == 0
    assert cluster.api.nodes() == ()
    with pytest.raises(AuthenticationError, match="revoked"):
        DriverClient(load_identity(tmp_path / "stolen")).nodes()


def test_wrong_role_does_not_consume_token(cluster: MeshHarness, tmp_path):
    node, user = cluster.token("node"), cluster.token("user", name="alice")
    result = run_cli(
        "login", cluster.address, "--token", node["token"], "--ca", node["ca"], "--home", str(tmp_path / "l")
    )
    assert (result.returncode, "Use it with `mesh join`" in result.stderr) == (1, True), result.stderr
    result = run_cli(
        "join", cluster.address, "--token", user["token"], "--ca", user["ca"], "--home", str(tmp_path / "j")
    )
    assert (result.returncode, "Use it with `mesh login`" in result.stderr) == (1, True), result.stderr
    result = run_cli(
        "login", cluster.address, "--token", user["token"], "--ca", user["ca"], "--home", str(tmp_path / "l")
    )
    assert result.returncode == 0, result.stderr
    cluster.start_nodes("desk")
    duplicate = cluster.token("user", name="desk")
    result = run_cli(
        "login", cluster.address, "--token", duplicate["token"], "--ca", duplicate["ca"], "--home", str(tmp_path / "t")
    )
    assert "already in the mesh" in result.stderr
