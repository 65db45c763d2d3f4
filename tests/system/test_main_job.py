"""The main job end to end: notebooks in real kernels fan out over real nodes through a real driver."""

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


def environment(cluster: MeshHarness) -> dict[str, str]:
    return {**os.environ, HOME_VARIABLE: str(cluster.home)}


def executed(cluster: MeshHarness, notebook, **options):
    """Execute a notebook, or a list of cells, in a kernel of its own and return it with outputs."""
    if isinstance(notebook, list):
        cells = [nbformat.v4.new_code_cell(source) for source in notebook]
        notebook = nbformat.v4.new_notebook(cells=cells)
    client = NotebookClient(notebook, timeout=150, kernel_name="python3", **options)
    client.execute(env=environment(cluster))
    return notebook


@contextmanager
def kernel_of(cluster: MeshHarness):
    """Give the manager and client of a kernel that has the mesh loaded."""
    manager, client = start_new_kernel(kernel_name="python3", env=environment(cluster))
    try:
        client.execute_interactive(LOAD, timeout=60)
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def reply_to(client, message: str, timeout: float):
    """Return the content of the kernel's reply to one message."""
    reply = client.get_shell_msg(timeout=timeout)
    while reply["parent_header"].get("msg_id") != message:
        reply = client.get_shell_msg(timeout=timeout)
    return reply["content"]


def text_of(cell) -> str:
    """Return all that a cell shows as text."""
    shown = []
    for output in cell.outputs:
        shown.append(output.get("text", ""))
        shown.append(output.get("data", {}).get("text/plain", ""))
        shown.append("\n".join(output.get("traceback", [])))
    return "\n".join(shown)


def test_the_quickstart_fans_out_over_all_nodes(shared_cluster: MeshHarness):
    notebook = executed(shared_cluster, nbformat.read(NOTEBOOKS / "quickstart.ipynb", as_version=4))
    code = [cell for cell in notebook.cells if cell.cell_type == "code"]
    everything = "\n".join(text_of(cell) for cell in code)
    assert "[desk] seed" in everything
    assert "[rack] seed" in everything
    assert any("image/png" in output.get("data", {}) for cell in code for output in cell.outputs)
    assert "285" in text_of(code[-1])
    placements = shared_cluster.api.get("/v1/placements?count=10000")
    assert {placement["node"] for placement in placements} == {"desk", "rack"}
    answer = shared_cluster.api.explain_placement(placements[-1]["key"])
    assert {node["node"] for node in answer["eligible"]} == {"desk", "rack"}
    assert "ran on" in answer["message"]


def test_tab_knows_the_nodes_before_a_cell_has_run(shared_cluster: MeshHarness, monkeypatch):
    monkeypatch.setenv(HOME_VARIABLE, str(shared_cluster.home))
    assert fetch_mesh_names().nodes == ("desk", "rack")


def test_a_remote_error_shows_the_cells_own_line(shared_cluster: MeshHarness):
    cells = [LOAD, "%%mesh\nvalues = {}\nvalues['missing']  # the line"]
    with pytest.raises(CellExecutionError) as failed:
        executed(shared_cluster, cells)
    assert failed.value.ename == "KeyError"
    assert "values['missing']  # the line" in failed.value.traceback
    assert "desk" in failed.value.traceback or "rack" in failed.value.traceback


def test_what_cannot_travel_is_refused_by_name_before_anything_runs(shared_cluster: MeshHarness):
    cells = [LOAD, "import threading\nlock = threading.Lock()", "%%mesh\nprint('ran')\nlock.acquire()"]
    notebook = executed(shared_cluster, cells, allow_errors=True)
    assert "lock" in text_of(notebook.cells[-1])
    assert "ran" not in [output.get("text", "").strip() for output in notebook.cells[-1].outputs]


def test_two_notebooks_at_once_keep_their_output_apart(shared_cluster: MeshHarness):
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
    started = {
        word: subprocess.Popen(
            [sys.executable, "-c", script, json.dumps(cells(word))],
            env=environment(shared_cluster),
            stdout=subprocess.PIPE,
            text=True,
        )
        for word in ("apple", "pear")
    }
    for word, process in started.items():
        printed = json.loads(process.communicate(timeout=170)[0].strip().splitlines()[-1])
        other = "pear" if word == "apple" else "apple"
        assert printed.count(word) == 20
        assert other not in printed


BUSY = {
    "python": "while True: pass",
    "blocking-call": "import time; time.sleep(600)",
    "deaf": "while True:\n    try:\n        while True: pass\n    except KeyboardInterrupt: pass",
}


@pytest.mark.parametrize("busy", BUSY.values(), ids=BUSY)
def test_interrupt_ends_the_cell_and_harms_neither_worker_nor_node(shared_cluster: MeshHarness, busy: str):
    before = {name: shared_cluster.worker_process(name).pid for name in ("desk", "rack")}
    with kernel_of(shared_cluster) as (manager, client):
        client.execute_interactive("%%mesh\n1 + 1", timeout=60, output_hook=lambda _: None)
        message = client.execute(f"%%mesh\nprint('begun', flush=True)\n{busy}", stop_on_error=False)
        wait_for(lambda: "begun" in client.get_iopub_msg(timeout=60)["content"].get("text", ""), "the cell's output")
        manager.interrupt_kernel()
        reply = reply_to(client, message, 60)
        assert reply["ename"] == "KeyboardInterrupt"
        answer = client.execute_interactive("%%mesh -o again\n6 * 7", timeout=60, output_hook=lambda _: None)
        assert answer["content"]["status"] == "ok", answer["content"]
    assert {name: shared_cluster.worker_process(name).pid for name in ("desk", "rack")} == before


