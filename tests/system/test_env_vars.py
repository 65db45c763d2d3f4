"""Tasks read a URL with a credential from the environment, and the mesh stores the credential nowhere."""

from __future__ import annotations

import json
import os
import threading
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import dask
import fsspec
import nbformat
import papermill
import pytest

import computemesh as mesh
from computemesh.kernel.client.connection import disconnect
from computemesh.testing import MeshHarness
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e

SECRET = uuid.uuid4().hex
VARIABLES = {"FSSPEC_HTTP": json.dumps({"headers": {"Authorization": SECRET}})}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"granted" if self.headers["Authorization"] == SECRET else b"denied")


@pytest.fixture
def url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/data"
        server.shutdown()


@pytest.fixture(scope="module")
def harness(tmp_path_factory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as harness:
        harness.environment["DASK_COMPUTEMESH__LOG_LEVEL"] = "debug"
        harness.start_driver()
        harness.start_nodes("desk")
        harness.login("alice")
        mesh.connect(home=harness.get_home("alice"), timeout=30)
        yield harness
        disconnect()


def test_credential_reaches_all_tasks(harness, url, tmp_path):
    client = mesh.submit(int).client

    def read() -> bytes:
        return fsspec.filesystem("http").cat_file(url)

    def read_everywhere() -> set[bytes]:
        with dask.annotate(executor="process"):
            in_process = client.submit(read, pure=False)
        cell = f"import fsspec\nfsspec.filesystem('http').cat_file({url!r})"
        in_cells = mesh.run(cell, "for _ in range(2)")
        return {*client.run(read).values(), *client.gather([client.submit(read, pure=False), in_process]), *in_cells}

    assert read_everywhere() == {b"denied"}
    mesh.set_env_vars(VARIABLES)
    assert read_everywhere() == {b"granted"}
    assert client.run_on_scheduler(lambda: "FSSPEC_HTTP" in os.environ)

    harness.start_nodes("rack")
    assert client.submit(read, workers=["rack"], pure=False).result(90) == b"granted"

    source = f"import fsspec\nprint(fsspec.filesystem('http').cat_file({url!r}))"
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(source)])
    notebook.metadata.kernelspec = {"name": "python3", "display_name": "Python", "language": "python"}
    nbformat.write(notebook, tmp_path / "in.ipynb")
    executed = papermill.execute_notebook(tmp_path / "in.ipynb", tmp_path / "out.ipynb", engine_name="mesh")
    assert executed.cells[0].outputs[0].text == "b'granted'\n"

    reports = (client.get_scheduler_logs(), client.get_worker_logs(), client.get_events(), harness.events())
    assert SECRET not in str(reports)
    files = [path for path in harness.directory.rglob("*") if path.is_file()]
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []

    mesh.set_env_vars(dict.fromkeys(VARIABLES))
    assert read_everywhere() == {b"denied"}


def test_setting_forwards_variables(harness, monkeypatch):
    def read() -> str | None:
        return mesh.submit(lambda: os.environ.get("LAB_TOKEN")).result(90)

    monkeypatch.setenv("LAB_TOKEN", "first")
    assert read() is None
    with dask.config.set({"computemesh.notebook.env-vars": ["LAB_*"]}):
        assert read() == "first"
        monkeypatch.setenv("LAB_TOKEN", "second")
        assert read() == "second"
        with harness.dask_client(harness.login("bob"), set_as_default=False, wait=False) as plain_client:
            assert plain_client.submit(os.getenv, "LAB_TOKEN").result(90) == "second"
    assert read() is None
