"""Three drivers that share a PostgreSQL database."""

from __future__ import annotations

import http.client
import json
import signal
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from computemesh.exceptions import DriverUnreachableError, RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.environments import base_python, capture_subset, install_environment
from computemesh.testing.processes import is_alive
from computemesh.testing.services import EtcdServer, PostgresServer
from tests.system.conftest import new_cluster
from tests.system.kernels import start_kernel
from tests.system.packages import install_version
from tests.system.test_failover import kill

pytestmark = pytest.mark.ha

DRIVERS = "driver", "second", "third"


@dataclass
class Mesh:
    harness: MeshHarness
    database: PostgresServer
    stack: ExitStack

    def connect(self, user):
        return self.stack.enter_context(self.harness.dask_client(self.harness.login(user), set_as_default=False))


@pytest.fixture
def mesh(request, tmp_path) -> Iterator[Mesh]:
    with ExitStack() as stack:
        database = stack.enter_context(PostgresServer())
        options = ["--state", database.url, "--storage", str(tmp_path / "storage")]
        if getattr(request, "param", "") == "etcd":
            options += ["--election", stack.enter_context(EtcdServer()).url]
        # A restart on a busy machine must not count as the loss of a driver.
        timeout = "8 s" if getattr(request, "param", "") == "impatient" else "2 minutes"
        harness = stack.enter_context(MeshHarness(environment={"DASK_COMPUTEMESH__DRIVER__FAILOVER_TIMEOUT": timeout}))
        harness.start_driver(*options)
        harness.add_drivers(*DRIVERS[1:])
        yield Mesh(harness, database, stack)


def probe(harness, driver, path, **headers):
    """Send a request without a certificate, as a load balancer does."""
    context = ssl.create_default_context(cafile=harness.home / "admin" / "ca.crt")
    with closing(http.client.HTTPSConnection(harness.get_address(driver), context=context, timeout=30)) as connection:
        try:
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            response.text = response.read().decode()
        except (ConnectionError, ssl.SSLEOFError) as error:  # A leader closes its connections when its term ends.
            raise DriverUnreachableError(str(error)) from None
        return response


def run(harness, *arguments, driver="driver"):
    result = run_cli(*arguments, "--home", str(harness.get_home(driver)))
    assert result.returncode == 0, result.stderr
    return result.stdout


def make_task(directory: Path):
    def task(name):
        with (directory / f"{name}.starts").open("a") as file:
            file.write("x")
        while not (directory / "release").exists():
            time.sleep(0.05)
        return name

    return task


def test_roles(mesh):
    harness = mesh.harness
    listed = json.loads(run(harness, "drivers", "list", "--json", driver="third"))
    assert sorted(row["role"] for row in listed) == ["follower", "follower", "leader"]
    assert [probe(harness, name, "/healthz").status for name in DRIVERS] == [200, 200, 200]
    assert [probe(harness, name, "/readyz").status for name in DRIVERS] == [200, 503, 503]
    page = probe(harness, "second", "/ui/", accept="text/html")
    assert (page.status, page.getheader("location")) == (307, f"https://{harness.address}/ui/")
    assert "This driver is a follower" in wait_for(lambda: harness.log("second"))

    # A revocation of the local administrator reaches the copies on all drivers, which then get new certificates.
    certificate = (harness.get_home("second") / "admin" / "own.crt").read_bytes()
    run(harness, "revoke", "admin")
    wait_for(lambda: (harness.get_home("second") / "admin" / "own.crt").read_bytes() != certificate)
    wait_for(lambda: DriverClient(load_identity(harness.get_home("second") / "admin")).status())


def test_down_on_killed_driver(mesh):
    harness = mesh.harness
    mesh.connect("alice")
    host = next(name for name, row in harness.list_drivers().items() if row.schedulers)
    wait_for(lambda: len(load_identity(harness.get_home(host) / "admin").drivers) == 3, "the saved addresses")
    harness.stop(host, signal.SIGKILL)
    assert "of alice" in run(harness, "down", "--yes", driver=host)
    assert not harness.tree(host)
    assert [harness.processes[name].wait(60) for name in DRIVERS if name != host] == [0, 0]
    assert "No driver responds" in run(harness, "down", driver=host)


