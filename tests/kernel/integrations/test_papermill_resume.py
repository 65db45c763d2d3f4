"""Resuming a papermill notebook after its node, kernel or client fails."""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import zipfile

import nbformat
import papermill
import psutil
import pytest
from nbclient.exceptions import DeadKernelError

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.notebook import monitor
from computemesh.kernel.notebook.monitor import NotebookCheckpoint, read_checkpoint, write_checkpoint
from computemesh.testing import wait_for
from tests.kernel.conftest import blocked_on
from tests.kernel.integrations.test_papermill import find_kernels, write_notebook

SETUP_CELL = """
import computemesh, random
class Model:
    def __init__(self, n): self.n = n
def scaled(factor): return factor * n
model, n = Model(3), n + 1
random.seed(7); first_draw = random.random()
open("beside.txt", "w").write("here")
"""
VERIFY_CELL = """
n = 100
print(scaled(2), model.n, type(model) is Model, random.random(), open("beside.txt").read())
"""


def run(source, target, **options):
    return papermill.execute_notebook(
        source, target, engine_name="mesh", progress_bar=False, checkpoint=True, **options
    )


def logging_cell(log, name):
    """Return a cell that appends a line to `log`."""
    return f"open({str(log)!r}, 'a').write('{name}\\n')"


def next_cell(state):
    """Return the index of the cell at which a checkpoint resumes, or 0 if there is none."""
    if not state.exists():
        return 0
    with zipfile.ZipFile(state) as archive:
        return json.loads(archive.read("metadata.json"))["cell"]


def first_attempt_cell(flag, code):
    """A cell that runs `code` the first time only."""
    return f"import os, signal\nif not os.path.exists({str(flag)!r}):\n    open({str(flag)!r}, 'w').close()\n    {code}"


def test_resume_after_node_failure(mesh, tmp_path, caplog):
    """nteract/papermill#824, #524, #476: a long run cannot be resumed."""
    log, flag = tmp_path / "log", tmp_path / "flag"
    # Killing the kernel's parent, which is the worker, simulates a node failure.
    source = write_notebook(
        tmp_path / "in.ipynb",
        SETUP_CELL,
        logging_cell(log, "first"),
        first_attempt_cell(flag, "os.kill(os.getppid(), 9)"),
        VERIFY_CELL,
    )
    with caplog.at_level(logging.WARNING, "papermill"):
        executed = run(source, tmp_path / "out.ipynb")
    assert executed.cells[-1].outputs[0]["text"] == f"200 3 True {_draw_seeded_numbers()[1]} here\n"
    assert log.read_text() == "first\n"
    assert "Resuming the notebook after cell 3" in caplog.text
    assert [cell.execution_count for cell in executed.cells] == [1, 2, 3, 4, 5]
    assert not (tmp_path / "out.ipynb.mesh-state").exists()


@pytest.mark.e2e
def test_large_output_survives_resume(mesh, tmp_path):
    flag = tmp_path / "flag"
    source = write_notebook(
        tmp_path / "in.ipynb",
        "print('x' * 400_000)",
        first_attempt_cell(flag, "os.kill(os.getppid(), 9)"),
        "print('end')",
    )
    executed = run(source, tmp_path / "out.ipynb")
    assert executed.cells[1].outputs[0]["text"] == "x" * 400_000 + "\n"
    assert executed.cells[-1].outputs[0]["text"] == "end\n"


def test_resume_after_kernel_failure(mesh, tmp_path):
    """nteract/papermill#125, #478: it hangs when its kernel is killed, or runs out of memory."""
    log, flag = tmp_path / "log", tmp_path / "flag"
    source = write_notebook(
        tmp_path / "in.ipynb",
        logging_cell(log, "first"),
        first_attempt_cell(flag, "os.kill(os.getpid(), 9)"),
        "print('whole')",
    )
    executed = run(source, tmp_path / "out.ipynb")
    assert executed.cells[-1].outputs[0]["text"] == "whole\n"
    assert log.read_text() == "first\n"
    always = write_notebook(tmp_path / "always.ipynb", "import os, signal\nos.kill(os.getpid(), 9)")
    with pytest.raises(DeadKernelError):
        run(always, tmp_path / "out.ipynb")


