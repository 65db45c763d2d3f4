"""The behavior that every executor of batch tasks must have, on a real mesh."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from computemesh.node_agent.control_server import send_command
from computemesh.testing import MeshHarness, wait_for
from computemesh.utils.directories import remove_tree
from tests.system.conftest import new_cluster, restore_nodes
from tests.system.images import ALLOW_IMAGES, IMAGE, import_image, require_podman
from tests.system.jobs import User, find_task_processes, set_policy

pytestmark = pytest.mark.e2e

POLICY = f"""{ALLOW_IMAGES}
idle-after = "0 s"
resume-after = "0 s"
evict-after = "1 h"
owner-cpu-threshold = "100 %"
min-battery = "0 %"
max-temperature = "120 °C"
reserved-memory = "0 B"
allow-metered = true
"""
"""The node is not dedicated, so that it can be suspended. This policy ignores the state of the test machine."""
SUSPENSION = 10


@dataclass(frozen=True)
class Programs:
    """The same four programs for one executor. `start` takes a user, a program, the payloads and job options."""

    start: Callable[..., str]
    double: str
    """Returns twice the payload's ``x``."""
    fail: str
    """Fails, and prints ``broken``."""
    spin: str
    """Uses the CPU forever. If possible, it does so in a descendant that has left its session and its parent."""
    copy: str = ""
    """Copies the input ``data/in.csv`` to ``out.csv``. Empty if programs cannot choose their output files."""
    get_value: Callable[[Any], int] = lambda result: result


EXECUTORS = {
    "sql": Programs(
        User.sql,
        double="SELECT * FROM input, range(2)",
        fail="SELECT error('broken')",
        spin="SELECT max(hash(range)) FROM range(1000000000000000)",
    ),
    "script": Programs(
        User.script,
        double="import json, sys; print('working'); print(json.load(sys.stdin)['x'] * 2)",
        fail="raise ValueError('broken')",
        spin="""
            import os, time
            if not os.fork():
                os.setsid()
                if os.fork():
                    os._exit(0)
                while True:
                    pass
            time.sleep(1000)
        """,
        copy="import shutil; shutil.copyfile('data/in.csv', 'out.csv'); print(0)",
    ),
    "shell": Programs(
        User.shell,
        double="echo working; echo $(($(tr -dc 0-9) * 2))",
        fail="echo broken >&2; exit 3",
        spin="(setsid sh -c 'while :; do :; done' &); sleep 1000",
        copy="cat data/in.csv > out.csv",
    ),
}
EXECUTORS["container"] = replace(EXECUTORS["shell"], start=partial(User.shell, image=IMAGE))


def apply_policy(mesh: MeshHarness, text: str = "", suspend: bool = False) -> None:
    set_policy(mesh, "desk", f'{POLICY}reserved-disk = "{"1000 PB" if suspend else "0 B"}"\n{text}')


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as cluster:
        cluster.node_options = ("--not-dedicated", "--threads", "1", "--memory", "1GB")
        cluster.start_driver()
        cluster.get_home("desk").mkdir(parents=True, exist_ok=True)
        apply_policy(cluster)
        cluster.start_nodes("desk")
        yield cluster


@pytest.fixture(scope="module")
def ada(mesh: MeshHarness) -> User:
    return User(mesh.login("ada"))


@pytest.fixture(scope="module")
def image(mesh: MeshHarness) -> Iterator[None]:
    require_podman()
    import_image(mesh.get_home("desk"))
    yield
    remove_tree(mesh.get_home("desk") / "images")


@pytest.fixture(params=EXECUTORS)
def programs(request: pytest.FixtureRequest, mesh: MeshHarness, ada: User) -> Iterator[Programs]:
    if request.param == "container":
        request.getfixturevalue("image")
    yield EXECUTORS[request.param]
    apply_policy(mesh)
    for job in ada.list_jobs():
        ada.cancel(job.id)
    restore_nodes(mesh, "desk")


def wait_until_spinning(job: str) -> list[psutil.Process]:
    def find() -> list[psutil.Process]:
        processes = find_task_processes(job)
        try:
            return processes if any(sum(process.cpu_times()[:2]) > 0.5 for process in processes) else []
        except psutil.NoSuchProcess:
            return []

    return wait_for(find, "the task to use the CPU", 120)


def wait_until_gone(job: str) -> None:
    wait_for(lambda: not find_task_processes(job), "the task's processes to exit")