def test_driver_needs_bundle(mesh, tmp_path):
    harness = mesh.harness
    ports = "--port", str(harness.reserve_port()), "--scheduler-port", str(harness.reserve_port())
    urls = "--state", mesh.database.url, "--storage", str(tmp_path / "storage")
    result = run_cli("up", "--home", str(tmp_path / "stranger"), *ports, *urls)
    assert result.returncode == 1
    assert "mesh drivers add" in result.stderr
    assert not list((tmp_path / "stranger").glob("driver/authority*"))


@pytest.mark.timeout(600)
def test_rolling_upgrade_keeps_schedulers(mesh, monkeypatch):
    harness, captured = mesh.harness, capture_subset("computemesh")
    monkeypatch.setattr("computemesh.kernel.client.session.capture_environment", lambda: captured)
    upgrade = install_version(harness.directory / "upgrade", "0.2.0")
    harness.node_options = ("--dedicated", "--threads", "3", "--memory", "2GB")
    harness.start_nodes("desk")
    users = "alice", "bob", "carol"
    clients = [mesh.connect(user) for user in users]
    assert [row.schedulers for row in harness.list_drivers().values()] == [1, 1, 1]
    task = make_task(harness.shared)
    futures = [client.submit(task, user) for client, user in zip(clients, users, strict=True)]
    wait_for(lambda: len(list(harness.shared.glob("*.starts"))) == 3)
    schedulers = [harness.scheduler_process(user) for user in users]

    assert "stepped down" in run(harness, "drivers", "step-down")
    assert harness.find_leader() != "driver"
    for name in DRIVERS:
        assert harness.stop(name) == 0
        harness.launch_driver(name, **upgrade)
        wait_for(lambda name=name: probe(harness, name, "/healthz").status == 200)
        harness.wait_for_drivers(*DRIVERS)
        wait_for(lambda name=name: harness.list_drivers()[name].version == "0.2.0")
        wait_for(lambda: all(cluster.phase == "running" for cluster in harness.api.clusters()))

    (harness.shared / "release").touch()
    assert [future.result(60) for future in futures] == list(users)
    assert [path.read_text() for path in harness.shared.glob("*.starts")] == ["x"] * 3
    assert all(map(is_alive, schedulers))
    assert [cluster.scheduler_starts for cluster in harness.api.clusters()] == [1, 1, 1]

    # The new version no longer provides the cluster's packages, so the driver must build them for the next scheduler.
    kill(schedulers[0])
    assert clients[0].submit(str.upper, futures[0]).result(300) == "ALICE"
    assert [path.read_text() for path in harness.shared.glob("*.starts")] == ["x"] * 3

    output = run(harness, "down", "--yes", driver="second")
    assert all(f"of {user}" in output for user in users)
    assert [harness.processes[name].wait(60) for name in DRIVERS] == [0, 0, 0]
    assert not any(map(is_alive, schedulers))


@pytest.mark.parametrize("mesh", ["postgresql", "etcd"], indirect=True)
def test_stopped_leader_is_replaced(mesh):
    harness = mesh.harness
    harness.start_nodes("desk")
    before = harness.token()["identifier"]
    harness.processes["driver"].send_signal(signal.SIGSTOP)
    wait_for(lambda: any(probe(harness, name, "/readyz").status == 200 for name in DRIVERS[1:]), "a new leader")
    after = harness.token()["identifier"]
    harness.wait_for_nodes("desk")
    harness.processes["driver"].send_signal(signal.SIGCONT)
    harness.wait_for_drivers(*DRIVERS)
    assert harness.find_leader() != "driver"
    assert {before, after} <= {token["identifier"] for token in harness.api.get("/v1/tokens")}
    assert not harness.events("node-dead")


@pytest.mark.parametrize("mesh", ["impatient"], indirect=True)
@pytest.mark.parametrize("fault", ["kill", "stop"])
def test_scheduler_moves(mesh, fault):
    harness = mesh.harness
    harness.start_nodes("desk")
    client = mesh.connect("alice")
    finished = client.submit(time.time_ns, pure=False)
    wait_for(finished.done)
    future, start = client.submit(make_task(harness.shared), "alice"), time.time_ns()
    wait_for((harness.shared / "alice.starts").exists)
    old, host = (
        harness.scheduler_process(),
        next(name for name, row in harness.list_drivers().items() if row.schedulers),
    )
    if fault == "kill":
        harness.kill(host)
    else:
        harness.signal_tree(host, signal.SIGSTOP)

    wait_for(lambda: harness.events("scheduler-moved"), "the scheduler to move")
    (harness.shared / "release").touch()
    assert future.result(90) == "alice"
    assert finished.result(60) < start
    assert (harness.shared / "alice.starts").read_text() == "x"
    assert harness.list_drivers()[host].role == "offline"

    if fault == "stop":
        harness.signal_tree(host, signal.SIGCONT)
        wait_for(lambda: not is_alive(old), "the driver to kill its outdated scheduler")
    else:
        run(harness, "drivers", "remove", harness.get_address(host), driver=harness.find_leader())
        assert host not in harness.list_drivers()
    assert client.submit(abs, -1).result(60) == 1


