"""Standard Dask features work for an ordinary user, on a `MeshCluster`."""

from __future__ import annotations

import importlib.metadata
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import dask
import dask.dataframe as dd
import distributed
import joblib
import nbformat
import pandas as pd
import pytest
from distributed import Client

import computemesh as mesh
from computemesh import config
from computemesh.environments.capture import capture_environment
from computemesh.exceptions import ClusterStartError, NotConnectedError, TaskInterruptedError
from computemesh.kernel.client.connection import disconnect
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.security.dask_tls import CERTIFICATE_FILE
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.system.packages import EXTRA_PACKAGE, make_index

NESTED_CELL = "import computemesh as mesh\nprint(sorted(mesh.gather(mesh.map(lambda x: x * x, range(4)))))"


@pytest.fixture(scope="module")
def home(shared_cluster: MeshHarness) -> Iterator[Path]:
    """The home directory of ann, who has the user role."""
    shared_cluster.login("ann")
    yield shared_cluster.get_home("ann")
    disconnect()


@pytest.fixture
def connection(home: Path) -> Iterator[mesh.Mesh]:
    connection = mesh.connect(home=home, timeout=DEFAULT_TIMEOUT)
    connection.client.wait_for_workers(2, timeout=DEFAULT_TIMEOUT)
    yield connection
    disconnect()


@pytest.fixture
def client(connection: mesh.Mesh) -> Client:
    return connection.client


def test_joblib_backends(client: Client):
    for backend in ("dask", "mesh"):
        with joblib.parallel_config(backend=backend):
            assert joblib.Parallel(n_jobs=-1)(joblib.delayed(abs)(-i) for i in range(3)) == [0, 1, 2]
            assert joblib.effective_n_jobs(-1) == 2


@pytest.mark.parametrize("executor", ["thread", "process"])
def test_tasks_submit_tasks(client: Client, executor: str):
    def parent() -> int:
        with distributed.worker_client() as inner:
            return inner.submit(abs, -1).result() + distributed.get_client().submit(abs, -2).result()

    def outer(n: int) -> int:
        return sum(mesh.gather(mesh.map(lambda x: x + n, range(3))))

    assert mesh.submit(parent, executor=executor).result() == 3
    # There are more parents than slots.
    assert mesh.gather(mesh.map(outer, range(3), executor=executor)) == [3, 6, 9]


def test_nested_compute(client: Client):
    assert dask.delayed(lambda: dask.delayed(abs)(-1).compute())().compute() == 1


def test_coordination_primitives(client: Client):
    def use(queue, variable, event, lock, semaphore) -> None:
        with lock, semaphore:
            queue.put(1)
            variable.set(2)
            event.set()

    queue, variable, event = distributed.Queue(), distributed.Variable(), distributed.Event()
    client.submit(use, queue, variable, event, distributed.Lock("lock"), distributed.Semaphore()).result()
    assert (queue.get(), variable.get(), event.is_set()) == (1, 2, True)


def test_upload_file(client: Client, tmp_path: Path):
    (tmp_path / "uploaded.py").write_text("VALUE = 7")
    client.upload_file(str(tmp_path / "uploaded.py"))
    assert client.submit(lambda: __import__("uploaded").VALUE).result() == 7


def test_plugins_and_run_on_scheduler(client: Client):
    class Marker(distributed.SchedulerPlugin):
        name = "marker"

    client.register_plugin(Marker())
    assert client.run_on_scheduler(lambda dask_scheduler: "marker" in dask_scheduler.plugins)


@pytest.mark.e2e
def test_pip_install_plugin(client: Client, shared_cluster: MeshHarness):
    index = make_index(shared_cluster.shared / "index")["PIP_FIND_LINKS"]
    client.register_plugin(distributed.PipInstall([EXTRA_PACKAGE], ["--no-index", "--find-links", index]), "pip")
    client.unregister_scheduler_plugin("pip")
    assert client.submit(importlib.metadata.version, EXTRA_PACKAGE).result() == "1.0"


def test_performance_report(client: Client, tmp_path: Path):
    with distributed.performance_report(str(tmp_path / "report.html")):
        client.submit(abs, -1).result()
    assert "Dask Performance Report" in (tmp_path / "report.html").read_text()


def test_p2p_shuffle(client: Client):
    with dask.config.set({"dataframe.shuffle.method": "p2p"}):
        frame = dd.from_pandas(pd.DataFrame({"k": range(1000), "v": range(1000)}), npartitions=8)
        assert frame.shuffle("k", npartitions=6).v.sum().compute() == 499500


def test_task_has_no_driver_identity(client: Client):
    assert mesh.run("import computemesh\ncomputemesh.connect().identity is None")
    with pytest.raises(NotConnectedError, match="A task cannot start a cluster"):
        client.submit(lambda: mesh.MeshCluster()).result()


def test_cells_select_nodes_by_name(client: Client):
    source = "import os\nos.environ['COMPUTEMESH_NODE']"
    assert mesh.run(source, "--each") == ["desk", "rack"]
    assert mesh.run(source, "for _ in range(3) --where \"name == 'rack'\"") == ["rack"] * 3


