"""Task processes on a real mesh with one slot, as an ordinary user."""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Iterator

import pytest

import computemesh
from computemesh.exceptions import TaskDiedError
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.harness import run_cli
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as harness:
        harness.start_driver()
        harness.start_nodes("desk")
        with harness.dask_client(harness.login("alice")) as client, computemesh.connect(client=client):
            yield harness


def test_cancel_frees_slot(harness: MeshHarness) -> None:
    started = harness.shared / "started"
    future = computemesh.submit(lambda: started.touch() or ctypes.CDLL(None).sleep(3600))
    wait_for(started.exists)
    computemesh.cancel(future)
    assert future.client.submit(int).result(DEFAULT_TIMEOUT) == 0


def test_imports_are_paid_once(harness: MeshHarness) -> None:
    cell = "import sys\nloaded = 'sklearn.linear_model' in sys.modules\nimport pandas, sklearn.linear_model\nloaded"
    assert [computemesh.run(cell) for _ in range(2)] == [False, True]

    def is_loaded_after_exit() -> bool:
        with pytest.raises(TaskDiedError, match=r"sys\.exit\(3\)"):
            computemesh.submit(sys.exit, 3).result()
        return computemesh.submit(lambda: "sklearn.linear_model" in sys.modules).result()

    wait_for(is_loaded_after_exit, "the fork server to import scikit-learn")
    fit = """
        import pandas, sklearn.cluster
        frame = pandas.DataFrame({"name": list("aabb"), "x": [0.0, 1, 10, 11]})
        frame.to_parquet("frame.parquet")
        sorted(sklearn.cluster.KMeans(2).fit(pandas.read_parquet("frame.parquet")[["x"]]).cluster_centers_.ravel())
    """
    assert computemesh.run(fit) == [0.5, 10.5]


def test_uploaded_module_is_replaced(harness: MeshHarness, tmp_path) -> None:
    client, file = computemesh.submit(int).client, tmp_path / "uploaded.py"
    for value in (1, 22):
        file.write_text(f"VALUE = {value}")
        client.upload_file(str(file))
        assert computemesh.submit(lambda: __import__("uploaded").VALUE).result() == value
    sys.modules.pop("uploaded", None)


@pytest.mark.parametrize("executor", ["thread", "process"])
def test_default_follows_allowlist(harness: MeshHarness, executor: str) -> None:
    result = run_cli("policy", "set", "executors", executor, "--home", str(harness.get_home("desk")))
    assert result.returncode == 0, result.stderr
    wait_for(lambda: harness.node("desk")["task_allowlist"]["executors"] == [executor])
    futures = computemesh.map(lambda _: threading.current_thread() is threading.main_thread(), range(6))
    assert {future.result(DEFAULT_TIMEOUT) for future in futures} == {executor == "process"}