ANALYSIS = """
import pathlib, time
import pandas

def total(month, shared):
    with open(f"{shared}/starts", "a") as file:
        file.write(str(month))
    while month == 2 and not pathlib.Path(shared, "release").exists():
        time.sleep(0.05)
    sales = pandas.read_csv("sales.csv")
    return sales[sales.month == month].amount.sum()
"""


@pytest.mark.timeout(600)
def test_named_job_survives_its_driver(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "analysis.py").write_text(ANALYSIS)
    (project / "sales.csv").write_text("month,amount\n1,10\n2,20\n3,30\n1,1\n2,2\n3,3\n")
    driver_python = install_environment(capture_subset("computemesh", "psycopg", "psycopg-binary"), tmp_path / "venv")
    python = install_environment(capture_subset("computemesh", "ipykernel", "pandas"), tmp_path / "user-venv")
    with PostgresServer() as database, new_cluster(tmp_path) as harness:
        harness.environment |= {"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
        harness.interpreter = str(driver_python)
        harness.start_driver("--state", database.url, "--storage", str(tmp_path / "storage"))
        harness.add_drivers(*DRIVERS[1:])
        harness.interpreter = str(base_python())
        harness.node_options = ("--dedicated", "--threads", "1", "--memory", "3GB")
        harness.start_nodes("desk")
        harness.login("alice")
        assert subprocess.run([harness.interpreter, "-c", "import pandas"], capture_output=True, check=False).returncode
        home, starts = harness.get_home("alice"), harness.shared / "starts"
        with start_kernel(project, home, python) as kernel:
            kernel.run("import analysis, computemesh as mesh")
            kernel.run(f"mesh.map(analysis.total, [1, 2, 3], shared={str(harness.shared)!r}, job='sales');")
        wait_for(lambda: starts.exists() and "2" in starts.read_text(), "the second task", timeout=240)

        harness.kill(next(name for name, row in harness.list_drivers().items() if row.schedulers))
        wait_for(lambda: harness.events("scheduler-moved"), "the scheduler to move", timeout=120)
        (harness.shared / "release").touch()
        wait_for(lambda: "3" in starts.read_text(), "the job to continue without a client", timeout=240)
        with start_kernel(project, home, python) as kernel:
            kernel.run("import computemesh as mesh")
            assert kernel.value("[int(total) for total in mesh.job('sales').result()]") == [11, 22, 33]
        assert sorted(starts.read_text()) == ["1", "2", "3"]


def test_work_continues_without_database(mesh):
    harness = mesh.harness
    harness.start_nodes("desk")
    client = mesh.connect("alice")
    future = client.submit(make_task(harness.shared), "alice")
    wait_for((harness.shared / "alice.starts").exists)
    token = harness.token()["identifier"]

    mesh.database.kill()
    wait_for(lambda: all(probe(harness, name, "/readyz").status == 503 for name in DRIVERS))
    text = wait_for(lambda: "cannot lead" in (text := probe(harness, "second", "/readyz").text) and text)
    assert str(mesh.database.port) not in text
    with pytest.raises(RequestRejectedError, match="database"):
        harness.token()
    (harness.shared / "release").touch()
    assert future.result(60) == "alice"
    assert client.submit(abs, -1).result(60) == 1

    mesh.database.start()
    # After a short outage, the same leader continues. It lists the drivers before it has noticed the database.
    wait_for(lambda: probe(harness, harness.find_leader(), "/readyz").status == 200, "the leader to be ready")
    harness.wait_for_drivers(*DRIVERS)
    assert token in {token["identifier"] for token in harness.api.get("/v1/tokens")}
    assert client.submit(abs, -2).result(60) == 2
    assert [cluster.scheduler_starts for cluster in harness.api.clusters()] == [1]
    assert not harness.events("node-dead")