def test_cluster_object(connection: mesh.Mesh, home: Path):
    with mesh.MeshCluster(home=home, timeout=DEFAULT_TIMEOUT) as cluster:
        assert cluster.id == connection.client.cluster.id
        assert cluster.workers == {node.name: node.worker for node in mesh.nodes()}
        assert cluster.workers.keys() == {"desk", "rack"}
        assert set(cluster.scheduler_info["workers"]) == set(cluster.workers.values())
        assert cluster.get_logs().keys() == {"Cluster", "Scheduler", *cluster.workers.values()}
        assert cluster.id in cluster._widget().children[0].value
        assert cluster.get_client() is cluster.get_client()
        with Client(cluster, set_as_default=False) as plain:
            assert plain.submit(abs, -1).result() == 1
        credentials = cluster.security.directory
    assert not credentials.exists()
    assert mesh.submit(abs, -2).result() == 2, "closing one object must not stop the cluster"


def test_credentials_are_renewed(connection: mesh.Mesh):
    cluster = connection.cluster
    file = cluster.security.directory / CERTIFICATE_FILE
    old, lifetime = file.read_bytes(), config.get_seconds("clusters.certificate-lifetime")
    assert cluster.session._renew_at - time.time() == pytest.approx(lifetime / 2, rel=0.1)
    cluster.session._renew_at = 0.0
    wait_for(lambda: file.read_bytes() != old, "a new certificate")
    assert len(cluster.scheduler_info["workers"]) == 2  # This opens a new connection.


def test_added_package_is_usable(connection: mesh.Mesh, tmp_path: Path, monkeypatch, capsys):
    def install(version: str) -> None:
        site = tmp_path / version / "site-packages"
        metadata = site / f"added-{version}.dist-info"
        metadata.mkdir(parents=True)
        (site / "added.py").write_text(f"VERSION = {version!r}")
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: added\nVersion: {version}\n")
        (metadata / "WHEEL").write_text("Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        (metadata / "direct_url.json").write_text('{"url": "file:///added", "dir_info": {}}')
        (metadata / "RECORD").write_text(
            "".join(f"{file.relative_to(site)},,\n" for file in site.rglob("*") if file.is_file())
        )
        monkeypatch.setattr(sys, "path", [str(site), *sys.path])

    def read_version() -> str:
        return __import__("importlib").import_module("added").VERSION

    existing, cluster = connection.client.scatter("kept"), connection.cluster.id
    install("1.0")
    assert connection.client.submit(read_version).result() == "1.0"
    assert mesh.run("import importlib\nimportlib.import_module('added').VERSION", "--each --return none") == ["1.0"] * 2
    install("2.0")
    assert [mesh.submit(read_version).result() for _ in range(2)] == ["1.0"] * 2
    assert capsys.readouterr().err.count("Restart the kernel") == 1
    assert (existing.result(), connection.cluster.id) == ("kept", cluster)


def test_restart_warns_about_other_clients(connection: mesh.Mesh):
    client, cluster = connection.client, connection.cluster
    with Client(cluster, set_as_default=False):
        wait_for(lambda: cluster.describe().clients == 2, "the driver to count both clients")
        with pytest.warns(UserWarning, match="has 1 other client"):
            client.restart()
    assert client.submit(abs, -1).result() == 1


@pytest.mark.e2e
def test_named_clusters_are_separate(connection: mesh.Mesh, home: Path):
    mesh.submit(abs, -5, job="first").result()
    with mesh.MeshCluster("second", home=home, n_workers=1, timeout=DEFAULT_TIMEOUT) as second:
        other = second.get_client()
        assert second.scheduler_address == connection.cluster.scheduler_address
        futures = [client.submit(abs, n, key="same") for client, n in ((connection.client, -1), (other, -2))]
        assert [future.result() for future in futures] == [1, 2]
        assert len(second.workers) == 1

        connection = mesh.connect(second)
        assert [job.id for job in mesh.jobs() if job.expires_at] == ["first"]
        assert mesh.job("first").result() == 5
        mesh.job("first").forget()

        second.adapt(minimum=0, maximum=2)
        lost, stopped = mesh.submit(abs, -1, nodes="absent"), second.id
        second.session.driver.stop_cluster(stopped)
        with pytest.raises(TaskInterruptedError, match=f"Cluster {stopped} was stopped"):
            lost.result()
        wait_for(lambda: other.status == "closed", "the client to stop reconnecting")
        assert mesh.submit(abs, -3).result() == 3
        assert second.id != stopped
        assert second.describe().options.maximum == 2
        connection.client.shutdown()
        assert "second" not in [info.name for info in second.session.driver.clusters()]


@pytest.mark.e2e
def test_failed_build_does_not_fall_back(home: Path, monkeypatch):
    captured = capture_environment()
    packages = (*captured.spec.packages, Package("zz-not-on-any-index", "1.0"))
    broken = type(captured)(EnvironmentSpec(captured.spec.python, packages, captured.spec.platform), captured.wheels)
    monkeypatch.setattr("computemesh.kernel.client.session.capture_environment", lambda: broken)
    monkeypatch.setenv(HOME_VARIABLE, str(home))
    with pytest.raises(ClusterStartError, match="zz-not-on-any-index"):
        mesh.submit(abs, -1)


@pytest.mark.e2e
def test_nested_notebooks_do_not_deadlock(home: Path, tmp_path: Path):
    names = [f"{number}.ipynb" for number in range(4)]
    for name in names:
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(NESTED_CELL)])
        notebook.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3", "language": "python"}
        nbformat.write(notebook, tmp_path / name)
    out = tmp_path / "out"
    result = run_cli(
        "batch", *(str(tmp_path / name) for name in names), "--out", str(out), "--home", str(home), timeout=200
    )
    assert result.returncode == 0, result.stdout + result.stderr
    for name in names:
        assert nbformat.read(out / name, as_version=4).cells[0].outputs[0]["text"] == "[0, 1, 4, 9]\n"
