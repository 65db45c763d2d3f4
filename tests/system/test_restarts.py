"""Processes come and go, and the mesh goes on."""

from __future__ import annotations

import os
import signal
import time
import urllib.request
from pathlib import Path

import psutil
import pytest

from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.system.conftest import wait_for_new_worker, waiting_for

pytestmark = pytest.mark.e2e


def test_a_restarted_driver_knows_its_nodes_and_they_come_back_by_themselves(cluster: MeshHarness):
    cluster.start_nodes("desk")
    assert run_cli("cordon", "desk", "--home", str(cluster.home)).returncode == 0
    assert cluster.stop("driver") == 0
    cluster.start_driver()
    known = cluster.node("desk")
    assert known["cordoned"]
    assert known["info"]["ram"] == 1_000_000_000
    wait_for(lambda: cluster.node("desk")["health"] == "alive", "the node coming back")
    assert run_cli("uncordon", "desk", "--home", str(cluster.home)).returncode == 0
    cluster.wait_for_nodes("desk")
    with cluster.dask_client() as client:
        assert client.submit(lambda: 6 * 7).result(timeout=30) == 42


def waits(gate: str, began: str) -> int:
    Path(began).touch()
    while not Path(gate).exists():
        time.sleep(0.05)
    return os.getpid()


def test_what_runs_goes_on_when_the_driver_is_killed_and_another_takes_it_over(cluster: MeshHarness):
    cluster.start_nodes("desk")
    child, gate, began = cluster.scheduler_process(), cluster.shared / "gate", cluster.shared / "began"
    worker = cluster.worker_process("desk")
    with cluster.dask_client() as client:
        kept = client.submit(sum, [1, 2])
        assert kept.result(timeout=30) == 3
        future = client.submit(waits, str(gate), str(began), pure=False)
        wait_for(began.exists, "the task's start")
        cluster.stop("driver", signal.SIGKILL)
        cluster.start_driver()
        cluster.wait_for_nodes("desk")
        gate.touch()
        assert future.result(timeout=30)
        assert client.submit(max, [kept, 7]).result(timeout=30) == 7
    assert child.is_running()
    assert worker.is_running()
    assert "adopted from the previous driver" in cluster.events("scheduler-started")[-1]["text"]
    assert cluster.stop("driver") == 0
    wait_for(lambda: not child.is_running(), "the scheduler's end with its driver's")


def test_each_second_that_was_lent_counts_once_though_the_driver_is_killed(cluster: MeshHarness):
    cluster.start_nodes("desk")

    def lent() -> dict[int, float]:
        history = cluster.api.get("/v1/nodes/desk")["history"]
        return {sample["sequence"]: sample["seconds"] for sample in history if sample["available"]}

    def noted() -> float:
        return 3600 * cluster.api.get("/v1/savings")["total"]["hours"]

    wait_for(lambda: len(lent()) >= 4, "some lent seconds")
    seen = lent()
    cluster.stop("driver", signal.SIGKILL)
    cluster.start_driver()
    cluster.wait_for_nodes("desk")

    def exact() -> bool:
        all_lent = {**seen, **lent()}
        return abs(noted() - sum(all_lent.values())) < 0.01

    wait_for(exact, "the ledger to be exact")
    later = lent()
    assert min(later) <= max(seen) + 1, "what the killed driver had not written was sent again"
    assert "desk" in run_cli("savings", "--home", str(cluster.home)).stdout
    told = metrics(cluster)
    assert float(told["computemesh_available_seconds_total"]) >= sum(seen.values()) - 0.01
    assert told['dask_scheduler_tasks{state="memory"}'] == "0.0", "Dask's own beside them"


def metrics(cluster: MeshHarness) -> dict[str, str]:
    """Return what Prometheus would read, with an administrator's certificate."""
    context = load_identity(cluster.home / "admin").client_context((Role.DRIVER,))
    with urllib.request.urlopen(f"https://{cluster.address}/metrics", context=context, timeout=30) as answer:
        lines = answer.read().decode().splitlines()
    return dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))


