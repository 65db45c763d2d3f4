"""Notebooks in real kernels run cells and tasks on a real mesh."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import nbformat
import pytest
from distributed import KilledWorker
from jupyter_client.manager import start_new_kernel
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError

from computemesh.kernel.magics.completion import fetch_mesh_names
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness, run_cli, wait_for

pytestmark = pytest.mark.e2e


NOTEBOOKS = Path(__file__).parents[2] / "notebooks"
LOAD = "%load_ext computemesh\nimport computemesh as mesh"


def make_environment(cluster: MeshHarness) -> dict[str, str]:
    return {**os.environ, HOME_VARIABLE: str(cluster.home)}


def execute_notebook(cluster: MeshHarness, notebook, **options):
    """Execute a notebook or a list of cell sources in a new kernel, and return it with its outputs."""
    if isinstance(notebook, list):
        cells = [nbformat.v4.new_code_cell(source) for source in notebook]
        notebook = nbformat.v4.new_notebook(cells=cells)
    client = NotebookClient(notebook, timeout=150, kernel_name="python3", **options)
    client.execute(env=make_environment(cluster))
    return notebook


@contextmanager
def start_kernel(cluster: MeshHarness):
    """Yield the manager and client of a kernel with the extension loaded."""
    manager, client = start_new_kernel(kernel_name="python3", env=make_environment(cluster))
    try:
        client.execute_interactive(LOAD, timeout=60)
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def wait_for_reply(client, message_id: str, timeout: float):
    """Return the content of the kernel's reply to one message."""
    reply = client.get_shell_msg(timeout=timeout)
    while reply["parent_header"].get("msg_id") != message_id:
        reply = client.get_shell_msg(timeout=timeout)
    return reply["content"]


def output_text(cell) -> str:
    outputs = []
    for output in cell.outputs:
        outputs.append(output.get("text", ""))
        outputs.append(output.get("data", {}).get("text/plain", ""))
        outputs.append("\n".join(output.get("traceback", [])))
    return "\n".join(outputs)


def test_quickstart_uses_all_nodes(shared_cluster: MeshHarness):
    notebook = execute_notebook(shared_cluster, nbformat.read(NOTEBOOKS / "quickstart.ipynb", as_version=4))
    code = [cell for cell in notebook.cells if cell.cell_type == "code"]
    text = "\n".join(output_text(cell) for cell in code)
    assert "[desk] seed" in text
    assert "[rack] seed" in text
    assert any("image/png" in output.get("data", {}) for cell in code for output in cell.outputs)
    assert "285" in output_text(code[-1])
    placements = shared_cluster.api.get("/v1/placements?count=10000")
    assert {placement["node"] for placement in placements} == {"desk", "rack"}
    response = shared_cluster.api.explain_placement(placements[-1]["key"])
    assert {node["node"] for node in response["eligible"]} == {"desk", "rack"}
    assert "ran on" in response["message"]


def test_completion_before_first_cell(shared_cluster: MeshHarness, monkeypatch):
    monkeypatch.setenv(HOME_VARIABLE, str(shared_cluster.home))
    # An earlier test in this process may have left its connection.
    monkeypatch.setattr("computemesh.kernel.client.connection._current", None)
    assert fetch_mesh_names().nodes == ("desk", "rack")


def test_remote_traceback_shows_cell_line(shared_cluster: MeshHarness):
    cells = [LOAD, "%%mesh\nvalues = {}\nvalues['missing']  # the line"]
    with pytest.raises(CellExecutionError) as excinfo:
        execute_notebook(shared_cluster, cells)
    assert excinfo.value.ename == "KeyError"
    assert "values['missing']  # the line" in excinfo.value.traceback
    assert "desk" in excinfo.value.traceback or "rack" in excinfo.value.traceback


def test_unserializable_input_rejected(shared_cluster: MeshHarness):
    cells = [LOAD, "import threading\nlock = threading.Lock()", "%%mesh\nprint('ran')\nlock.acquire()"]
    notebook = execute_notebook(shared_cluster, cells, allow_errors=True)
    assert "lock" in output_text(notebook.cells[-1])
    assert "ran" not in [output.get("text", "").strip() for output in notebook.cells[-1].outputs]


def test_concurrent_notebooks_separate_output(shared_cluster: MeshHarness):
    def cells(word: str) -> list[str]:
        body = f"import time\nfor i in range(5):\n    print('{word}', x, i)\n    time.sleep(0.05)"
        return [LOAD, f"%%mesh for x in range(4)\n{body}"]

    script = (
        "import sys, json, nbformat\nfrom nbclient import NotebookClient\n"
        "cells = [nbformat.v4.new_code_cell(c) for c in json.loads(sys.argv[1])]\n"
        "notebook = nbformat.v4.new_notebook(cells=cells)\n"
        "NotebookClient(notebook, timeout=150, kernel_name='python3').execute()\n"
        "print(json.dumps(''.join(o.get('text', '') for o in notebook.cells[-1].outputs)))\n"
    )
    processes = {
        word: subprocess.Popen(
            [sys.executable, "-c", script, json.dumps(cells(word))],
            env=make_environment(shared_cluster),
            stdout=subprocess.PIPE,
            text=True,
        )
        for word in ("apple", "pear")
    }
    for word, process in processes.items():
        output = json.loads(process.communicate(timeout=170)[0].strip().splitlines()[-1])
        other = "pear" if word == "apple" else "apple"
        assert output.count(word) == 20
        assert other not in output


