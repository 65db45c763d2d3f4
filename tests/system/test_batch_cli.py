"""The commands and the SDK for batch jobs, as an ordinary user of nodes that have only the base package."""

from __future__ import annotations

import csv
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import nbformat
import pytest

from computemesh.testing import MeshHarness
from tests.directories import REPOSITORY
from tests.system.kernels import get_variables, start_mesh

pytestmark = pytest.mark.e2e


class Terminal:
    def __init__(self, home: Path, directory: Path) -> None:
        self.directory, self.variables = directory, {**os.environ, **get_variables(home)}

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.directory,
            env=self.variables,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            **pipes,
        )

    def python(self, *arguments: str, stdin: str = "", code: int = 0) -> tuple[str, str]:
        with self.start(*arguments) as process:
            try:
                out, err = process.communicate(stdin, timeout=280)
            finally:
                process.kill()
        assert process.returncode == code, out + err
        return out, err

    def mesh(self, *arguments: str, stdin: str = "", code: int = 0) -> tuple[str, str]:
        return self.python("-m", "computemesh", *arguments, stdin=stdin, code=code)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with start_mesh(tmp_path_factory.mktemp("mesh"), "desk", bare=True) as harness:
        yield harness


@pytest.fixture
def alice(cluster: MeshHarness, tmp_path: Path) -> Terminal:
    return Terminal(cluster.get_home("alice"), tmp_path)


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert any(text in line for line in process.stderr)