def test_the_scheduler_is_restarted_and_open_futures_end_with_an_error(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with cluster.dask_client() as client:
        worker, began = cluster.node("desk")["worker"], cluster.shared / "began"
        future = client.submit(waits, str(cluster.shared / "never"), str(began))
        wait_for(began.exists, "the task's start")
        cluster.scheduler_process().kill()
        with pytest.raises(Exception):  # noqa: B017 - stock Dask's error; the SDK's own is tested with the SDK
            future.result(timeout=60)
    wait_for(lambda: len(cluster.events("scheduler-started")) == 2, "the scheduler's second start")
    wait_for_new_worker(cluster, "desk", worker)
    log = "".join(file.read_text() for file in (cluster.get_home("desk") / "logs").glob("*.log"))
    assert "Start worker at" in log, "the log includes Dask's messages"
    assert "Stopping worker" not in log, "Dask's Worker.close would wait 30 s for the running task"
    with cluster.dask_client() as client:
        assert client.submit(lambda: 42).result(timeout=60) == 42


def test_an_agent_killed_without_notice_takes_its_worker_along_and_is_dead_in_ten_seconds(cluster: MeshHarness):
    cluster.start_nodes("desk", "rack")
    worker = cluster.worker_process("desk")
    with cluster.dask_client() as client:
        address, go = cluster.node("desk")["worker"], cluster.shared / "go"
        future = client.submit(waiting_for, str(go), workers=[address], allow_other_workers=True)
        wait_for(lambda: client.processing().get(address), "the task on desk")
        cluster.stop("desk", signal.SIGKILL)
        go.touch()
        assert future.result(timeout=60) == str(go)
    wait_for(lambda: not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE, "the worker's end")
    wait_for(lambda: cluster.node("desk")["health"] == "dead", "its death")
    kinds = [event["kind"] for event in cluster.events() if event["node"] == "desk"]
    assert kinds.index("node-suspected") < kinds.index("node-dead") < kinds.index("node-availability-ended")
    cluster.start_nodes("desk")


def test_a_killed_worker_is_started_again(cluster: MeshHarness):
    cluster.start_nodes("desk")
    before = cluster.worker_process("desk")
    before.kill()
    wait_for(lambda: before.pid != cluster.worker_process("desk").pid, "another worker")
    cluster.wait_for_nodes("desk")
    with cluster.dask_client() as client:
        assert client.submit(os.getpid).result(timeout=60) != before.pid


def test_a_silent_node_is_suspected_then_dead_and_serves_again_when_it_wakes(cluster: MeshHarness):
    cluster.start_nodes("desk")
    agent = cluster.processes["desk"]
    os.kill(agent.pid, signal.SIGSTOP)
    wait_for(lambda: cluster.events("node-suspected"), "suspicion")
    wait_for(lambda: cluster.node("desk")["health"] == "dead", "death")
    os.kill(agent.pid, signal.SIGCONT)
    wait_for(lambda: cluster.node("desk")["health"] == "alive", "its return")
    cluster.wait_for_nodes("desk")


def test_leaving_by_plan_is_a_kept_loan(cluster: MeshHarness):
    cluster.start_nodes("desk")
    assert cluster.stop("desk", signal.SIGINT) == 0
    wait_for(lambda: cluster.events("node-left"), "its leaving")
    assert cluster.node("desk")["reliability"]["clean_exits"] == 1.0
    assert not [
        process
        for process in psutil.process_iter(["cmdline"])
        if str(cluster.directory / "desk") in " ".join(process.info["cmdline"] or ())
    ]


def test_a_revoked_node_leaves_at_once_and_its_name_is_free_again(cluster: MeshHarness):
    cluster.start_nodes("desk")
    assert run_cli("revoke", "desk", "--home", str(cluster.home)).returncode == 0
    agent = cluster.processes.pop("desk")
    assert agent.wait(30) == 1
    assert "revoked" in cluster.log("desk")
    assert cluster.api.nodes() == ()
    cluster.start_node("desk")
    assert cluster.processes.pop("desk").wait(30) == 1
    import shutil

    shutil.rmtree(cluster.directory / "desk")
    cluster.start_nodes("desk")


def test_drain_empties_a_node_and_keeps_its_results(cluster: MeshHarness):
    cluster.start_nodes("desk", "rack")
    with cluster.dask_client() as client:
        desk, rack = cluster.node("desk")["worker"], cluster.node("rack")["worker"]
        held = client.submit(lambda: "only here", workers=[desk], allow_other_workers=True)
        held.result(timeout=30)
        queued = client.map(lambda x: __import__("time").sleep(0.2) or x, range(20))
        done = run_cli("drain", "desk", "--home", str(cluster.home), "--timeout", "60", timeout=90)
        assert done.returncode == 0, done.stderr
        assert "desk is empty" in done.stdout
        assert rack in next(iter(client.who_has([held]).values()))
        assert client.gather(queued) == list(range(20))
        ran = len(cluster.api.get("/v1/placements?count=1000"))
        cluster.stop("desk", signal.SIGKILL)
        wait_for(lambda: desk not in client.scheduler_info()["workers"], "the worker's end")
        assert held.result(timeout=30) == "only here"
        assert len(cluster.api.get("/v1/placements?count=1000")) == ran, "a result was computed again"


def test_an_owners_limits_and_a_drivers_ports_are_kept_for_the_next_start(cluster: MeshHarness):
    made = cluster.token()
    limits = ("--dedicated", "--threads", "1", "--memory", "1GB", "--site", "london/floor2", "--pool", "night")
    folder = str(cluster.directory / "desk")
    given = ("--token", made["token"], "--ca", made["ca"], "--name", "desk", *limits, "--plain-logs", "--home", folder)
    cluster.start_cli("desk", "join", cluster.address, *given)
    cluster.wait_for_nodes("desk")
    assert cluster.stop("desk", signal.SIGINT) == 0
    wait_for(lambda: cluster.node("desk")["unschedulable_reasons"] == ["has left"], "its leaving in words")
    assert cluster.stop("driver") == 0
    cluster.start_cli("driver", "up", "--home", str(cluster.home))
    wait_for(lambda: cluster.api.status().scheduler, "the driver at the same ports")
    cluster.start_cli("desk", "join", "--plain-logs", "--home", folder)
    cluster.wait_for_nodes("desk")
    facts = cluster.node("desk")["info"]
    assert facts["ram"] == 1_000_000_000
    assert (facts["dedicated"], facts["site"], facts["pools"], facts["cores"]) == (
        True,
        "london/floor2",
        ["night"],
        1.0,
    )


def test_revoking_the_local_administrator_replaces_its_certificate_and_nobody_revokes_himself(
    cluster: MeshHarness, tmp_path
):
    import shutil

    from computemesh.exceptions import AuthenticationError, RequestRejectedError
    from computemesh.net.api_client import DriverClient, enroll
    from computemesh.security.credentials import load_identity

    shutil.copytree(cluster.home / "admin", tmp_path / "stolen")
    made = cluster.token("admin", name="grace")
    grace = enroll(cluster.address, made["ca"], made["token"], tmp_path / "grace")
    with pytest.raises(RequestRejectedError, match="lock you out"):
        DriverClient(grace).post("/v1/revoke", {"name": "grace"})
    assert run_cli("revoke", "admin", "--home", str(cluster.home)).returncode == 0
    assert cluster.api.nodes() == ()
    with pytest.raises(AuthenticationError, match="revoked"):
        DriverClient(load_identity(tmp_path / "stolen")).nodes()


def test_a_token_for_another_role_is_refused_before_it_is_used_up(cluster: MeshHarness, tmp_path):
    node, user = cluster.token("node"), cluster.token("user", name="alice")
    done = run_cli(
        "login", cluster.address, "--token", node["token"], "--ca", node["ca"], "--home", str(tmp_path / "l")
    )
    assert (done.returncode, "Use it with `mesh join`" in done.stderr) == (1, True), done.stderr
    done = run_cli("join", cluster.address, "--token", user["token"], "--ca", user["ca"], "--home", str(tmp_path / "j"))
    assert (done.returncode, "Use it with `mesh login`" in done.stderr) == (1, True), done.stderr
    done = run_cli(
        "login", cluster.address, "--token", user["token"], "--ca", user["ca"], "--home", str(tmp_path / "l")
    )
    assert done.returncode == 0, done.stderr
    cluster.start_nodes("desk")
    taken = cluster.token("user", name="desk")
    done = run_cli(
        "login", cluster.address, "--token", taken["token"], "--ca", taken["ca"], "--home", str(tmp_path / "t")
    )
    assert "already in the mesh" in done.stderr
