"""Forked notebook kernels and their isolation from the parent task."""

from __future__ import annotations

import subprocess
import sys

import pytest

from computemesh.kernel.notebook.provisioner import ForkedKernelProcess, parse_kernel_command

TASK = """
import json, os, sys
import nbformat
import numpy as np
import computemesh.runtime.output
from computemesh.kernel.notebook.job import NotebookJob
from computemesh.kernel.notebook.task import run_notebook

class Channel:
    def emit(self, topic, message):
        pass

task_file = open({file!r})
computemesh.runtime.output.install(Channel().emit)
np.random.seed(1)
print("task", np.random.random())
cells = [nbformat.v4.new_code_cell(source) for source in {cells!r}]
job = NotebookJob(nbformat.writes(nbformat.v4.new_notebook(cells=cells)), "run", "topic", "python3")
done = nbformat.reads(run_notebook(job).notebook, as_version=4)
for cell in done.cells:
    for output in cell.outputs:
        print(output.get("text") or output.get("evalue") or output["data"]["text/plain"], end="")
try:
    os.waitpid(-1, os.WNOHANG)
except ChildProcessError:
    print("no child is left")
"""


def run_cells(cells: list[str], tmp_path) -> list[str]:
    file = tmp_path / "task's own"
    file.write_text("", "utf-8")
    script = TASK.format(cells=cells, file=str(file))
    # -E ignores PYTHONUNBUFFERED, which would hide duplicated output.
    process = subprocess.run([sys.executable, "-E", "-c", script], capture_output=True, text=True, timeout=120)
    assert process.returncode == 0, process.stderr
    return process.stdout.splitlines()


def test_runs_cells_and_exits(tmp_path):
    lines = run_cells(["a = 1", "a += 1\nprint(a)", "a * 21"], tmp_path)
    assert lines[1:] == ["2", "42no child is left"]


def test_isolated_from_parent_task(tmp_path):
    lines = run_cells(
        [
            "import sys\nprint('nbclient' in sys.modules)",
            "import computemesh.runtime.output\nprint(computemesh.runtime.output._process_emitter)",
            "import psutil\nprint([file.path for file in psutil.Process().open_files() if 'task' in file.path])",
            "import numpy as np\nprint(np.random.random())",
            "import os\nprint(os.getsid(0) == os.getpid(), __name__, sys.argv[0])",
            "import __main__\nx = 5\nprint(__main__.x, hasattr(__main__, 'Channel'))",
            "import asyncio\nprint(await asyncio.sleep(0, 'awaited'))",
            "import subprocess\nprint(subprocess.run(['echo', 'child'], capture_output=True, text=True).stdout)",
        ],
        tmp_path,
    )
    task, forked, emitter, files, number, *rest = lines
    assert forked == "True"
    assert emitter == "None"
    assert files == "[]"
    assert number != task.split()[1]
    assert rest == ["True __main__ ipykernel_launcher", "5 False", "awaited", "child", "", "no child is left"]


def test_kernel_exit_fails_notebook(tmp_path):
    with pytest.raises(AssertionError, match="DeadKernelError"):
        run_cells(["import os; os._exit(7)"], tmp_path)


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (["python", "-m", "ipykernel_launcher", "-f", "c.json"], ["-f", "c.json"]),
        (
            [sys.executable, "-m", "ipykernel_launcher", "--ext=computemesh", "-f", "c"],
            ["--ext=computemesh", "-f", "c"],
        ),
        (["python3", "-Xfrozen_modules=off", "-m", "ipykernel_launcher", "-f", "c"], ["-f", "c"]),
        (["/elsewhere/bin/python", "-m", "ipykernel_launcher", "-f", "c"], None),
        (["python", "-m", "bash_kernel", "-f", "c"], None),
        (["R", "--slave"], None),
        ([], None),
    ],
)
def test_parse_kernel_command(command, arguments):
    assert parse_kernel_command(command) == arguments


def test_wait_and_poll():
    import os

    pid = os.fork()
    if pid == 0:
        os._exit(3)
    process = ForkedKernelProcess(pid)
    assert process.wait(timeout=30) == 3
    assert process.poll() == 3
    process.kill()  # must not raise after exit
