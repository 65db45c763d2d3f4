"""The papermill engine."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys

import nbformat
import papermill
import psutil
import pytest
from nbformat.v4 import new_code_cell, new_notebook

from computemesh.kernel.client.connection import connect
from computemesh.kernel.notebook.job import NotebookJob
from computemesh.kernel.notebook.task import run_notebook
from computemesh.models.jobs import find_source_cell
from computemesh.testing import wait_for


def write_notebook(path, *cells: str):
    notebook = new_notebook(
        cells=[new_code_cell("n = 1", metadata={"tags": ["parameters"]}), *map(new_code_cell, cells)],
        metadata={"kernelspec": {"name": "python3", "display_name": "Python 3", "language": "python"}},
    )
    nbformat.write(notebook, path)
    return path


def test_notebook_runs_on_node(mesh, cluster, tmp_path):
    source = write_notebook(tmp_path / "in.ipynb", "import os\nos.getppid()", "print('n is', n)")
    executed = papermill.execute_notebook(
        source, tmp_path / "out.ipynb", {"n": 5}, engine_name="mesh", progress_bar=False
    )
    assert executed.cells[-1].outputs[0]["text"] == "n is 5\n"
    workers = {worker["pid"] for worker in mesh.client.run(lambda: {"pid": os.getpid()}).values()}
    assert int(executed.cells[-2].outputs[0]["data"]["text/plain"]) in workers
    saved = nbformat.read(tmp_path / "out.ipynb", as_version=4)
    assert saved.metadata["computemesh"]["node"].startswith("worker")
    assert saved.cells[-1].metadata["papermill"]["status"] == "completed"
    assert saved.cells[-1].outputs == executed.cells[-1].outputs
    labels = [find_source_cell(code) for computation in cluster.scheduler.computations for code in computation.code]
    assert str(source) in {title for _, title in labels}, "the notebook's path is the job title"


def test_failing_cell_stops_notebook(mesh, tmp_path):
    source = write_notebook(tmp_path / "in.ipynb", "1 / 0", "print('never')")
    with pytest.raises(papermill.PapermillExecutionError, match="division by zero"):
        papermill.execute_notebook(source, tmp_path / "out.ipynb", engine_name="mesh", progress_bar=False)
    saved = nbformat.read(tmp_path / "out.ipynb", as_version=4)
    assert any("papermill-error-cell-tag" in cell.metadata.get("tags", ()) for cell in saved.cells)
    assert saved.cells[-1].outputs == []


def test_interrupt_saves_and_stops_kernel(cluster, tmp_path):
    source = write_notebook(tmp_path / "in.ipynb", "print('first')", "import time\ntime.sleep(120)")
    target = tmp_path / "out.ipynb"
    code = (
        "import computemesh as mesh, papermill, sys\n"
        f"mesh.connect({cluster.scheduler_address!r})\n"
        f"papermill.execute_notebook({str(source)!r}, {str(target)!r}, engine_name='mesh', progress_bar=False)"
    )
    with connect(cluster.scheduler_address) as connection:
        workers = [psutil.Process(pid) for pid in connection.client.run(os.getpid).values()]
        process = subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE, text=True)
        wait_for(lambda: process.poll() is not None or "first" in read_outputs(target), "the first cell's output")
        assert process.poll() is None, process.stderr.read()
        assert find_kernels(workers)
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=60)
        assert process.returncode != 0
        assert "KeyboardInterrupt" in stderr
        wait_for(lambda: not find_kernels(workers), "the kernel to exit")


def read_outputs(path) -> str:
    """Return the outputs saved so far."""
    if not path.exists():
        return ""
    try:
        cells = nbformat.read(path, as_version=4).cells
    except (OSError, ValueError):
        return ""
    return "".join(str(cell.get("outputs", "")) for cell in cells)


def find_kernels(workers) -> list[psutil.Process]:
    kernels = []
    for worker in workers:
        for child in worker.children(recursive=True):
            # A zombie process has no command line.
            with contextlib.suppress(psutil.Error):
                if "ipykernel" in " ".join(child.cmdline()):
                    kernels.append(child)
    return kernels


def test_nodes_never_import_papermill():
    code = "import sys, computemesh.kernel.notebook.runner\nassert 'papermill' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_engine_is_registered():
    from papermill.engines import papermill_engines

    assert papermill_engines.get_engine("mesh").__name__ == "MeshEngine"


@pytest.mark.parametrize("package", ["nbclient", "ipykernel"])
def test_missing_package_names_node(package, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)
    monkeypatch.setenv("COMPUTEMESH_NODE", "desk")
    with pytest.raises(ModuleNotFoundError, match=f"Node desk cannot run notebooks without {package}"):
        run_notebook(NotebookJob("{}", "run", "topic", "python3"))


def test_engine_imports_before_papermill():
    code = (
        "from computemesh.kernel.integrations.papermill import MeshEngine\n"
        "from papermill.engines import Engine, papermill_engines\n"
        "assert issubclass(MeshEngine, Engine) and papermill_engines.get_engine('mesh') is MeshEngine"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
