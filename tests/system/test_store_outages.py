"""Running work on a real mesh while its database is down, hung, unreachable or full."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from computemesh.exceptions import DriverError
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.network import ip, virtual_network
from computemesh.testing.services import PostgresServer
from tests.system.conftest import new_cluster
from tests.system.jobs import User

pytestmark = pytest.mark.ha

Outage = Callable[[], AbstractContextManager[None]]

# The task prints a line and waits, before and during the outage. Then it writes an output file.
TASK = """
step() { echo "$2 $MESH_TASK"; touch "$1/$2-$MESH_TASK"; until [ -e "$1/$2" ]; do sleep 0.05; done; }
step "$1" before; step "$1" during; sleep 1.5; echo $MESH_TASK > out; touch "$1/end-$MESH_TASK"; echo $MESH_TASK
"""


@contextmanager
def between(start: Callable[[], object], end: Callable[[], object]) -> Iterator[None]:
    start()
    try:
        yield
    finally:
        end()


@contextmanager
def restart_after(outage: Outage, server: PostgresServer) -> Iterator[None]:
    """PostgreSQL exits if it cannot extend its log."""
    with outage():
        yield
    server.kill()
    server.start()


def mount_small_disk(stack: ExitStack, directory: Path, size: str) -> Outage:
    """Mount a file system, and return a context in which it is full."""
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", directory], check=True)
    stack.callback(subprocess.run, ["umount", "--lazy", directory], check=True)

    def fill() -> None:
        with suppress(OSError), (directory / "filler").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(2**16))

    return partial(between, fill, (directory / "filler").unlink)


@pytest.fixture(params=["sqlite-full", "postgresql-full", "killed", "suspended", "partitioned"])
def setup(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[MeshHarness, Outage]]:
    with ExitStack() as stack:
        options: tuple[str, ...] = ()
        if request.param == "sqlite-full":
            outage = mount_small_disk(stack, tmp_path / "driver", "64m")
        elif request.param == "postgresql-full":
            disk = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            outage = mount_small_disk(stack, disk, "128m")
            server = stack.enter_context(PostgresServer(parent=disk))
            options, outage = ("--state", server.url), partial(restart_after, outage, server)
        elif request.param == "partitioned":
            namespace = stack.enter_context(virtual_network()).add_switch()
            # The link stays up, so packets are dropped without an error.
            ip("link", "add", namespace, "type", "veth", "peer", "name", "db", "netns", namespace)
            ip("addr", "add", "198.18.77.1/30", "dev", namespace)
            ip("link", "set", namespace, "up")
            ip("-n", namespace, "link", "set", "db", "up")
            add, delete = (
                partial(ip, "-n", namespace, "addr", verb, "198.18.77.2/30", "dev", "db") for verb in ("add", "del")
            )
            add()
            server = stack.enter_context(PostgresServer("198.18.77.2", ["nsenter", f"--net=/run/netns/{namespace}"]))
            options, outage = ("--state", server.url), partial(between, delete, add)
        else:
            server = request.getfixturevalue("postgres")
            actions = (server.kill, server.start) if request.param == "killed" else (server.suspend, server.resume)
            options, outage = ("--state", server.create_database()), partial(between, *actions)
        mesh = stack.enter_context(new_cluster(tmp_path))
        mesh.start_driver(*options, *(("--storage", str(tmp_path / "storage")) if options else ()))
        mesh.start_node("desk", "--threads", "3")
        mesh.wait_for_nodes("desk")
        yield mesh, outage


def start_job(mesh: MeshHarness, user: User) -> str:
    job = user.shell(TASK, [{}] * 2, arguments=(str(mesh.shared),), outputs=("out",))
    user.wait_for_log(job, "before", 2)
    return job


def finish_tasks(mesh: MeshHarness) -> None:
    for step in ("before", "during"):
        (mesh.shared / step).touch()
    wait_for(lambda: len(list(mesh.shared.glob("end-*"))) == 2, "the tasks to end")


def check_job(user: User, job: str) -> None:
    tasks = wait_for(lambda: user.tasks(job))
    assert [(task.state, task.attempts, len(task.outputs)) for task in tasks] == [("succeeded", 1, 1)] * 2
    lines = [line for line in user.log(job).splitlines() if not line.startswith("[Preparing")]
    assert sorted(lines) == ["0", "1", "before 0", "before 1", "during 0", "during 1"]


def test_work_continues(setup: tuple[MeshHarness, Outage]) -> None:
    mesh, outage = setup
    identity = mesh.login("ada")
    ada = User(identity)
    with mesh.dask_client(identity) as client:
        held = client.submit(sum, [1, 2])
        assert held.result() == 3
        job, accepted = start_job(mesh, ada), []
        with outage():
            # A full disk has room for a few more writes in the database's files.
            with pytest.raises(DriverError, match="database") as caught:  # noqa: PT012
                for number in range(2000):
                    accepted.append(ada.shell("true", key=f"key-{number}"))
            assert getattr(caught.value, "status", 503) == 503
            finish_tasks(mesh)
            assert client.submit(abs, held).result(timeout=90) == 3
        check_job(ada, job)
        assert client.submit(float, held).result(timeout=90) == 3
    assert all(ada.wait(other).state == "succeeded" for other in accepted)
    assert not mesh.events("node-dead")
    assert len(mesh.events("allocation-started")) == 1
    mesh.check_running("desk")
    assert "Traceback" not in mesh.log("driver") + (mesh.home / "logs" / "driver.log").read_text()


@pytest.mark.parametrize("setup", ["suspended"], indirect=True)
def test_next_leader_gets_output_from_outage(setup: tuple[MeshHarness, Outage]) -> None:
    mesh, outage = setup
    ada = User(mesh.login("ada"))
    job = start_job(mesh, ada)
    with outage():
        finish_tasks(mesh)
        mesh.kill("driver")
        mesh.launch_driver("driver")
        wait_for(
            lambda: "Cannot take part" in (mesh.home / "logs" / "driver.log").read_text().rpartition("leader for")[2]
        )
    check_job(ada, job)
