"""Named jobs and published datasets outlive their client, their scheduler and the driver."""

from __future__ import annotations

import queue
import shutil
import signal
import socket
import threading
from contextlib import closing, suppress

import psutil
import pytest

from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import find_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.harness import DRIVER
from computemesh.testing.services import PostgresServer
from tests.system.conftest import restore_nodes
from tests.system.kernels import start_kernel, start_mesh

NODES = ("desk", "rack")
SETUP = """
import os, socket, dask, distributed, computemesh as mesh
from pathlib import Path
def step(index, *inputs):
    with socket.create_connection(("127.0.0.1", {port})) as gate:
        gate.sendall(bytes([index]))
        gate.recv(1)
    return index
"""


class Gate:
    """Records each start of a task, and blocks the task until `open` is called."""

    def __init__(self):
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port, self.started = self._listener.getsockname()[1], []
        self._waiting, self._is_open = queue.SimpleQueue(), False
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.started += connection.recv(1)
                self._waiting.put(connection)
                if self._is_open:
                    self.open()

    def wait_for(self, count):
        wait_for(lambda: len(self.started) >= count, f"{count} tasks to start")

    def release(self, count):
        for _ in range(count):
            self._waiting.get(timeout=120).close()

    def open(self):
        self._is_open = True
        with suppress(queue.Empty):
            while True:
                self._waiting.get_nowait().close()

    def close(self):
        self.open()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with start_mesh(tmp_path_factory.mktemp("mesh"), *NODES) as harness:
        yield harness


@pytest.fixture
def harness(shared):
    yield shared
    if DRIVER not in shared.processes:
        shared.start_driver()
    for cluster in shared.api.clusters():
        shared.api.stop_cluster(cluster.id)
    restore_nodes(shared, *NODES)


@pytest.fixture
def gate():
    with closing(Gate()) as gate:
        yield gate


@pytest.fixture
def run(harness, gate, tmp_path):
    """Run code in a new kernel that then exits. Return the value of its last line."""

    def run(code):
        with start_kernel(tmp_path, harness.get_home("alice")) as kernel:
            kernel.run(SETUP.format(port=gate.port))
            return kernel.value(code)

    return run


@pytest.fixture
def kernel(harness, gate, tmp_path):
    with start_kernel(tmp_path, harness.get_home("alice")) as kernel:
        kernel.run(SETUP.format(port=gate.port))
        yield kernel


def kill(process):
    for member in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            member.kill()


def kill_scheduler(harness):
    starts = len(harness.events("scheduler-started"))
    kill(harness.scheduler_process())
    return lambda: wait_for(lambda: len(harness.events("scheduler-started")) > starts, "a new scheduler")


def kill_driver(harness):
    harness.kill(DRIVER)
    harness.start_driver()


def kill_everything(harness):
    for name in NODES:
        harness.kill(name)
    kill_driver(harness)
    harness.start_nodes(*NODES)


def interrupt_driver(harness):
    harness.stop(DRIVER, signal.SIGINT)
    harness.start_driver()


CATCH = """
def fail(function):
    try:
        return function()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
"""


@pytest.mark.e2e
@pytest.mark.parametrize("failure", [kill_scheduler, kill_driver, interrupt_driver])
def test_job_resumes_without_client(harness, gate, run, failure):
    expiry = run(
        """
        mesh.gather(mesh.map(abs, [-1, -2], job="done"))
        mesh.map(step, range(8), job="night", ttl="3 hours")
        mesh.job("night").expires_at
        """
    )
    gate.release(3)
    gate.wait_for(5)
    failure(harness)
    gate.open()
    gate.wait_for(8)
    results = run("mesh.job('done').result(), mesh.job('night').result(), mesh.job('night').expires_at")
    assert results == ([1, 2], list(range(8)), expiry)
    assert sorted(gate.started) == list(range(8))


@pytest.mark.e2e
def test_connected_client_repeats_nothing(harness, gate, kernel):
    kernel.run("futures = mesh.map(step, range(6), job='night')")
    gate.release(2)
    gate.wait_for(4)
    kill_scheduler(harness)
    assert kernel.value("mesh.job('night').counts['finished']") == 2
    gate.open()
    assert kernel.value("mesh.gather(futures)") == kernel.value("mesh.job('night').result()") == list(range(6))
    assert sorted(gate.started) == list(range(6))