def test_script_runs_in_submitter_environment(alice: Terminal, tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text("import pandas\ndef total(path): return int(pandas.read_csv(path).x.sum())")
    (tmp_path / "main.py").write_text(
        "import json, os, sys, helper\n"
        "total = helper.total(json.load(sys.stdin)['file'])\n"
        "open('total.txt', 'w').write(str(total))\n"
        "print(json.dumps({'total': total, 'words': [*sys.argv[1:], os.environ['A'], os.environ['SECRET']]}))"
    )
    (tmp_path / "a.csv").write_text("x\n1\n2")
    (tmp_path / "b.csv").write_text("x\n5")
    alice.variables["SECRET"] = "s"
    options = ["--payloads", "-", "--input", "{file}", "--output", "*.txt", "--env", "A=a=b", "--pass-env", "SECRET"]
    payloads = '{"file": "a.csv"}\n{"file": "b.csv"}'
    out, _ = alice.mesh("submit", "main.py", *options, "--name", "sums", "--wait", "--json", "--", "-v", stdin=payloads)
    results = [task["result"] for task in json.loads(out)["tasks"]]
    assert results == [{"total": total, "words": ["-v", "a=b", "s"]} for total in (3, 5)]

    alice.mesh("jobs", "results", "sums", "--download", "out")
    (tmp_path / "out/0/total.txt").write_text("edited")
    assert "--overwrite" in alice.mesh("jobs", "results", "sums", "--download", "out", code=1)[1]
    alice.mesh("jobs", "results", "sums", "--download", "out", "--overwrite")
    assert [(tmp_path / f"out/{index}/total.txt").read_text() for index in (0, 1)] == ["3", "5"]

    _, err = alice.mesh("submit", "main.py", "--no-env", "--retries", "0", "--wait", code=1)
    assert "No module named 'pandas'" in err


def test_grid_search_example(alice: Terminal, cluster: MeshHarness) -> None:
    alice.directory = REPOSITORY / "examples/grid_search"
    alice.mesh("submit", "train.py", "--payloads", "payloads.json", "--name", "grid", "--wait")
    rows = list(csv.DictReader(alice.mesh("jobs", "results", "grid", "--csv")[0].splitlines()))
    assert len(rows) == 6
    assert min(rows, key=lambda row: float(row["loss"]))["learning_rate"] == "0.1"
    source = "import computemesh as m; j = m.job('grid'); print(len(j.result()), j.to_dataframe().loss.min() < 0.02)"
    assert alice.python("-c", source)[0] == "6 True\n"
    assert "(grid)" in alice.python("-c", "import computemesh as m; print(m.jobs())")[0]
    assert not cluster.api.clusters()


def test_failure_retry_and_removal(alice: Terminal) -> None:
    command = r'printf "\033[2Jbad\n" >&2; test $MESH_TASK = 0 && echo 7'
    options = ["--no-env", "--payloads", "-", "--retries", "0", "--name", "bad", "--wait"]
    out, err = alice.mesh("submit", "--shell", command, *options, stdin="[{}, {}]", code=1)
    assert [line.split()[:3] for line in out.splitlines()[1:]] == [["0", "succeeded", "7"], ["1", "failed", "-"]]
    assert r"\x1b[2Jbad" in err
    assert "Task 1" in alice.mesh("jobs", "status", "bad")[1]
    assert "Requeued 1 task" in alice.mesh("jobs", "retry", "bad")[0]
    assert alice.mesh("jobs", "logs", "bad", "-f", "--task", "1")[0].count(r"\x1b[2Jbad") == 2
    assert "JobFailedError" in alice.python("-c", "import computemesh as m; m.job('bad').result()", code=1)[1]
    alice.mesh("jobs", "remove", "bad")
    assert "bad" not in [job["name"] for job in json.loads(alice.mesh("jobs", "list", "--json")[0])]


def test_interrupt_detaches_and_wait_survives_restart(alice: Terminal, cluster: MeshHarness) -> None:
    options = ["--shell", "sleep 600", "--no-env", "--name", "slow", "--wait"]
    with alice.start("-m", "computemesh", "submit", *options) as process:
        try:
            read_until(process, "Submitted")
            cluster.kill("driver")
            read_until(process, "Waiting for the driver")
            cluster.start_driver()
            process.send_signal(signal.SIGINT)
            read_until(process, "mesh jobs cancel")
            assert process.wait() == 130
        finally:
            process.kill()
    summary = json.loads(alice.mesh("jobs", "cancel", "slow", "--json")[0])
    assert (summary["pending"] + summary["running"], summary["finished"]) == (1, 0)
    cluster.wait_for_nodes("desk")


def test_credits(alice: Terminal, cluster: MeshHarness) -> None:
    admin = ["credits", "--home", str(cluster.home)]
    alice.mesh("credits", "enable", code=1)
    alice.mesh(*admin, "enable")
    try:
        assert "credits" in alice.mesh("submit", "--shell", "true", "--no-env", code=1)[1]
        alice.mesh(*admin, "grant", "alice", "30")
        alice.mesh(*admin, "grant", "alice", "-5")
        alice.mesh("submit", "--shell", "true", "--no-env", "--wait")
    finally:
        alice.mesh(*admin, "disable")
    assert alice.mesh("credits")[0].splitlines()[-1].split() == ["alice", "15", "0", "10", "0"]
    assert "reserve" in alice.mesh("credits", "history")[0]


def test_detached_notebooks(alice: Terminal, tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text("factor = 2")
    sources = {
        "python3": "import helper; print(helper.factor * year)",
        "computemesh": "%%mesh\nyear + 1",
        "conda-env": "1 / 0",
    }
    for kernel, source in sources.items():
        metadata = {"kernelspec": {"name": kernel, "display_name": kernel, "language": "python"}}
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(source)], metadata=metadata)
        nbformat.write(notebook, tmp_path / f"{kernel}.ipynb")
    job = alice.mesh("batch", *(f"{kernel}.ipynb" for kernel in sources), "--detach", "-p", "year", "21")[0].strip()
    assert "python3.ipynb, computemesh.ipynb" in alice.mesh("jobs", "list")[0]
    out, err = alice.mesh("jobs", "results", job, "--wait", "--json", "--download", "done", code=1)
    assert [task["state"] for task in json.loads(out)["tasks"]] == ["succeeded", "succeeded", "failed"], err
    assert "conda-env.ipynb failed in cell 2: ZeroDivisionError" in err
    for index, (kernel, text) in enumerate(zip(sources, ("'42\\n'", "'22'", "ZeroDivisionError"), strict=True)):
        assert text in str(nbformat.read(tmp_path / f"done/{index}/{kernel}.ipynb", 4).cells[-1].outputs)


def test_sdk_lists_both_kinds_and_prefers_newest(alice: Terminal) -> None:
    alice.mesh("submit", "--shell", "echo 1", "--no-env", "--name", "twin", "--wait")
    source = """
import computemesh as mesh
assert mesh.job("twin").result() == [1]
mesh.submit(abs, -2, job="twin")
assert mesh.job("twin").result() == 2
assert sum(job.id == "twin" for job in mesh.jobs()) == 1
mesh.submit(abs, -3, job="single")
assert mesh.job("single").result() == 3
print(mesh.jobs())
"""
    assert "(twin)" in alice.python("-c", source)[0]
    assert ["single", "single", "alice", "sdk"] in [
        row.split()[:4] for row in alice.mesh("jobs", "list")[0].split("\n")
    ]
    alice.mesh("submit", "--shell", "echo 4", "--no-env", "--name", "twin", "--wait")
    assert alice.python("-c", "import computemesh as m; print(m.job('twin').result())")[0] == "[4]\n"
