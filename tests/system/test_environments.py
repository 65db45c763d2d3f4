"""A user's packages on a mesh whose driver and nodes have only the base package."""

from __future__ import annotations

import os
import subprocess
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness
from computemesh.testing.environments import base_python, capture_subset, create_wheel, install_environment
from tests.system.conftest import new_cluster

pytestmark = [pytest.mark.packaging, pytest.mark.timeout(600)]

NODES = ("desk", "rack")
SHELL = """
import sys
from IPython.core.interactiveshell import InteractiveShell
shell = InteractiveShell.instance(colors="nocolor")
for cell in ("%load_ext computemesh", "import computemesh as mesh", *sys.argv[1:]):
    if not shell.run_cell(cell).success:
        sys.exit(1)
"""


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("bare")) as harness:
        harness.interpreter = str(base_python())
        harness.environment |= {"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
        harness.start_driver()
        harness.start_nodes(*NODES)
        harness.login("alice")
        yield harness


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of Alice's notebook."""
    packages = capture_subset("computemesh", "numpy", "pandas", "pyarrow", "pip", "joblib")
    return install_environment(packages, tmp_path_factory.mktemp("venv"))


@pytest.fixture
def run_cells(harness: MeshHarness, python: Path, tmp_path: Path) -> Callable[..., str]:
    def run(*cells: str) -> str:
        variables = {HOME_VARIABLE: str(harness.get_home("alice")), "IPYTHONDIR": str(tmp_path), "PYTHONPATH": ""}
        result = subprocess.run(
            [python, "-c", SHELL, *map(textwrap.dedent, cells)],
            cwd=tmp_path,
            env={**os.environ, **variables},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout
        return result.stdout

    return run


def test_collections_run_on_bare_nodes(run_cells):
    assert subprocess.run([base_python(), "-c", "import pandas"], capture_output=True, check=False).returncode == 1
    run_cells(
        """
        import dask.array as da, dask.dataframe as dd, pandas as pd
        client = mesh.connect().client
        assert client.compute(da.ones((1000, 1000), chunks=200).sum()).result() == 1e6
        frame = dd.from_pandas(pd.DataFrame({"k": ["a", "b"] * 50, "v": range(100)}), 4)
        assert frame.groupby("k").v.sum().compute().to_dict() == {"a": 2450, "b": 2500}
        client.wait_for_workers(2)
        versions = client.run(lambda: __import__("pandas").__version__)
        assert list(versions.values()) == [pd.__version__] * 2
        """
    )


def test_dask_features_on_bare_nodes(run_cells, tmp_path):
    (tmp_path / "uploads").mkdir()
    (tmp_path / "uploads" / "uploaded.py").write_text("VALUE = 7")
    run_cells(
        """
        import distributed, joblib
        client = mesh.connect().client
        with joblib.parallel_config(backend="dask"):
            assert joblib.Parallel(n_jobs=-1)(joblib.delayed(abs)(-i) for i in range(3)) == [0, 1, 2]

        def parent(queue, lock):
            with lock, distributed.worker_client() as inner:
                queue.put(inner.submit(abs, -1).result())

        queue = distributed.Queue()
        client.submit(parent, queue, distributed.Lock("lock")).result()
        assert queue.get() == 1
        client.upload_file("uploads/uploaded.py")
        assert client.submit(lambda: __import__("uploaded").VALUE).result() == 7
        assert client.run_on_scheduler(lambda: __import__("joblib").__version__) == joblib.__version__
        client.restart()
        assert client.submit(abs, -2).result() == 2
        """
    )


def test_pip_install_keeps_futures(run_cells, tmp_path):
    wheel = create_wheel(tmp_path, "acme-private", "3.1")
    run_cells(
        "import os; future = mesh.submit(os.urandom, 8); before = future.result()",
        f"%pip install --quiet --no-index {wheel}",
        "%%mesh for i in range(4)\nimport acme_private\nversion = acme_private.VERSION",
        "assert version == ['3.1'] * 4",
        "assert mesh.submit(bytes, future).result() == before",
    )


def test_failed_node_is_excluded(harness, run_cells):
    harness.start_node("offline", DASK_COMPUTEMESH__ENVIRONMENTS__INDEX_URL="http://127.0.0.1:9/simple")
    harness.wait_for_nodes("offline")
    try:
        output = run_cells(
            """
            import os, time
            cluster = mesh.connect().client.cluster
            while "offline" not in cluster.describe().failed_nodes:
                time.sleep(0.1)
            print(cluster.describe().failed_nodes)
            nodes = mesh.gather(mesh.map(lambda _: os.environ["COMPUTEMESH_NODE"], range(8)))
            assert set(nodes) <= {"desk", "rack"}
            """
        )
        assert "127.0.0.1:9" in output

        harness.api.post("/v1/nodes/offline/label", {"pools": ["isolated"]})
        output = run_cells(
            """
            client = mesh.MeshCluster("isolated", pools=["isolated"]).get_client()
            print(client.submit(abs, -1).exception())
            """
        )
        assert "No node can run your environment" in output
    finally:
        harness.stop("offline")
