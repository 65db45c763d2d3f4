"""A whole notebook on a node finds what it finds here: modules beside it by themselves, files once they are named."""

from __future__ import annotations

import os
import zipfile

import dask
import nbformat
import papermill
import pytest

from computemesh.exceptions import ConfigurationError, SerializationError
from computemesh.kernel.notebook import kernel_state as notebook_state
from computemesh.kernel.notebook.batch import BatchOptions, run_batch
from computemesh.kernel.notebook.files import configured_files, find_imports, missing_file_hint, pack_files
from computemesh.kernel.notebook.job import write_inputs
from tests.kernel.integrations.test_papermill import write_notebook


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A folder as people have it, with the notebook's own modules and data; the current one."""
    folder = tmp_path / "project"
    (folder / "tools").mkdir(parents=True)
    (folder / "data").mkdir()
    (folder / "rates.py").write_text("from tools.words import unit\ndef rate(n): return f'{n} {unit}'\n")
    (folder / "tools" / "__init__.py").touch()
    (folder / "tools" / "words.py").write_text("unit = 'per cent'\n")
    (folder / "data" / "sales.csv").write_text("year,cents\n2026,7\n")
    monkeypatch.chdir(folder)
    return folder


def run(source, target, **options):
    made = papermill.execute_notebook(source, target, engine_name="mesh", progress_bar=False, **options)
    return "".join(output["text"] for cell in made.cells for output in cell.get("outputs", ()) if "text" in output)


def test_modules_beside_the_notebook_go_along_by_themselves(mesh, project):
    source = write_notebook(project / "in.ipynb", "%matplotlib inline\nfrom rates import rate\nprint(rate(3))")
    assert run(source, project / "out.ipynb") == "3 per cent\n"


def test_they_are_found_beside_it_also_when_it_is_run_from_elsewhere(mesh, project, tmp_path, monkeypatch):
    write_notebook(project / "in.ipynb", "import rates\nprint(rates.rate(4))")
    monkeypatch.chdir(tmp_path)
    assert run("project/in.ipynb", "out.ipynb") == "4 per cent\n"


@pytest.mark.parametrize("road", ["named", "configured", "uploaded"])
def test_a_file_that_goes_along_lies_there_as_here(mesh, project, road):
    source = write_notebook(project / "in.ipynb", "print(open('data/sales.csv').read())")
    configured = "data" if road == "configured" else []
    with dask.config.set({"computemesh.notebook.files": configured}):
        if road == "uploaded":
            from computemesh.kernel.client.submit import upload

            upload("data")
        said = run(source, project / "out.ipynb", **({"files": ["data/sales.csv"]} if road == "named" else {}))
    assert "2026,7" in said


def test_a_file_that_is_missing_there_and_is_here_says_what_to_do(mesh, project, capsys):
    source = write_notebook(project / "in.ipynb", "open('data/sales.csv')")
    with pytest.raises(papermill.PapermillExecutionError, match="mesh batch --file data/sales.csv"):
        run(source, project / "out.ipynb")
    saved = nbformat.read(project / "out.ipynb", as_version=4)
    assert "NOTEBOOK__FILES=data/sales.csv" in saved.cells[-1].outputs[0].traceback[-1]
    assert run_batch([source], project / "done", BatchOptions(), resume=False) == 1
    assert "mesh batch --file data/sales.csv" in capsys.readouterr().out
    assert run_batch([source], project / "done", BatchOptions(files=["data/sales.csv"]), resume=False) == 0


def test_no_advice_where_it_would_not_help(project):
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


def test_imports_are_found_in_cells_that_are_no_python():
    cells = [
        "%load_ext computemesh\nfiles = !ls\nimport a, b.c as d  # import not_this",
        "%%mesh for x in xs\nif x:\n    from e.f import g",
        "from . import h\nfrom i import (\n    j,\n)\nobj?\nimported = 1",
    ]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(text) for text in cells])
    notebook.cells.append(nbformat.v4.new_markdown_cell("import k"))
    assert find_imports(notebook) == {"a", "b", "e", "i"}


def test_what_cannot_go_along_is_refused_before_anything_runs(mesh, project):
    source = write_notebook(project / "in.ipynb", "1")
    with pytest.raises(SerializationError, match="'none.csv': there is no such file"):
        run(source, project / "out.ipynb", files=["none.csv"])
    with (
        dask.config.set({"computemesh.notebook.files": 5}),
        pytest.raises(ConfigurationError, match="notebook.files is 5, but must be a string or a list"),
    ):
        configured_files()


def test_a_saved_state_leaves_out_what_comes_along_again(mesh, shell, project, tmp_path):
    notebook = nbformat.read(write_notebook(project / "in.ipynb", "import rates"), as_version=4)
    there, states = tmp_path / "there", tmp_path / "states"
    there.mkdir()
    states.mkdir()
    write_inputs(pack_files(mesh, notebook, ["data"], project), there, states)
    (there / "own.txt").write_text("made by the notebook")
    (there / "data" / "sales.csv").write_text("changed by the notebook")
    os.utime(there / "data" / "sales.csv", (1e9, 1e9))
    shell.user_ns.clear()
    assert notebook_state.save(str(states / "state-1"), str(there), 10**6)["unsaved"] == {}
    with zipfile.ZipFile(states / "state-1") as archive:
        files = {name for name in archive.namelist() if name.startswith("files/")}
    assert files == {"files/own.txt", "files/data/sales.csv"}
