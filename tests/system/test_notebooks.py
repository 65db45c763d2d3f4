"""The example notebooks and the kernel in JupyterLab, Jupyter's command line tools and papermill."""

from __future__ import annotations

import html
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nbformat
import pexpect
import pytest
from nbclient import NotebookClient
from papermill.iorw import load_notebook_node
from papermill.parameterize import parameterize_notebook
from playwright.sync_api import Locator, Page

from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness
from computemesh.testing.browser import JupyterLab, chromium
from tests.system.conftest import new_cluster

pytestmark = pytest.mark.e2e


NOTEBOOKS = Path(__file__).parents[2] / "notebooks"

PARAMETERS: dict[str, dict[str, Any]] = {
    "csv_join": {"size_mb": 4},
    "hyper_parameters": {"points": 4, "folds": 2, "samples": 500},
    "monte_carlo": {"runs": 6, "paths": 2_000},
    "pipeline": {"n_images": 8, "side": 200},
    "placement": {"tasks": 20, "seconds": 0.01},
    "report": {"year": 2024},
}
"""Parameters that make each example run quickly."""

ASSERTIONS = {
    "csv_join": "result.cents.sum() == expected_cents > 1e8 and len(result) == 48 and parts == 4",
    "hyper_parameters": "accuracy > 0.9 and scores.shape == (4, 4) and scores.max() == search.best_score_",
    "monte_carlo": "agrees and outcomes.shape == (31, 12_000) and len(set(map(float, outcomes[-1, ::2000]))) == 6",
    "pipeline": "len(positions) == 8 and abs(errors).mean() < 0.25 * sum(truth) / 8 and cell.argmax() == 312",
    "placement": "ran_on.total() == 20 and set(ran_on) == {'desk', 'rack'} and '8 GPUs' in reasons.message",
    "report": "list(summary.index) == gauges and len(report) == 366 and (summary['max'] > summary['mean']).all()",
}
"""An expression that must be true at the end of each example."""


@pytest.fixture(scope="module")
def session(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[MeshHarness, dict[str, str]]]:
    """A mesh with two nodes, and the environment of a logged-in user with the kernel installed."""
    cluster = new_cluster(tmp_path_factory.mktemp("cluster"))
    environment = {
        **os.environ,
        HOME_VARIABLE: str(cluster.home),
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "JUPYTER_DATA_DIR": str(cluster.directory / "jupyter-data"),
        "JUPYTER_RUNTIME_DIR": str(cluster.directory / "jupyter-runtime"),
        "IPYTHONDIR": str(cluster.directory / "ipython"),
        "TERM": "dumb",
    }
    try:
        cluster.start_driver()
        cluster.start_node("desk")
        cluster.start_node("rack")
        subprocess.run(
            [sys.executable, "-m", "computemesh", "kernelspec", "install", "--user"],
            env=environment, check=True, capture_output=True, timeout=60,
        )  # fmt: skip
        cluster.wait_for_nodes("desk", "rack")
        yield cluster, environment
    finally:
        cluster.close()


def load_notebook(name: str, **parameters: Any) -> nbformat.NotebookNode:
    notebook = load_notebook_node(str(NOTEBOOKS / f"{name}.ipynb"))
    return parameterize_notebook(notebook, parameters) if parameters else notebook


def code_cells(notebook: nbformat.NotebookNode) -> list[nbformat.NotebookNode]:
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def find_tagged_cell(notebook: nbformat.NotebookNode, tag: str) -> nbformat.NotebookNode:
    return next(cell for cell in notebook.cells if tag in cell.metadata.get("tags", ()))


def has_figure(notebook: nbformat.NotebookNode) -> bool:
    return any("image/png" in output.get("data", {}) for output in find_tagged_cell(notebook, "figure").outputs)


def output_text(notebook: nbformat.NotebookNode) -> str:
    outputs = [output for cell in code_cells(notebook) for output in cell.outputs]
    return "\n".join(output.get("text", "") or output.get("data", {}).get("text/plain", "") for output in outputs)


