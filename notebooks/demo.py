"""Run demo.ipynb and show it in the terminal. This script is `make demo`.

Set COMPUTEMESH_DEMO_PICTURE to a file name to also save the terminal output as SVG, for the README.
"""

from __future__ import annotations

import base64
import os
import re
import subprocess
import sys
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError
from rich.console import Console
from rich.text import Text

NOTEBOOKS = Path(__file__).resolve().parent
OUTPUT = NOTEBOOKS.parent / ".demo"
PICTURE = os.environ.get("COMPUTEMESH_DEMO_PICTURE")

console = Console(record=bool(PICTURE), width=100 if PICTURE else None, highlight=False, markup=False)


class TerminalClient(NotebookClient):
    """Prints the notebook's output as it arrives, and saves its figure."""

    def output(self, outs, msg, display_id, cell_index):
        content = msg["content"]
        if msg["msg_type"] == "stream":
            console.print(content["text"], end="")
        elif "image/png" in content.get("data", {}):
            (OUTPUT / "scores.png").write_bytes(base64.b64decode(content["data"]["image/png"]))
        return super().output(outs, msg, display_id, cell_index)


def print_heading(cell, cell_index):
    if cell.cell_type == "markdown" and cell.source.startswith("#"):
        console.print("\n" + cell.source.splitlines()[0].lstrip("# "), style="bold cyan")


def open_jupyterlab():
    """Open the quickstart on a new local mesh, which runs until JupyterLab exits."""
    from computemesh import LocalMesh

    data = NOTEBOOKS / "data"  # The example notebooks exchange files with their tasks here.
    data.mkdir(exist_ok=True)
    if hasattr(os, "geteuid") and os.geteuid() == 0:
        data.chmod(0o1777)  # Tasks then run under another user ID.
    with LocalMesh(shared_directories=[data]) as cluster:
        lab = ["lab", "--home", str(cluster.admin_home), str(NOTEBOOKS / "quickstart.ipynb")]
        subprocess.run([sys.executable, "-m", "computemesh", *lab], check=False)


def main():
    OUTPUT.mkdir(exist_ok=True)
    notebook = nbformat.read(NOTEBOOKS / "demo.ipynb", as_version=4)
    client = TerminalClient(
        notebook, timeout=600, resources={"metadata": {"path": str(OUTPUT)}}, on_cell_start=print_heading
    )
    try:
        with (OUTPUT / "kernel.log").open("wb") as log:
            # Prefer this environment's kernel to one of the same name in the user's Jupyter directory.
            os.environ["JUPYTER_PREFER_ENV_PATH"] = "1"
            client.execute(stderr=log)
    except CellExecutionError as error:
        console.print(Text.from_ansi(f"The demo failed. {error}"))
        return 1
    finally:
        nbformat.write(notebook, OUTPUT / "demo.ipynb")
    console.print(f"Figure:   {os.path.relpath(OUTPUT / 'scores.png')}")
    console.print(f"Notebook: {os.path.relpath(OUTPUT / 'demo.ipynb')}")
    if PICTURE:
        # Remove the web font, so that the picture loads nothing from the network.
        svg = re.sub(r"@font-face \{.*?\}", "", console.export_svg(title="make demo"), flags=re.DOTALL)
        Path(PICTURE).write_text(svg, "utf-8")
    elif sys.stdin.isatty() and sys.stdout.isatty():
        if input("\nOpen the example notebooks in JupyterLab, on a local mesh? [y/N] ").strip().lower() in ("y", "yes"):
            open_jupyterlab()
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except EOFError:
        pass
    except KeyboardInterrupt:
        sys.exit(130)