@pytest.mark.e2e
def test_resume_after_client_is_killed(cluster, mesh, tmp_path):
    log, target = tmp_path / "log", tmp_path / "out.ipynb"
    source = write_notebook(
        tmp_path / "in.ipynb", logging_cell(log, "first"), blocked_on(tmp_path / "go"), "print('whole')"
    )
    process = _start_papermill(cluster, source, target)
    wait_for(lambda: process.poll() is not None or (next_cell(tmp_path / "out.ipynb.mesh-state") == 2))
    assert process.poll() is None
    process.kill()
    process.wait()
    (tmp_path / "go").touch()
    executed = run(source, target)
    assert executed.cells[-1].outputs[0]["text"] == "whole\n"
    assert log.read_text() == "first\n"


@pytest.mark.e2e
def test_sigterm_saves_partial_output(cluster, mesh, tmp_path, monkeypatch):
    """nteract/papermill#508: SIGTERM is not passed on to the kernel."""
    monkeypatch.setenv("DASK_COMPUTEMESH__NOTEBOOK__INTERRUPT_GRACE", "40 s")
    target, stdout = tmp_path / "out.ipynb", tmp_path / "stdout"
    source = write_notebook(tmp_path / "in.ipynb", "print('shown', flush=True)\n" + blocked_on(tmp_path / "never"))
    process = _start_papermill(
        cluster, source, target, f"log_output=True, stdout_file=open({str(stdout)!r}, 'w', buffering=1)"
    )
    workers = [psutil.Process(pid) for pid in mesh.client.run(os.getpid).values()]
    wait_for(lambda: process.poll() is not None or (stdout.exists() and "shown" in stdout.read_text()))
    assert process.poll() is None
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 128 + signal.SIGTERM
    assert "shown" in str(nbformat.read(target, as_version=4).cells[1].outputs)
    wait_for(lambda: not find_kernels(workers), "the kernel to exit")


def test_unpicklable_variable_reruns_cell(mesh, tmp_path, caplog):
    log, flag = tmp_path / "log", tmp_path / "flag"
    source = write_notebook(
        tmp_path / "in.ipynb",
        logging_cell(log, "first"),
        "import threading\nlock = threading.Lock()\n" + logging_cell(log, "second"),
        first_attempt_cell(flag, "os.kill(os.getppid(), 9)"),
        "print(lock.locked())",
    )
    with caplog.at_level(logging.WARNING, "papermill"):
        executed = run(source, tmp_path / "out.ipynb")
    assert executed.cells[-1].outputs[0]["text"] == "False\n"
    assert log.read_text() == "first\nsecond\nsecond\n"
    assert caplog.text.count("`lock` cannot be saved") == 1


def test_stop_event(mesh, tmp_path):
    stop = threading.Event()
    source = write_notebook(tmp_path / "in.ipynb", blocked_on(tmp_path / "never"))

    def watch(message):
        if message["kind"] == "cell-start" and message["cell"] == 1:
            stop.set()

    with pytest.raises(monitor.NotebookInterrupt):
        run(source, tmp_path / "out.ipynb", stop=stop, watch=watch)


def test_mismatched_or_corrupt_checkpoint(tmp_path):
    one = nbformat.read(write_notebook(tmp_path / "one.ipynb", "x = 1"), as_version=4)
    other = nbformat.read(write_notebook(tmp_path / "other.ipynb", "x = 2"), as_version=4)
    file = tmp_path / "state"
    assert read_checkpoint(file, one) is None
    write_checkpoint(NotebookCheckpoint.from_notebook(one, 1, b"state"), file)
    assert file.stat().st_mode & 0o077 == 0
    assert read_checkpoint(file, one).cell == 1
    with pytest.raises(ConfigurationError, match="have changed since checkpoint"):
        read_checkpoint(file, other)
    file.write_bytes(file.read_bytes()[:-30])
    with pytest.raises(ConfigurationError, match="cannot be read"):
        read_checkpoint(file, one)


def _draw_seeded_numbers():
    import random

    random.seed(7)
    return random.random(), random.random()


def _start_papermill(cluster, source, target, options=""):
    code = (
        "import computemesh as mesh, papermill\n"
        f"mesh.connect({cluster.scheduler_address!r})\n"
        f"papermill.execute_notebook({str(source)!r}, {str(target)!r}, engine_name='mesh', progress_bar=False, "
        f"checkpoint=True, {options})"
    )
    processes.append(subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.DEVNULL))
    return processes[-1]


processes: list[subprocess.Popen] = []


@pytest.fixture(autouse=True)
def kill_processes():
    """Keep the notebooks of a failed test from occupying the shared cluster."""
    yield
    while processes:
        process = processes.pop()
        process.kill()
        process.wait()