def test_thousands_of_tasks_while_beats_go_on(shared_cluster: MeshHarness):
    before = len(shared_cluster.events("node-suspected"))
    with shared_cluster.dask_client() as client:
        futures = client.map(lambda x: x + 1, range(4_000), pure=False)
        assert sum(client.gather(futures)) == sum(range(1, 4_001))
    assert len(shared_cluster.events("node-suspected")) == before
    assert {node["health"] for node in shared_cluster.api.nodes()} == {"alive"}


def test_a_task_that_ends_every_worker_fails_with_all_nodes_and_the_signal(shared_cluster: MeshHarness):
    with shared_cluster.dask_client() as client:
        killer = client.submit(lambda: os.kill(os.getpid(), signal.SIGSEGV))
        with pytest.raises(KilledWorker) as caught:
            killer.result(timeout=90)
    ended = "\n".join(caught.value.__notes__)
    assert ended.count("was killed by SIGSEGV") == caught.value.allowed_failures + 1, ended
    assert "the worker of desk was" in ended
    assert "the worker of rack was" in ended
    causes = {loss["cause"] for loss in shared_cluster.api.get("/v1/failures") if loss["key"] == killer.key}
    assert causes == {"its worker was killed by SIGSEGV"}
    shared_cluster.wait_for_nodes("desk", "rack")


def test_a_task_that_no_node_can_run_waits_and_starts_when_a_fitting_node_joins(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with cluster.dask_client() as client:
        import dask

        with dask.annotate(mesh={"pool": "night", "ram": "100MB"}):
            future = client.submit(lambda: "ran")
        wait_for(lambda: cluster.events("tasks-unschedulable"), "the report")
        why = cluster.api.explain_placement(future.key)
        assert "night" in json.dumps(why)
        cluster.start_node("owl", "--pool", "night")
        assert future.result(timeout=60) == "ran"
        assert cluster.api.explain_placement(future.key)["chosen"]["node"] == "owl"


def test_a_restarted_scheduler_ends_open_work_with_one_clear_error_and_new_work_runs(cluster: MeshHarness):
    cluster.start_nodes("desk")
    with kernel_of(cluster) as (_, client):
        client.execute_interactive("import time\nfuture = mesh.submit(time.sleep, 600)", timeout=60)
        wait_for(lambda: cluster.api.get("/v1/placements"), "the task's start")
        cluster.scheduler_process().kill()
        shown: list[str] = []
        answer = client.execute_interactive(
            "future.result()", timeout=90, output_hook=lambda m: shown.append(str(m["content"]))
        )
        assert answer["content"]["status"] == "error"
        assert "restarted" in answer["content"]["evalue"]
        assert "submit" in answer["content"]["evalue"]
        cluster.wait_for_nodes("desk")
        answer = client.execute_interactive("assert mesh.submit(sum, [40, 2]).result() == 42", timeout=90)
        assert answer["content"]["status"] == "ok", answer["content"]


def test_a_node_that_dies_during_a_fan_out_loses_nothing(cluster: MeshHarness):
    cluster.start_nodes("desk", "rack")
    with kernel_of(cluster) as (_, client):
        began, go = cluster.shared / "began", cluster.shared / "go"
        message = client.execute(
            "%%mesh for x in range(20)\nimport os, time\n"
            f"if os.environ['COMPUTEMESH_NODE'] == 'desk': open({str(began)!r}, 'w').close(); time.sleep(600)\n"
            f"while not os.path.exists({str(go)!r}): time.sleep(0.02)\n"
            "y = x * x"
        )
        wait_for(began.exists, "a task to start on desk")
        cluster.stop("desk", signal.SIGKILL)
        wait_for(lambda: cluster.api.get("/v1/failures"), "the lost task")
        go.touch()
        reply = reply_to(client, message, 120)
        assert reply["status"] == "ok", reply
        answer = client.execute_interactive("assert y == [x * x for x in range(20)], y", timeout=60)
        assert answer["content"]["status"] == "ok", answer["content"]
    lost = cluster.api.get("/v1/failures")
    assert {(loss["node"], loss["recovery_node"]) for loss in lost} == {("desk", "rack")}
    record = cluster.api.post("/v1/task", {"key": lost[0]["key"]})
    assert [row["outcome"] for row in record["attempts"]][:1] == ["lost"]
    assert record["time_lost"] >= lost[0]["seconds"]
    assert "lost: its " in run_cli("task", lost[0]["key"], "--home", str(cluster.home)).stdout
    assert "No task is known" in run_cli("task", "no-such", "--home", str(cluster.home)).stderr
    assert "at rack" in run_cli("failures", "--home", str(cluster.home)).stdout