def test_results_in_order(ada: User, programs: Programs) -> None:
    job = programs.start(ada, programs.double, [{"x": x} for x in range(4)])
    assert [programs.get_value(result) for result in ada.results(job)] == [0, 2, 4, 6]


def test_failure_uses_three_attempts(ada: User, programs: Programs) -> None:
    (task,) = ada.tasks(job := programs.start(ada, programs.fail))
    assert (task.state, task.attempts, task.result_json) == ("failed", 3, "")
    assert "exited with code" in task.error
    assert "broken" in task.error
    assert "[Attempt 3 failed." in ada.log(job)


@pytest.mark.parametrize("programs", [name for name in EXECUTORS if EXECUTORS[name].copy], indirect=True)
def test_files(ada: User, programs: Programs, tmp_path: Path) -> None:
    data = b"a\n" + b"1234567\n" * 200_000
    job = programs.start(ada, programs.copy, files={"data/in.csv": data}, outputs=("out.csv",))
    ada.results(job)
    (file,) = [file for file in ada.tasks(job)[0].outputs if file.path == "out.csv"]
    ada.download_output(job, file, tmp_path / "out.csv")
    assert (tmp_path / "out.csv").read_bytes() == data


@pytest.mark.parametrize(("limit", "message"), [("timeout", "timeout of 2 s"), ("cpu_timeout", "2 s of CPU time")])
def test_limit_kills_tree(ada: User, programs: Programs, limit: str, message: str) -> None:
    (task,) = ada.tasks(job := programs.start(ada, programs.spin, retries=0, **{limit: 2}))
    assert message in task.error
    wait_until_gone(job)


def test_cancel_kills_tree(ada: User, programs: Programs) -> None:
    wait_until_spinning(job := programs.start(ada, programs.spin))
    assert ada.cancel(job).running == 1
    wait_until_gone(job)


def suspend(mesh: MeshHarness, job: str) -> list[psutil.Process]:
    """Suspend the node, and return the job's processes once all of them have stopped."""

    def find_stopped() -> list[psutil.Process]:
        processes = find_task_processes(job)
        return processes if all(process.status() == psutil.STATUS_STOPPED for process in processes) else []

    apply_policy(mesh, suspend=True)
    wait_for(lambda: mesh.node("desk")["harvest"] == "suspended", "the suspension")
    return wait_for(find_stopped, "the task's processes to stop")


def test_owner_suspends(mesh: MeshHarness, ada: User, programs: Programs) -> None:
    wait_until_spinning(job := programs.start(ada, programs.spin, retries=0, timeout=SUSPENSION))
    processes = suspend(mesh, job)
    time.sleep(SUSPENSION)  # The timeout would expire if this counted.
    assert ada.get(job).counts.running == 1
    assert {process.status() for process in processes} == {psutil.STATUS_STOPPED}
    apply_policy(mesh)
    wait_for(lambda: all(process.status() != psutil.STATUS_STOPPED for process in processes), "the task to resume")
    (task,) = ada.tasks(job)
    assert f"timeout of {SUSPENSION} s" in task.error


def test_owner_evicts(mesh: MeshHarness, ada: User, programs: Programs) -> None:
    wait_until_spinning(job := programs.start(ada, programs.spin, retries=0))
    send_command(mesh.get_home("desk") / "node", "pause")
    wait_until_gone(job)
    ada.wait_for_counts(job, pending=1)
    assert next(ada.iterate_tasks(job)).attempts == 0
    send_command(mesh.get_home("desk") / "node", "resume")
    wait_until_spinning(job)


def test_owner_timeout(mesh: MeshHarness, ada: User, programs: Programs) -> None:
    apply_policy(mesh, 'batch-timeout = "2 s"')
    try:
        wait_for(lambda: mesh.node("desk")["info"]["batch"]["timeout"] == 2, "the new policy")
        (task,) = ada.tasks(job := programs.start(ada, programs.spin, retries=0, timeout=600))
    finally:
        apply_policy(mesh)
        wait_for(lambda: mesh.node("desk")["info"]["batch"]["timeout"] is None, "the old policy")
    assert "the timeout that the node's owner has set" in task.error
    wait_until_gone(job)


@pytest.mark.parametrize("suspended", [False, True])
def test_agent_crash_leaves_no_process(mesh: MeshHarness, ada: User, programs: Programs, suspended: bool) -> None:
    wait_until_spinning(job := programs.start(ada, programs.spin, retries=0))
    if suspended:
        suspend(mesh, job)
    agent = mesh.processes.pop("desk")
    agent.kill()
    agent.wait()
    wait_until_gone(job)
