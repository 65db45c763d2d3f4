"""Scenarios from papermill's issue tracker."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nbformat
import papermill


def write_notebook(path: Path, *sources: str) -> str:
    cells = [nbformat.v4.new_code_cell(source) for source in sources]
    spec = {"name": "python3", "display_name": "Python 3", "language": "python"}
    nbformat.write(nbformat.v4.new_notebook(cells=cells, metadata={"kernelspec": spec}), path)
    return str(path)


def run(source: str, target: Path, **options):
    return papermill.execute_notebook(source, str(target), engine_name="mesh", progress_bar=False, **options)


def get_stream_text(notebook, name: str) -> str:
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    return "".join(output["text"] for output in outputs if output.get("name") == name)


def test_tqdm_with_log_output(mesh, tmp_path, caplog):
    """nteract/papermill#765: tqdm with --log-output."""
    source = write_notebook(
        tmp_path / "in.ipynb", "from tqdm import tqdm\nfor n in tqdm(range(5), desc='bar'): print('n', n)"
    )
    with caplog.at_level("INFO", logger="papermill"):
        executed = run(source, tmp_path / "out.ipynb", log_output=True)
    assert "5/5" in get_stream_text(executed, "stderr")
    assert get_stream_text(executed, "stdout") == "".join(f"n {n}\n" for n in range(5))
    logged = "\n".join(record.getMessage() for record in caplog.records)
    assert "n 4" in logged
    assert "5/5" in logged


def test_concurrent_notebooks(mesh, tmp_path):
    """nteract/papermill#239, #329, #776, #583: kernels time out when one process runs many notebooks."""
    files = [write_notebook(tmp_path / f"in-{n}.ipynb", f"print('book', {n})") for n in range(4)]
    with ThreadPoolExecutor(4) as pool:
        executed = list(pool.map(lambda file: run(file, tmp_path / Path(file).name.replace("in", "out")), files))
    assert [get_stream_text(notebook, "stdout") for notebook in executed] == [f"book {n}\n" for n in range(4)]