def run_command(session: tuple[MeshHarness, dict[str, str]], directory: Path, *command: str, status: int = 0) -> str:
    """Run a command, check its exit status and return its combined output."""
    result = subprocess.run(
        command, cwd=directory, env=session[1], text=True, timeout=120, check=False,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    assert result.returncode == status, result.stdout
    return result.stdout


# Example notebooks


@pytest.mark.parametrize("name", PARAMETERS)
def test_example_notebook(session, name: str):
    directory = session[0].shared / name
    (directory / "data").mkdir(parents=True)
    (directory / "data").chmod(0o777)
    notebook = load_notebook(name, **PARAMETERS[name])
    # Under root, tasks run as another user and must write to directories that the notebook creates.
    notebook.cells.insert(0, nbformat.v4.new_code_cell("import os\n_ = os.umask(0)"))
    notebook.cells.append(nbformat.v4.new_code_cell(f"assert {ASSERTIONS[name]}, globals()"))
    client = NotebookClient(notebook, timeout=100, resources={"metadata": {"path": str(directory)}})
    client.execute(env=session[1])
    assert has_figure(notebook)
    assert "Warning" not in output_text(notebook)


def test_examples_covered_and_without_outputs():
    files = {file.stem: file for file in NOTEBOOKS.glob("*.ipynb")}
    # The quickstart is typed below, and executed in test_notebook_workflow. test_local_mesh runs the demo.
    # test_models_cli runs the example that needs language models.
    assert set(files) == {*PARAMETERS, "quickstart", "demo", "language_models"}
    for name, file in files.items():
        notebook = nbformat.read(file, as_version=4)
        nbformat.validate(notebook)
        assert {cell.execution_count for cell in code_cells(notebook)} == {None}, name
        assert not any(cell.outputs for cell in code_cells(notebook)), name
        assert "figure" in {tag for cell in notebook.cells for tag in cell.metadata.get("tags", ())}, name
        assert notebook.metadata.kernelspec.name == "python3", "examples must use the default kernel"


# Command line tools

KERNEL = "computemesh"
MINIMAL_CELLS = [
    "%%mesh for n in range(4)\nimport os\nnode = os.environ['COMPUTEMESH_NODE']",
    "print('ran on', sorted(set(node)))",
]


def write_minimal_notebook(directory: Path) -> Path:
    """Write a notebook that relies on its kernel to load the extension."""
    cells = [nbformat.v4.new_code_cell(source) for source in MINIMAL_CELLS]
    spec = {"name": KERNEL, "display_name": "Python (ComputeMesh)", "language": "python"}
    file = directory / "minimal.ipynb"
    nbformat.write(nbformat.v4.new_notebook(cells=cells, metadata={"kernelspec": spec}), file)
    return file


def test_jupyter_execute(session, tmp_path: Path):
    file = write_minimal_notebook(tmp_path)
    run_command(session, tmp_path, "jupyter", "execute", "--inplace", file.name)
    assert "ran on ['desk', 'rack']" in output_text(nbformat.read(file, as_version=4))


def test_nbconvert_executes(session, tmp_path: Path):
    write_minimal_notebook(tmp_path)
    run_command(session, tmp_path, "jupyter", "nbconvert", "--to", "html", "--execute", "minimal.ipynb")
    assert "ran on ['desk', 'rack']" in html.unescape((tmp_path / "minimal.html").read_text("utf-8"))


def test_papermill_with_mesh_kernel(session, tmp_path: Path):
    """With papermill's default engine, the kernel runs locally and only `%%mesh` cells run on nodes."""
    file = str(NOTEBOOKS / "report.ipynb")
    run_command(session, tmp_path, "papermill", file, "out.ipynb", "-k", KERNEL, "-p", "year", "2023")
    executed = nbformat.read(tmp_path / "out.ipynb", as_version=4)
    assert has_figure(executed)
    assert "365 days" in output_text(executed)


def test_batch_with_nested_tasks(session, tmp_path: Path):
    files = [str(NOTEBOOKS / f"{name}.ipynb") for name in ("report", "monte_carlo")]
    run_command(session, tmp_path, "mesh", "batch", *files, "--out", "done", "-p", "year", "2024", "-p", "runs", "3")
    executed = {
        name: nbformat.read(tmp_path / "done" / f"{name}.ipynb", as_version=4) for name in ("report", "monte_carlo")
    }
    assert all(map(has_figure, executed.values()))
    assert "mill: 366 days" in output_text(executed["report"])
    assert output_text(executed["monte_carlo"]).count("on average") == 3


def prompt(number: int) -> str:
    """Return a pattern for an input prompt with color codes."""
    return rf"In \[\S*{number}\S*\]: "


def test_jupyter_console(session, tmp_path: Path):
    console = pexpect.spawn(
        "jupyter",
        ["console", "--kernel", KERNEL, "--JupyterConsoleApp.confirm_exit=False"],
        env={**session[1], "TERM": "xterm", "NO_COLOR": "1", "PROMPT_TOOLKIT_NO_CPR": "1"},
        cwd=str(tmp_path), encoding="utf-8", timeout=60, dimensions=(50, 120),
    )  # fmt: skip
    try:
        console.expect(prompt(1))
        for line in ("%%mesh for n in range(3)", "print('square', n * n)", "square = n * n", "", ""):
            console.sendline(line)
        console.expect(r"\[(desk|rack)\] square \d")
        console.expect(prompt(2))
        console.sendline("print('all:', square)")
        console.expect_exact("all: [0, 1, 4]")
        console.expect(prompt(3))
        console.sendeof()
        console.expect(pexpect.EOF)
    finally:
        console.close(force=True)


# JupyterLab


@pytest.fixture(scope="module")
def lab(session, tmp_path_factory: pytest.TempPathFactory) -> Iterator[JupyterLab]:
    cluster, environment = session
    directory = tmp_path_factory.mktemp("lab")
    kernels = directory / "jupyter-data" / "kernels"
    kernels.parent.mkdir()
    kernels.symlink_to(Path(environment["JUPYTER_DATA_DIR"]) / "kernels")
    with JupyterLab(cluster.home, directory) as server:
        yield server


def wait_for_kernel(page: Page) -> None:
    """Wait until the notebook's kernel has answered. JupyterLab shows it as idle earlier, but then drops cell runs."""
    context = "window.jupyterapp?.shell.currentWidget?.sessionContext"
    page.wait_for_function(f"{context}?.isReady && {context}.session?.kernel?.connectionStatus === 'connected'")
    page.evaluate(f"{context}.session.kernel.info")
    page.wait_for_function(f"{context}.kernelDisplayStatus === 'idle'")


def new_notebook(page: Page) -> None:
    """Open a notebook with our kernel from the launcher, by keyboard."""
    page.locator(".jp-LauncherCard[data-category=Notebook]", has_text="Python (ComputeMesh)").focus()
    page.keyboard.press("Enter")
    page.wait_for_selector(".jp-Notebook .jp-CodeCell .cm-content")
    wait_for_kernel(page)
    # Enter edit mode, regardless of the initial mode.
    page.keyboard.press("Escape")
    page.keyboard.press("Enter")


TYPED_PREFIX_LENGTH = 10


def type_and_run(page: Page, number: int, source: str) -> Locator:
    """Type a cell, run it with Shift+Enter and return its output area when it finishes.

    The start of each line is typed key by key to exercise the editor. The rest is inserted in one step for speed.
    """
    cell = page.locator(".jp-Notebook .jp-CodeCell").nth(number)
    lines = source.splitlines()
    for n, line in enumerate(lines):
        if n:
            page.keyboard.press("Enter")
        if n and line:
            # Overwrite the automatic indentation.
            page.keyboard.press("Shift+Home")
        page.keyboard.type(line[:TYPED_PREFIX_LENGTH])
        page.keyboard.insert_text(line[TYPED_PREFIX_LENGTH:])
    typed = [line.rstrip() for line in cell.locator(".cm-line").all_inner_texts()]
    assert typed == [line.rstrip() for line in lines]
    page.keyboard.press("Shift+Enter")
    wait_for_cell(page, cell)
    return cell.locator(".jp-OutputArea").first


def wait_for_cell(page: Page, cell: Locator) -> None:
    """Wait until a cell has an execution count."""
    prompt = cell.locator(".jp-InputArea-prompt").first.element_handle()
    page.wait_for_function("(prompt) => /[0-9]/.test(prompt.textContent)", arg=prompt)


@pytest.mark.timeout(240)
@pytest.mark.browser
def test_quickstart_in_jupyterlab(lab: JupyterLab):
    notebook = load_notebook("quickstart")
    outputs = {}
    with chromium(height=1400) as page:
        lab.open(page)
        new_notebook(page)
        for number, cell in enumerate(code_cells(notebook)):
            area = type_and_run(page, number, cell.source)
            assert not area.locator("[data-mime-type='application/vnd.jupyter.error']").count(), area.inner_text()
            for tag in cell.metadata.get("tags", ()):
                outputs[tag] = area
        assert outputs["nodes"].locator("table tr").count() == 3
        assert "hello from" in outputs["one-cell"].inner_text()
        for node in ("desk", "rack"):
            assert f"[{node}] seed" in outputs["fan-out"].inner_text()
        assert outputs["figure"].locator("img").bounding_box()["width"] > 300
        assert "111" in outputs["map"].inner_text()
        assert "ran on" in outputs["why"].inner_text()
        assert "285" in outputs["delayed"].inner_text()


@pytest.mark.browser
def test_running_cell_in_panel_and_status_bar(session, lab: JupyterLab):
    release_file = session[0].shared / "release"
    with chromium() as page:
        lab.open(page)
        new_notebook(page)

        def run_blocking_cell(magic: str) -> None:
            for line in (magic, "import os, time"):
                page.keyboard.type(line)
                page.keyboard.press("Enter")
            page.keyboard.type(f"while not os.path.exists({str(release_file)!r}): time.sleep(0.1)")
            page.keyboard.press("Shift+Enter")

        run_blocking_cell("%%mesh --no-wait")
        page.get_by_text("[1]:").wait_for()
        page.get_by_role("button", name="2 nodes available, 1 task running").wait_for()
        run_blocking_cell("%%mesh")
        link = page.get_by_role("button", name="Show in Mesh panel")
        link.nth(1).click()
        panel = page.get_by_role("region", name="Mesh", exact=True)
        panel.locator("li:focus", has_text="cell_").wait_for()
        release_file.touch()
        page.get_by_text("ran on").first.wait_for()
        # Saved output must not link to the panel. The two cells finish independently.
        link.first.wait_for(state="detached")


@pytest.mark.browser
def test_remote_widget_renders(lab: JupyterLab):
    with chromium() as page:
        lab.open(page)
        new_notebook(page)
        area = type_and_run(
            page, 0, "%%mesh\nimport ipywidgets\nipywidgets.IntProgress(value=7, max=10, description='progress')"
        )
        bar = area.locator(".jupyter-widgets .progress-bar")
        bar.wait_for()
        assert "progress" in area.inner_text()
        assert bar.bounding_box()["width"] > 20


@pytest.mark.browser
def test_output_available_after_reload(lab: JupyterLab):
    """Jupyter drops output while no page is connected (jupyter/notebook#641)."""
    with chromium() as page:
        lab.open(page)
        new_notebook(page)
        page.keyboard.type("%%mesh")
        page.keyboard.press("Enter")
        page.keyboard.type("import time")
        page.keyboard.press("Enter")
        page.keyboard.type("for n in range(30): print('line', n, flush=True); time.sleep(0.1)")
        page.keyboard.press("Shift+Enter")
        page.locator(".jp-OutputArea", has_text="line 3").wait_for()
        page.on("dialog", lambda dialog: dialog.accept())
        page.reload()
        page.wait_for_selector(".jp-Notebook .jp-CodeCell .cm-content")
        # The notebook was never saved, so the page starts with an empty cell; the kernel is the same.
        page.locator(".jp-Notebook .jp-CodeCell .cm-content").last.click()
        wait_for_kernel(page)
        area = type_and_run(page, 0, "_mesh.result(); print(_mesh.output())")
        lines = [line for line in area.inner_text().splitlines() if line.startswith("line")]
        assert lines == [f"line {n}" for n in range(30)]
