"""Execution, resumption and reports of ``mesh batch``."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import nbformat
import pytest
from click.testing import CliRunner

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.cli import commands
from computemesh.kernel.notebook.batch import (
    BatchOptions,
    NotebookBatch,
    NotebookStatus,
    format_counts,
    format_status,
    load_completed,
    parse_parameters,
    plan_batch,
    render_report,
    rows_to_dicts,
    run_batch,
)
from computemesh.testing import wait_for
from tests.kernel.conftest import blocked_on
from tests.kernel.integrations.test_papermill import write_notebook
from tests.kernel.integrations.test_papermill_resume import next_cell


def read_states(out):
    rows = json.loads((out / "summary.json").read_text())["notebooks"]
    return {row["name"]: row["state"] for row in rows}


def test_failure_does_not_stop_others(mesh, tmp_path, capsys):
    out = tmp_path / "out"
    notebooks = [
        write_notebook(tmp_path / "good.ipynb", "print('n is', n)"),
        write_notebook(tmp_path / "bad.ipynb", "{}['missing']", "print('never')"),
        write_notebook(tmp_path / "late.ipynb", "n + 1"),
    ]
    assert run_batch(notebooks, out, BatchOptions(parameters={"n": 5}, concurrency=2), resume=False) == 1
    assert read_states(out) == {"good.ipynb": "done", "bad.ipynb": "failed", "late.ipynb": "done"}
    assert nbformat.read(out / "good.ipynb", as_version=4).cells[-1].outputs[0]["text"] == "n is 5\n"
    stdout = capsys.readouterr().out
    assert "bad.ipynb: failed on worker" in stdout
    assert "KeyError: 'missing'" in stdout
    assert "3 notebooks: 2 done, 1 failed" in stdout
    assert 'href="bad.ipynb"' in (out / "index.html").read_text()


def test_resume_skips_completed(mesh, tmp_path, capsys):
    out, log, flag = tmp_path / "out", tmp_path / "log", tmp_path / "flag"
    once = write_notebook(tmp_path / "once.ipynb", f"open({str(log)!r}, 'a').write('once ')")
    flaky = write_notebook(tmp_path / "flaky.ipynb", f"import os\nassert os.path.exists({str(flag)!r})")
    assert run_batch([once, flaky], out, BatchOptions(), resume=False) == 1
    flag.touch()
    assert run_batch([once, flaky], out, BatchOptions(), resume=True) == 0
    assert log.read_text() == "once "
    assert read_states(out) == {"once.ipynb": "done", "flaky.ipynb": "done"}
    assert run_batch([once], out, BatchOptions(parameters={"n": 2}), resume=True) == 0
    assert log.read_text() == "once once "


def test_retries(mesh, tmp_path):
    count = tmp_path / "count"
    flaky = write_notebook(
        tmp_path / "flaky.ipynb",
        f"open({str(count)!r}, 'a').write('x')\nassert len(open({str(count)!r}).read()) > 1",
    )
    assert run_batch([flaky], tmp_path / "out", BatchOptions(retries=1), resume=False) == 0
    assert count.read_text() == "xx"


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
@pytest.mark.e2e
def test_resume_after_signal(cluster, mesh, tmp_path, signum, code):
    out, gate, log = tmp_path / "out", tmp_path / "go", tmp_path / "log"
    wait = blocked_on(gate)
    notebooks = [
        write_notebook(tmp_path / f"{name}.ipynb", f"open({str(log)!r}, 'a').write('{name} ')", wait) for name in "ab"
    ]
    script = (
        "import computemesh as mesh\nfrom pathlib import Path\n"
        "from computemesh.kernel.notebook.batch import BatchOptions, run_batch\n"
        f"mesh.connect({cluster.scheduler_address!r})\n"
        f"raise SystemExit(run_batch([Path(p) for p in {[str(n) for n in notebooks]!r}], Path({str(out)!r}), "
        "BatchOptions(checkpoint=True), resume=True))"
    )
    process = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
    checkpoints = [out / f"{name}.ipynb.mesh-state" for name in "ab"]
    wait_for(
        lambda: process.poll() is not None or [next_cell(file) for file in checkpoints] == [2, 2], "both checkpoints"
    )
    assert process.poll() is None
    process.send_signal(signum)
    stdout, _ = process.communicate(timeout=60)
    assert process.returncode == code
    assert "2 stopped" in stdout
    gate.touch()
    assert subprocess.run([sys.executable, "-c", script], timeout=120, check=False).returncode == 0
    assert sorted(log.read_text().split()) == ["a", "b"]


def test_invalid_input(tmp_path):
    (tmp_path / "a").mkdir()
    first, second = write_notebook(tmp_path / "x.ipynb", "1"), write_notebook(tmp_path / "a" / "x.ipynb", "2")
    with pytest.raises(ConfigurationError, match="would both be written to"):
        plan_batch([first, second], tmp_path / "out", {})
    with pytest.raises(ConfigurationError, match="overwritten by its own output"):
        plan_batch([first], tmp_path, {})
    (tmp_path / "no.ipynb").write_text("hello")
    with pytest.raises(ConfigurationError, match=r"no\.ipynb is not a valid Jupyter notebook"):
        plan_batch([tmp_path / "no.ipynb"], tmp_path / "out", {})
    (tmp_path / "list.yaml").write_text("- 1")
    with pytest.raises(ConfigurationError, match="is not a YAML mapping"):
        parse_parameters([], tmp_path / "list.yaml")
    assert CliRunner().invoke(commands, ["batch", str(tmp_path / "none.ipynb"), "--out", "o"]).exit_code == 2


def test_parse_parameters(tmp_path):
    file = tmp_path / "p.yaml"
    file.write_text("n: 1\nwords: [a, b]\n")
    pairs = [("n", "5"), ("x", "1e-3"), ("on", "True"), ("none", "None"), ("text", "five")]
    assert parse_parameters(pairs, file) == {
        "n": 5,
        "words": ["a", "b"],
        "x": 1e-3,
        "on": True,
        "none": None,
        "text": "five",
    }


def test_report_escapes_html(tmp_path):
    rows = [NotebookStatus("a <b>.ipynb", "a <b>.ipynb", state="failed", error="ValueError: <script>alert(1)</script>")]
    text = render_report(rows)
    assert "<script>" not in text
    assert "&lt;script&gt;" in text
    assert 'href="a%20%3Cb%3E.ipynb"' in text
    assert format_counts(rows) == "1 notebook: 1 failed"
    assert format_status(rows[0]) == "a <b>.ipynb: failed after 0.0 s: ValueError: <script>alert(1)</script>"


def test_resume_requires_output_file(tmp_path):
    item = plan_batch([write_notebook(tmp_path / "x.ipynb", "1")], tmp_path / "out", {})[0]
    batch = NotebookBatch([item], BatchOptions(), tmp_path / "out", {}, lambda: None)
    batch.rows[0].state = "done"
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "summary.json").write_text(json.dumps({"notebooks": rows_to_dicts(batch.rows)}))
    assert load_completed(tmp_path / "out", [item]) == {}
    item.target.write_text("{}")
    assert load_completed(tmp_path / "out", [item])[item.target].state == "done"
    (tmp_path / "out" / "summary.json").write_text("damaged")
    assert load_completed(tmp_path / "out", [item]) == {}