BUSY_CELLS = {
    "python": "while True: pass",
    "blocking-call": "import time; time.sleep(600)",
    "ignores-interrupt": "while True:\n    try:\n        while True: pass\n    except KeyboardInterrupt: pass",
}


@pytest.mark.parametrize("busy", BUSY_CELLS.values(), ids=BUSY_CELLS)
def test_interrupt_keeps_workers_alive(shared_cluster: MeshHarness, busy: str):
    with start_kernel(shared_cluster) as (manager, client):
        client.execute_interactive("%%mesh\n1 + 1", timeout=60, output_hook=lambda _: None)
        shared_cluster.wait_for_workers("desk", "rack")
        before = {name: shared_cluster.worker_process(name).pid for name in ("desk", "rack")}
        message_id = client.execute(f"%%mesh\nprint('started', flush=True)\n{busy}", stop_on_error=False)
        wait_for(lambda: "started" in client.get_iopub_msg(timeout=60)["content"].get("text", ""), "the cell's output")
        manager.interrupt_kernel()
        reply = wait_for_reply(client, message_id, 60)
        assert reply["ename"] == "KeyboardInterrupt"
        response = client.execute_interactive("%%mesh -o again\n6 * 7", timeout=60, output_hook=lambda _: None)
        assert response["content"]["status"] == "ok", response["content"]
        assert {name: shared_cluster.worker_process(name).pid for name in ("desk", "rack")} == before


def test_heartbeats_under_load(shared_cluster: MeshHarness):
    before = len(shared_cluster.events("node-suspected"))
    with shared_cluster.dask_client() as client:
        futures = client.map(lambda x: x + 1, range(4_000), pure=False)
        assert sum(client.gather(futures)) == sum(range(1, 4_001))
    assert len(shared_cluster.events("node-suspected")) == before
    assert {node["health"] for node in shared_cluster.api.nodes()} == {"alive"}


def test_worker_crash_reports_nodes_and_signal(shared_cluster: MeshHarness):
    with shared_cluster.dask_client() as client:
        killer = client.submit(lambda: os.kill(os.getpid(), signal.SIGSEGV))
        with pytest.raises(KilledWorker) as excinfo:
            killer.result(timeout=90)
    notes = "\n".join(excinfo.value.__notes__)
    assert notes.count("was killed by SIGSEGV") == excinfo.value.allowed_failures + 1, notes
    assert "the worker of desk was" in notes
    assert "the worker of rack was" in notes
    causes = {failure["cause"] for failure in shared_cluster.api.get("/v1/failures") if failure["key"] == killer.key}
    assert causes == {"its worker was killed by SIGSEGV"}
    shared_cluster.wait_for_nodes("desk", "rack")


def test_unschedulable_task_waits_for_node(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with cluster.dask_client() as client:
        import dask

        with dask.annotate(mesh={"pool": "night", "ram": "100MB"}):
            future = client.submit(lambda: "ran")
        wait_for(lambda: cluster.events("tasks-unschedulable"), "the unschedulable event")
        explanation = cluster.api.explain_placement(future.key)
        assert "night" in json.dumps(explanation)
        cluster.start_node("owl", "--pool", "night")
        assert future.result(timeout=60) == "ran"
        assert cluster.api.explain_placement(future.key)["chosen"]["node"] == "owl"


def test_loop_survives_node_failure(cluster: MeshHarness):
    cluster.start_nodes("desk", "rack")
    with start_kernel(cluster) as (_, client):
        started_file, release_file = cluster.shared / "started", cluster.shared / "release"
        message_id = client.execute(
            "%%mesh for x in range(20)\nimport os, time\n"
            f"if os.environ['COMPUTEMESH_NODE'] == 'desk': open({str(started_file)!r}, 'w').close(); time.sleep(600)\n"
            f"while not os.path.exists({str(release_file)!r}): time.sleep(0.02)\n"
            "y = x * x"
        )
        wait_for(started_file.exists, "a task to start on desk")
        cluster.stop("desk", signal.SIGKILL)
        wait_for(lambda: cluster.api.get("/v1/failures"), "the lost task")
        release_file.touch()
        reply = wait_for_reply(client, message_id, 120)
        assert reply["status"] == "ok", reply
        response = client.execute_interactive("assert y == [x * x for x in range(20)], y", timeout=60)
        assert response["content"]["status"] == "ok", response["content"]
    failures = cluster.api.get("/v1/failures")
    assert {(failure["node"], failure["recovery_node"]) for failure in failures} == {("desk", "rack")}
    record = cluster.api.post("/v1/task", {"key": failures[0]["key"]})
    assert [row["outcome"] for row in record["attempts"]][:1] == ["lost"]
    assert record["time_lost"] >= failures[0]["seconds"]
    assert "lost: its " in run_cli("task", failures[0]["key"], "--home", str(cluster.home)).stdout
    assert "No task key starts with" in run_cli("task", "no-such", "--home", str(cluster.home)).stderr
    assert "on rack" in run_cli("failures", "--home", str(cluster.home)).stdout
