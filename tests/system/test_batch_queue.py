"""The queue of batch jobs on a real mesh: fairness, leases, crashes and isolation."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from computemesh.exceptions import InvalidJobError, RequestRejectedError
from computemesh.models.batch import CancelSummary, ExecutorKind, JobRequest, JobSpec, TaskSpec
from computemesh.models.credits import CreditAccount
from computemesh.models.requirements import Requirement
from computemesh.testing import MeshHarness, wait_for
from tests.system.conftest import new_cluster
from tests.system.jobs import WAIT_FOR_FILE, User, set_policy


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as cluster:
        cluster.start_driver()
        cluster.start_node("desk", "--threads", "2")
        cluster.wait_for_nodes("desk")
        yield cluster


@pytest.fixture(scope="module")
def ada(mesh: MeshHarness) -> User:
    return User(mesh.login("ada"))


@pytest.fixture(scope="module")
def bob(mesh: MeshHarness) -> User:
    return User(mesh.login("bob"))


def start_blocked(cluster: MeshHarness, user: User, count: int, **options: object) -> tuple[str, Path]:
    """Start tasks that wait for files in the returned directory."""
    directory = Path(tempfile.mkdtemp(dir=cluster.shared))
    directory.chmod(0o777)
    return user.shell(WAIT_FOR_FILE, [{}] * count, arguments=(str(directory),), **options), directory


def test_script_contract(ada: User) -> None:
    source = """
        import json, os, sys, helper
        payload = json.load(sys.stdin)
        print("progress", end="\\r")
        devices = os.environ["MESH_DEVICE"], os.environ["GPUMESH_DEVICE"]
        print(json.dumps([helper.scale(payload["x"]), *devices, os.environ["WORD"], sys.argv[1], os.listdir("data")]))
        open("data/leftover", "w")
        print()
    """
    files = {"helper.py": b"def scale(x): return x * 10", "data/a": b""}
    job = ada.script(source, [{"x": x} for x in range(3)], files, variables={"WORD": "é"}, arguments=("-v",))
    assert ada.results(job) == [[x, "cpu", "cpu", "é", "-v", ["a"]] for x in (0, 10, 20)]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (
            "print('first'); print('not json')",
            "not JSON: not json. End the script with print(json.dumps(result)).\nfirst",
        ),
        ("pass", "printed nothing"),
        ("print('1' + ' ' * 3 * 10**6 + '2')", "exceeds 1 MB"),
        ("import os; print(1); os.kill(os.getpid(), 11)", "killed by SIGSEGV"),
        ("import os, time; os.kill(os.getppid(), 9); time.sleep(100)", "sandbox was killed"),
    ],
)
def test_bad_result_fails_task(ada: User, source: str, message: str) -> None:
    (task,) = ada.tasks(ada.script(source, retries=0))
    assert task.state == "failed"
    assert message in task.error


def test_long_log_keeps_both_ends(ada: User) -> None:
    job = ada.script("print('start'); print('x' * 20 * 10**6); print('NaN')")
    assert ada.tasks(job)[0].result_json == "NaN"
    log = ada.log(job)
    assert log.startswith("start\n")
    assert log.endswith("NaN\n")
    assert "bytes omitted" in log
    assert len(log) < 1.3e6


def test_long_output_paths_fail_task(ada: User) -> None:
    source = """
        import os
        os.makedirs(directory := "/".join(["," * 240] * 4))
        for index in range(600):
            open(f"{directory}/{index}", "w")
        print(1)
    """
    (task,) = ada.tasks(ada.script(source, outputs=("*",), retries=0))
    assert "paths exceed 400 kB" in task.error


def test_outputs_follow_no_links(mesh: MeshHarness, ada: User) -> None:
    node = mesh.get_home("desk") / "node"
    job = ada.shell(f"ln -s {node}/own.key key; ln -s /etc etc; echo 1 > ok", outputs=("ok", "key"), retries=0)
    (task,) = ada.tasks(job)
    assert "no file that matches the output 'key'" in task.error
    assert [file.path for file in task.outputs] == ["ok"]
    (task,) = ada.tasks(ada.shell("ln -s /etc etc", outputs=("etc/passwd",), retries=0))
    assert (task.state, task.outputs) == ("failed", ())


@pytest.mark.sandbox
def test_task_cannot_read_agent_files(mesh: MeshHarness, ada: User) -> None:
    key = mesh.get_home("desk") / "node" / "own.key"
    assert ada.results(ada.shell(f"cat {key} || echo hidden")) == ["hidden"]
    assert ada.results(ada.shell("id -u")) != [0]


def test_cancel_and_retry(mesh: MeshHarness, ada: User) -> None:
    job, directory = start_blocked(mesh, ada, 6, name="sweep")
    (directory / "0").touch()
    ada.wait_for_counts(job, succeeded=1, running=2)
    assert len(mesh.node("desk")["batch_tasks"]) == 2
    assert ada.cancel("sweep") == CancelSummary(pending=3, running=2, finished=1)
    assert ada.cancel(job) == CancelSummary(0, 0, 6)
    first = ada.tasks(job)[0]
    (directory / "all").touch()
    assert ada.retry(job) == 5
    assert ada.results(job) == list(range(6))
    assert ada.tasks(job)[0] == first
    ada.remove(job)
    with pytest.raises(RequestRejectedError, match="no job 'sweep'"):
        ada.get("sweep")


def test_oldest_job_first_within_share(mesh: MeshHarness, ada: User, bob: User) -> None:
    first, directory = start_blocked(mesh, ada, 10)
    ada.wait_for_counts(first, running=2)
    second = ada.shell("echo 1")
    other, other_directory = start_blocked(mesh, bob, 10)
    wait_for(lambda: "older job" in ada.get(second).waiting_reason, "the reason")

    def finish_one_task() -> bool:
        for task in ada.iterate_tasks(first, state=None):
            if task.state == "running" and not bob.get(other).counts.running:
                (directory / str(task.index)).touch()
                break
        return bool(bob.get(other).counts.running)

    wait_for(finish_one_task, "bob's share")
    ada.wait_for_counts(first, running=1)
    assert (bob.get(other).counts.running, ada.get(second).counts.pending) == (1, 1)
    (directory / "all").touch()
    (other_directory / "all").touch()
    assert (ada.results(second), bob.results(other)) == ([1], list(range(10)))


def test_jobs_are_private(mesh: MeshHarness, ada: User, bob: User) -> None:
    job = ada.shell("echo secret > out", outputs=("out",), name="private")
    (file,) = ada.tasks(job)[0].outputs
    assert job not in [item.id for item in bob.list_jobs()]
    assert job not in str(bob.driver.get("/v1/events"))
    admin, node = User(mesh.api.identity), User(mesh.enroll_node("idle"))
    assert admin.get(job).user == "ada"
    for caller in (bob, admin, node):
        for path in ("spec", "tasks", "logs", f"files/{file.sha256}"):
            with pytest.raises(RequestRejectedError):
                caller.driver.get(f"/v1/jobs/{job}/{path}")
    for action in (bob.cancel, bob.retry, bob.remove, bob.get):
        with pytest.raises(RequestRejectedError, match="You have no job"):
            action(job)


def test_false_input_size_is_refused(ada: User) -> None:
    (file,) = ada.get_spec(job := ada.shell("true", files={"data": b"12345"})).inputs
    ada.wait(job)
    task = TaskSpec(msgspec.Raw(b"{}"), (replace(file, path="small", size=0), file))
    with pytest.raises(RequestRejectedError, match="small has 5 bytes, not 0"):
        ada.submit(JobRequest(JobSpec(ExecutorKind.SHELL, "true"), [task]))


def test_idempotency_key(ada: User, bob: User) -> None:
    job = ada.shell("echo 1", key="once")
    assert ada.shell("echo 1", key="once") == job
    assert bob.shell("echo 1", key="once") != job
    with pytest.raises(RequestRejectedError, match=f"belongs to {job}"):
        ada.shell("echo 2", key="once")


def test_refused_job_stores_nothing(mesh: MeshHarness, ada: User) -> None:
    before = [job.id for job in ada.list_jobs()], sorted(mesh.home.glob("driver/job-files/*/*"))
    with pytest.raises(RequestRejectedError, match="No node can run this job: desk has 0 of 1 GPUs"):
        ada.script("print('never stored')", requirement=Requirement(gpu=1))
    with pytest.raises(InvalidJobError, match="Payload 1 has the cost -1"):
        ada.shell("true", [{}, {"cost": -1}])
    body = {"spec": {"executor": "shell", "command": "true"}, "tasks": [{"payload": {}}, {"payload": [1]}]}
    with pytest.raises(RequestRejectedError, match="Payload 1 is not a JSON object"):
        ada.driver.post("/v1/jobs", body)
    assert ([job.id for job in ada.list_jobs()], sorted(mesh.home.glob("driver/job-files/*/*"))) == before


@pytest.mark.e2e
def test_driver_crash_keeps_job(cluster: MeshHarness) -> None:
    cluster.start_node("desk", "--threads", "2", DASK_COMPUTEMESH__AGENT__OWNER="olga")
    ada, admin = User(cluster.login("ada")), User(cluster.api.identity)
    admin.configure_credits(True)
    with pytest.raises(RequestRejectedError, match="price of 4 tasks is 40, but your balance is 0"):
        start_blocked(cluster, ada, 4)
    for _ in range(2):
        assert admin.grant_credits("ada", 100, idempotency_key="once").balance == 100
    with pytest.raises(RequestRejectedError, match="belongs to a grant of 100 to ada"):
        admin.grant_credits("ada", -100, idempotency_key="once")
    job, directory = start_blocked(cluster, ada, 4)
    (directory / "0").touch()
    ada.wait_for_counts(job, succeeded=1, running=2)
    ada.wait_for_log(job, "started", 3)
    cluster.kill("driver")
    (directory / "1").touch()  # This result waits on the node.
    cluster.start_driver()
    ada.wait_for_counts(job, succeeded=2)
    (directory / "all").touch()
    assert ada.results(job) == [0, 1, 2, 3]
    assert ada.log(job).count("started") == 4
    assert admin.get_credits().accounts == (
        CreditAccount("@mesh", 8, earned=8),
        CreditAccount("ada", 60, spent=40),
        CreditAccount("olga", 32, earned=32),
    )


@pytest.mark.e2e
def test_expired_lease_rejects_late_result(tmp_path: Path) -> None:
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__JOBS__LEASE_TIMEOUT="5 s")
        cluster.start_nodes("desk")
        ada = User(cluster.login("ada"))
        command = f"{WAIT_FOR_FILE}; touch $1/$COMPUTEMESH_NODE; until [ -e $1/desk ]; do sleep 0.02; done"
        wait = "until [ $COMPUTEMESH_NODE = desk ] || [ -e $1/end ]; do sleep 0.02; done; echo $COMPUTEMESH_NODE"
        job = ada.shell(f"{command}; {wait}", arguments=(str(cluster.shared),), retries=0)
        ada.wait_for_log(job, "started")
        os.kill(cluster.processes["desk"].pid, 19)  # SIGSTOP
        (cluster.shared / "all").touch()
        cluster.start_nodes("rack")
        ada.wait_for_log(job, "started", 2)
        os.kill(cluster.processes["desk"].pid, 18)  # SIGCONT
        cluster.wait_for_nodes("desk")
        (cluster.shared / "end").touch()
        (task,) = ada.tasks(job)
        assert (task.result_json, task.node, task.attempts) == ('"rack"', "rack", 1)
        assert "desk stopped responding" in ada.log(job)


@pytest.mark.e2e
def test_restarted_agent_releases_leases(cluster: MeshHarness) -> None:
    cluster.start_nodes("desk")
    job, directory = start_blocked(cluster, ada := User(cluster.login("ada")), 1, retries=0)
    ada.wait_for_log(job, "started")
    cluster.kill("desk")
    cluster.start_node("desk")
    ada.wait_for_log(job, "desk no longer runs it")
    (directory / "all").touch()
    assert ada.results(job) == [0]


@pytest.mark.e2e
def test_node_task_cap_and_drain(cluster: MeshHarness) -> None:
    cluster.get_home("desk").mkdir()
    set_policy(cluster, "desk", "max-batch-tasks = 2")
    cluster.start_node("desk", "--threads", "4")
    job, directory = start_blocked(cluster, ada := User(cluster.login("ada")), 5)
    ada.wait_for_log(job, "started", 2)
    assert ada.get(job).counts.running == 2
    with pytest.raises(RequestRejectedError, match="still runs 2 tasks"):
        cluster.api.post("/v1/nodes/desk/drain", {"timeout": 0.2})
    (directory / "all").touch()
    assert cluster.api.post("/v1/nodes/desk/drain")["empty"]
    assert (ada.get(job).counts.pending, ada.get(job).waiting_reason) == (
        3,
        "No node can run the job now: desk is draining.",
    )


@pytest.mark.e2e
def test_notebook_preempts_batch(tmp_path: Path) -> None:
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__CLUSTERS__GRACE_PERIOD="1 s")
        cluster.start_node("desk", "--threads", "2")
        job, directory = start_blocked(cluster, ada := User(cluster.login("ada")), 2, retries=0)
        ada.wait_for_counts(job, running=2)
        with cluster.dask_client(cluster.login("bob"), wait=False) as client:
            assert client.submit(pow, 2, 5).result(timeout=60) == 32
        ada.wait_for_log(job, "Its slot was given to other work")
        (directory / "all").touch()
        assert ada.results(job) == [0, 1]


@pytest.mark.e2e
def test_notebook_preempts_own_batch_at_quota(tmp_path: Path) -> None:
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver(DASK_COMPUTEMESH__CLUSTERS__GRACE_PERIOD="1 s")
        cluster.start_node("desk", "--threads", "4")
        identity = cluster.login("ada")
        cluster.api.post("/v1/quotas/ada", {"max_slots": 2})
        job, directory = start_blocked(cluster, ada := User(identity), 2, retries=0)
        ada.wait_for_counts(job, running=2)
        with cluster.dask_client(identity, wait=False) as client:
            assert client.submit(pow, 2, 5).result(timeout=60) == 32
        (directory / "all").touch()
        assert ada.results(job) == [0, 1]


@pytest.mark.e2e
def test_inputs_wait_for_room(cluster: MeshHarness) -> None:
    cluster.start_node("desk", "--threads", "2", DASK_COMPUTEMESH__AGENT__TASK_LIMITS__DISK="5 MB")
    ada, bob = User(cluster.login("ada")), User(cluster.login("bob"))
    first, directory = start_blocked(cluster, ada, 1, files={"a": b"a" * 3 * 10**6})
    ada.wait_for_log(first, "started")
    second = bob.shell(f"test -e {directory}/all && wc -c < b", files={"b": b"b" * 3 * 10**6}, retries=0)
    bob.wait_for_counts(second, running=1)
    (directory / "all").touch()
    assert (ada.results(first), bob.results(second)) == ([0], [3 * 10**6])
    assert "disk limit is 5 MB" in bob.wait(bob.shell("true", files={"c": b"c" * 6 * 10**6})).error


@pytest.mark.e2e
def test_quota_and_revocation(cluster: MeshHarness) -> None:
    cluster.start_node("desk", "--threads", "3")
    ada = User(cluster.login("ada"))
    cluster.api.post("/v1/quotas/ada", {"max_slots": 2})
    with pytest.raises(RequestRejectedError, match="needs 3 slots, but your quota is 2"):
        ada.shell("true", requirement=Requirement(cpu=3))
    job, _ = start_blocked(cluster, ada, 4)
    ada.wait_for_log(job, "started", 2)
    assert ada.get(job).counts.running == 2
    cluster.api.post("/v1/revoke", {"name": "ada"})
    assert User(cluster.api.identity).wait(job).error == "Its user was revoked."


@pytest.mark.e2e
def test_broken_environment_fails_job(cluster: MeshHarness) -> None:
    from computemesh.models.environment import EnvironmentSpec, Package
    from computemesh.net.api_client import local_versions

    cluster.start_nodes("desk")
    ada, admin = User(cluster.login("ada")), User(cluster.api.identity)
    admin.configure_credits(True)
    admin.grant_credits("ada", 20)
    environment = EnvironmentSpec(local_versions().python, (Package("six", "0.0.0.1"),))
    job = ada.wait(ada.script("print(1)", [{}, {}], environment=environment))
    assert job.counts.failed == 2
    assert job.error.startswith("No node could run the job. On desk:")
    assert ada.get_credits().accounts == (CreditAccount("ada", 20),)