@pytest.mark.e2e
def test_files_survive_loss_of_all_processes(harness, gate, run, tmp_path):
    (tmp_path / "in.txt").write_text("data")
    (tmp_path / "helper.py").write_text("def shout(text): return text.upper()")
    run(
        """
        import helper
        def convert(index, blob):
            step(index)
            Path(f"{index}.txt").write_text(helper.shout(Path("in.txt").read_text()))
            return len(blob)
        mesh.map(convert, range(4), blob=os.urandom(3_000_000), job="night");
        """
    )
    gate.release(2)
    gate.wait_for(4)
    kill_everything(harness)
    gate.open()
    gate.wait_for(8)
    assert run("mesh.job('night').result()") == [3_000_000] * 4
    assert [(tmp_path / f"{index}.txt").read_text() for index in range(4)] == ["DATA"] * 4


@pytest.mark.e2e
def test_outputs_of_finished_tasks_survive(harness, gate, run, tmp_path):
    run(
        """
        def log(index):
            step(index)
            with open("log.txt", "a") as file:
                file.write(str(index))
        mesh.map(log, range(4), job="night");
        """
    )
    gate.release(2)
    gate.wait_for(4)
    kill_scheduler(harness)
    gate.open()
    run("mesh.job('night').result()")
    assert sorted((tmp_path / "log.txt").read_text()) == list("0123")


@pytest.mark.e2e
def test_dataset_needs_its_scattered_input(harness, run, tmp_path_factory):
    module = tmp_path_factory.mktemp("modules") / "uploaded.py"
    module.write_text("def double(value): return 2 * value")
    run(
        f"""
        client = distributed.Client()
        client.wait_for_workers(1)
        client.upload_file({str(module)!r})
        def double(value):
            import uploaded
            return uploaded.double(value)
        client.publish_dataset(scattered=client.submit(double, client.scatter(1)))
        client.publish_dataset(computed=dask.delayed(double)(dask.delayed(double)(2)).persist())
        """
    )
    read = """
client = distributed.Client()
fail(client.get_dataset("scattered").result), client.get_dataset("computed").compute()
"""
    kill_scheduler(harness)()
    assert run(CATCH + read) == (2, 8)
    kill_everything(harness)
    error, computed = run(CATCH + read)
    assert ("Scatter or submit the value again" in error, computed) == (True, 8)


@pytest.mark.e2e
def test_task_does_not_wait_for_exited_client(harness, gate, run):
    run(
        """
        def read():
            try:
                step(0), Path("in.txt").read_text()
            finally:
                step(1)
        mesh.keep(mesh.submit(read), "unstaged");
        """
    )
    gate.wait_for(1)
    kill_scheduler(harness)()
    gate.open()
    wait_for(lambda: 1 in gate.started, "the read to fail")


@pytest.mark.e2e
def test_tasks_never_lack_variables(harness, gate, run):
    run(
        """
        mesh.set_env_vars({"TOKEN": "correct-horse"})
        mesh.map(lambda index: (step(index), os.environ.get("TOKEN"))[1], range(4), job="night");
        """
    )
    gate.wait_for(2)
    harness.kill("rack")
    kill_scheduler(harness)()
    harness.start_node("rack")
    gate.open()
    assert run("mesh.job('night').result()") == ["correct-horse"] * 4
    stored = [*(harness.home / "driver").glob("*.sqlite*"), *(harness.home / "driver/cluster-files").rglob("*.*")]
    assert any(b"TOKEN" in path.read_bytes() for path in stored)
    assert not any(b"correct-horse" in path.read_bytes() for path in stored)

    kill_everything(harness)
    assert "environment variables TOKEN" in run(CATCH + "fail(mesh.job('night').result)")
    assert run("mesh.set_env_vars({'TOKEN': 'new'}); mesh.job('night').result()") == ["new"] * 4


@pytest.mark.e2e
def test_changes_during_driver_outage(harness, gate, kernel, run):
    kernel.run(CATCH + "job = mesh.keep(mesh.map(abs, [-1]), 'old'); job.result(); mesh.submit(abs, -2, job='kept');")
    scheduler = harness.scheduler_process()
    harness.stop(DRIVER, signal.SIGKILL)
    assert "the driver must store it first" in kernel.value("fail(lambda: mesh.submit(step, 0, job='new'))")
    assert "the driver must store it first" in kernel.value("fail(lambda: mesh.keep(mesh.submit(abs, -3), 'kept'))")
    kernel.run("job.forget()")
    kill(scheduler)
    harness.start_driver()
    old, new, kept = run(CATCH + "[fail(lambda: mesh.job(name).result()) for name in ('old', 'new', 'kept')]")
    assert ("It was forgotten" in old, "no job 'new'" in new, kept) == (True, True, 2)
    assert not gate.started


