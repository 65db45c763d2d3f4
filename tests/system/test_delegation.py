"""Tasks and notebooks submit nested tasks with a one-hour delegated certificate, and do not deadlock."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest

from computemesh.exceptions import RequestRejectedError
from computemesh.net.api_client import renew
from computemesh.security.certificates import Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import HOME_VARIABLE, Identity, save_identity
from computemesh.testing import MeshHarness, run_cli

pytestmark = pytest.mark.e2e


NESTED_CELL = "import computemesh as mesh\nprint(sorted(mesh.gather(mesh.map(lambda x: x * x, range(4)))))"


@pytest.fixture(scope="module")
def user_home(shared_cluster: MeshHarness, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The home directory of ann, who has the user role."""
    home = tmp_path_factory.mktemp("ann")
    token = shared_cluster.token("user", name="ann")
    result = run_cli(
        "login", shared_cluster.address, "--token", token["token"], "--ca", token["ca"], "--home", str(home)
    )
    assert result.returncode == 0, result.stderr
    return home


def run_script(home: Path, code: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
    """Run a script with the credentials in `home`."""
    return subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True, text=True, timeout=timeout, check=False, env={**os.environ, HOME_VARIABLE: str(home)},
    )  # fmt: skip


def test_nested_tasks_do_not_deadlock(shared_cluster: MeshHarness, user_home: Path):
    script = """
import computemesh as mesh
@mesh.task(executor="process")
def outer(n):
    import computemesh as mesh
    inner = mesh.map(lambda x: x + n, range(3))
    return sum(mesh.gather(inner)), mesh.connect().identity.name
print(mesh.gather(mesh.map(outer, range(6))))
"""
    result = run_script(user_home, script)
    assert result.returncode == 0, result.stderr
    assert eval(result.stdout) == [(3 + 3 * n, "ann") for n in range(6)]


def test_nested_notebooks_do_not_deadlock(shared_cluster: MeshHarness, user_home: Path, tmp_path: Path):
    names = [f"{number}.ipynb" for number in range(4)]
    for name in names:
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(NESTED_CELL)])
        notebook.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3", "language": "python"}
        nbformat.write(notebook, tmp_path / name)
    out = tmp_path / "out"
    result = run_cli(
        "batch", *(str(tmp_path / name) for name in names), "--out", str(out), "--home", str(user_home), timeout=200
    )
    assert result.returncode == 0, result.stdout + result.stderr
    for name in names:
        assert nbformat.read(out / name, as_version=4).cells[0].outputs[0]["text"] == "[0, 1, 4, 9]\n"


def test_get_client_in_task_process(shared_cluster: MeshHarness, user_home: Path):
    script = """
import computemesh as mesh
from distributed import get_client, worker_client
@mesh.task(executor="process")
def outer():
    with worker_client() as client:
        return get_client().submit(sum, [1, 2]).result() + client.submit(sum, [3]).result()
print(mesh.submit(outer).result())
"""
    result = run_script(user_home, script)
    assert result.stdout == "6\n", result.stderr


def test_remote_cell_connects_as_user(shared_cluster: MeshHarness, user_home: Path):
    script = """
import computemesh as mesh
source = '''
import computemesh as mesh
total = mesh.submit(sum, [1, 2, 3]).result()
identity = mesh.connect().identity
delegated, name = identity.delegated, identity.name
'''
mesh.run(source)
print(total, delegated, name)
"""
    result = run_script(user_home, script)
    assert result.stdout == "6 True ann\n", result.stderr


def test_delegated_certificate_is_temporary(shared_cluster: MeshHarness, user_home: Path, tmp_path: Path):
    script = """
import computemesh as mesh
@mesh.task(executor="process")
def read_credentials():
    import computemesh as mesh
    identity = mesh.connect().identity
    files = (identity.authority, identity.certificate, identity.key)
    return str(identity.directory), identity.driver, [file.read_text() for file in files]
print(mesh.submit(read_credentials).result())
"""
    result = run_script(user_home, script)
    assert result.returncode == 0, result.stderr
    directory, driver, (authority, certificate, key) = eval(result.stdout)
    assert not Path(directory).exists()
    stolen = Identity(tmp_path / "user", Role.USER, "ann", driver)
    save_identity(stolen, authority.encode(), certificate.encode(), key.encode())
    with pytest.raises(RequestRejectedError, match="delegated certificate cannot be renewed"):
        renew(stolen)
    [event] = [event for event in shared_cluster.events("certificate-issued") if event["data"].get("delegated")][-1:]
    assert "certificate to user ann for task" in event["text"]
    assert event["data"]["expires"] - event["time"] < 3700


def test_no_delegation_for_unassigned_task(shared_cluster: MeshHarness):
    request = create_csr(generate_key(), "ann").decode()
    assert key_pem(generate_key())

    async def request_certificate(key, dask_worker):
        return await dask_worker.scheduler.mesh_delegate(key=key, request=request)

    with shared_cluster.dask_client() as client:
        for response in client.run(request_certificate, "task-1").values():
            assert response["error"] == "task-1 does not run on this node"
            assert "certificate" not in response


def test_thread_executor_cannot_submit(shared_cluster: MeshHarness, user_home: Path):
    script = """
import computemesh as mesh
def outer():
    import computemesh as mesh
    return mesh.submit(sum, [1]).result()
mesh.submit(outer).result()
"""
    result = run_script(user_home, script)
    assert result.returncode != 0
    assert '@mesh.task(executor="process")' in result.stderr


def test_p2p_shuffle_is_authorized(shared_cluster: MeshHarness, user_home: Path):
    script = """
import computemesh as mesh, pandas as pd, dask, dask.dataframe as dd
with mesh.connect(), dask.config.set({"dataframe.shuffle.method": "p2p"}):
    frame = dd.from_pandas(pd.DataFrame({"k": range(1000), "v": range(1000)}), npartitions=8)
    print(int(frame.shuffle("k", npartitions=6).v.sum().compute()))
"""
    result = run_script(user_home, script)
    assert result.stdout.strip() == "499500", result.stderr
