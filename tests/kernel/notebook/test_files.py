"""Upload of local modules and data files with remote notebooks."""

from __future__ import annotations

import os
import zipfile

import dask
import nbformat
import papermill
import pytest

from computemesh.exceptions import ConfigurationError, SerializationError
from computemesh.kernel.notebook import kernel_state
from computemesh.kernel.notebook.batch import BatchOptions, run_batch
from computemesh.kernel.notebook.files import configured_files, find_imports, missing_file_hint, pack_files
from computemesh.kernel.notebook.job import write_inputs
from tests.kernel.integrations.test_papermill import write_notebook


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Working directory with local modules and a data file."""
    directory = tmp_path / "project"
    (directory / "tools").mkdir(parents=True)
    (directory / "data").mkdir()
    (directory / "rates.py").write_text("from tools.words import unit\ndef rate(n): return f'{n} {unit}'\n")
    (directory / "tools" / "__init__.py").touch()
    (directory / "tools" / "words.py").write_text("unit = 'per cent'\n")
    (directory / "data" / "sales.csv").write_text("year,cents\n2026,7\n")
    monkeypatch.chdir(directory)
    return directory


def run(source, target, **options):
    executed = papermill.execute_notebook(source, target, engine_name="mesh", progress_bar=False, **options)
    return "".join(output["text"] for cell in executed.cells for output in cell.get("outputs", ()) if "text" in output)


def test_local_modules_are_uploaded(mesh, project):
    source = write_notebook(project / "in.ipynb", "%matplotlib inline\nfrom rates import rate\nprint(rate(3))")
    assert run(source, project / "out.ipynb") == "3 per cent\n"


def test_modules_found_from_other_cwd(mesh, project, tmp_path, monkeypatch):
    write_notebook(project / "in.ipynb", "import rates\nprint(rates.rate(4))")
    monkeypatch.chdir(tmp_path)
    assert run("project/in.ipynb", "out.ipynb") == "4 per cent\n"


@pytest.mark.parametrize("method", ["named", "configured", "uploaded"])
def test_file_keeps_relative_path(mesh, project, method):
    source = write_notebook(project / "in.ipynb", "print(open('data/sales.csv').read())")
    configured = "data" if method == "configured" else []
    with dask.config.set({"computemesh.notebook.files": configured}):
        if method == "uploaded":
            from computemesh.kernel.client.submit import upload

            upload("data")
        output = run(source, project / "out.ipynb", **({"files": ["data/sales.csv"]} if method == "named" else {}))
    assert "2026,7" in output


@pytest.mark.e2e
def test_missing_file_hint(mesh, project, capsys):
    source = write_notebook(project / "in.ipynb", "open('data/sales.csv')")
    with pytest.raises(papermill.PapermillExecutionError, match="mesh batch --file data/sales.csv"):
        run(source, project / "out.ipynb")
    saved = nbformat.read(project / "out.ipynb", as_version=4)
    assert "NOTEBOOK__FILES=data/sales.csv" in saved.cells[-1].outputs[0].traceback[-1]
    assert run_batch([source], project / "done", BatchOptions(), resume=False) == 1
    assert "mesh batch --file data/sales.csv" in capsys.readouterr().out
    assert run_batch([source], project / "done", BatchOptions(files=["data/sales.csv"]), resume=False) == 0


def test_hint_requires_local_file(project):
    missing = "[Errno 2] No such file or directory: '{}'"
    assert "--file 'data/two words'" not in missing_file_hint(
        "FileNotFoundError", missing.format("data/two words"), project
    )
    (project / "data" / "two words").touch()
    assert "--file 'data/two words'" in missing_file_hint(
        "FileNotFoundError", missing.format("data/two words"), project
    )
    assert missing_file_hint("ValueError", missing.format("data"), project) == ""
    assert missing_file_hint("FileNotFoundError", "something else", project) == ""


def test_find_imports_with_magics():
    cells = [
        "%load_ext computemesh\nfiles = !ls\nimport a, b.c as d  # import not_this",
        "%%mesh for x in xs\nif x:\n    from e.f import g",
        "from . import h\nfrom i import (\n    j,\n)\nobj?\nimported = 1",
    ]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(text) for text in cells])
    notebook.cells.append(nbformat.v4.new_markdown_cell("import k"))
    assert find_imports(notebook) == {"a", "b", "e", "i"}


def test_invalid_files_rejected(mesh, project):
    source = write_notebook(project / "in.ipynb", "1")
    with pytest.raises(SerializationError, match="'none.csv': no such file"):
        run(source, project / "out.ipynb", files=["none.csv"])
    with (
        dask.config.set({"computemesh.notebook.files": 5}),
        pytest.raises(ConfigurationError, match="notebook.files is 5, but must be a string or a list"),
    ):
        configured_files()


def test_state_omits_unchanged_inputs(mesh, shell, project, tmp_path):
    notebook = nbformat.read(write_notebook(project / "in.ipynb", "import rates"), as_version=4)
    remote_directory, states = tmp_path / "there", tmp_path / "states"
    remote_directory.mkdir()
    states.mkdir()
    write_inputs(pack_files(mesh, notebook, ["data"], project), remote_directory, states)
    (remote_directory / "own.txt").write_text("made by the notebook")
    (remote_directory / "data" / "sales.csv").write_text("changed by the notebook")
    os.utime(remote_directory / "data" / "sales.csv", (1e9, 1e9))
    shell.user_ns.clear()
    assert kernel_state.save(str(states / "state-1"), str(remote_directory), 10**6)["unsaved"] == {}
    with zipfile.ZipFile(states / "state-1") as archive:
        files = {name for name in archive.namelist() if name.startswith("files/")}
    assert files == {"files/own.txt", "files/data/sales.csv"}