@pytest.mark.e2e
def test_cancelled_tasks_stay_cancelled(harness, gate, run):
    run("mesh.map(step, range(6), job='night');")
    gate.release(2)
    gate.wait_for(4)
    DriverClient(find_identity(harness.get_home("alice"))).post("/v1/jobs/night/cancel")
    kill_scheduler(harness)
    assert run("dict(mesh.job('night').counts)") == {"finished": 2, "released": 4}
    assert len(gate.started) == 4


@pytest.mark.e2e
def test_crashing_graph_spares_other_jobs(harness, gate, run):
    run(
        """
        mesh.submit(step, 0, job="innocent")
        class Bomb:
            def __reduce__(self):  # Only the pickle that the scheduler makes is fatal.
                return eval, ("type('Bomb', (), {'__reduce__': lambda self: (__import__('os')._exit, (1,))})()",)
        mesh.keep(distributed.Client().submit(id, Bomb(), workers=["nowhere"], pure=False), "bomb");
        """
    )
    gate.wait_for(1)
    deaths = len(harness.events("scheduler-died"))
    kill_scheduler(harness)
    assert "kept crashing" in run(CATCH + "fail(mesh.job('bomb').result)")
    assert len(harness.events("scheduler-died")) == deaths + 4
    gate.open()
    assert run("mesh.job('innocent').result()") == 0


@pytest.mark.e2e
def test_missing_job_has_reason(harness, run):
    run("mesh.submit(abs, -1, job='brief', ttl=0.1); mesh.submit(abs, -1, job='night').result()")
    explain = CATCH + "fail(lambda: mesh.job(%r))"
    wait_for(lambda: "ttl expired" in run(explain % "brief"), "the expiry")
    assert run_cli("down", "--yes", "--home", str(harness.home)).returncode == 0
    harness.processes.pop(DRIVER).wait(60)
    harness.start_driver()
    assert "ran `mesh down`" in run(explain % "night")
    wait_for(lambda: not list((harness.home / "driver/cluster-files").rglob("*.*")), "the removal of the files")


@pytest.mark.ha
class TestThreeDrivers:
    @pytest.fixture
    def database(self):
        with PostgresServer() as database:
            yield database

    @pytest.fixture
    def harness(self, database, tmp_path_factory):
        with MeshHarness(environment={"DASK_COMPUTEMESH__DRIVER__FAILOVER_TIMEOUT": "8 s"}) as harness:
            harness.node_options = ("--dedicated", "--threads", "2", "--memory", "3GB")
            harness.start_driver("--state", database.url, "--storage", str(tmp_path_factory.mktemp("files") / "mesh"))
            harness.add_drivers("second", "third")
            harness.start_nodes("desk")
            harness.login("alice")
            yield harness

    def test_job_moves_to_other_driver(self, harness, gate, run, tmp_path):
        run("mesh.map(lambda index: Path(f'{index}.txt').write_text(str(step(index))), range(6), job='night');")
        gate.release(2)
        gate.wait_for(4)
        (cluster,) = harness.api.clusters()
        (host,) = (name for name in harness.drivers if harness.get_address(name) == cluster.driver)
        harness.scheduler_process()  # The harness then knows the scheduler as a process of its driver.
        harness.kill(host)
        shutil.rmtree(harness.get_home(host) / "driver" / "clusters")
        gate.open()
        gate.wait_for(6)
        assert run("mesh.job('night').result()") == [1] * 6
        assert [(tmp_path / f"{index}.txt").read_text() for index in range(6)] == list("012345")
        assert sorted(gate.started) == list(range(6))

    def test_database_outage(self, harness, database, gate, kernel, run):
        kernel.run(CATCH + "old = mesh.keep(mesh.map(abs, [-1]), 'old'); night = mesh.map(step, range(4), job='night')")
        database.kill()
        assert "the driver must store it first" in kernel.value("fail(lambda: mesh.submit(abs, 0, job='new'))")
        gate.open()
        assert kernel.value("old.cancel(); mesh.gather(night)") == [0, 1, 2, 3]
        database.start()
        wait_for(harness.api.clusters, "the leader")
        kill_scheduler(harness)
        old, new, night = run(CATCH + "[fail(lambda: mesh.job(name).result()) for name in ('old', 'new', 'night')]")
        assert ("It was forgotten" in old, "no job 'new'" in new, night) == (True, True, [0, 1, 2, 3])
