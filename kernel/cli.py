"""This room's commands: ``mesh kernelspec``."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import click

from computemesh.exceptions import ConfigurationError
from computemesh.utils.cli_options import home_option


@click.group()
def commands() -> None:
    """Commands of the notebook's side."""


@commands.group()
def kernelspec() -> None:
    """The Jupyter kernel "Python (ComputeMesh)"."""


@kernelspec.command()
@click.option("--user", "where", flag_value="user", help="For this user, whatever environment Jupyter runs in.")
@click.option(
    "--sys-prefix", "where", flag_value="sys-prefix", default="sys-prefix", help="For this environment (default)."
)
def install(where: str) -> None:
    """Make "Python (ComputeMesh)" appear among Jupyter's kernels, running this Python."""

    folder = install_kernelspec(user=where == "user")
    click.echo(f'Installed "Python (ComputeMesh)" in {folder}')


@commands.command()
@click.argument(
    "notebooks",
    nargs=-1,
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="NOTEBOOK…",
)
@click.option(
    "--out", required=True, type=click.Path(file_okay=False, path_type=Path), help="Folder of the executed notebooks."
)
@click.option(
    "-p", "--parameter", "given", nargs=2, multiple=True, metavar="NAME VALUE", help="A parameter of them all."
)
@click.option(
    "--parameters",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="YAML file of parameters.",
)
@click.option(
    "--max-parallel", type=click.IntRange(min=1), help="Most notebooks at a time.  [default: as the mesh has room]"
)
@click.option(
    "--retries", type=click.IntRange(min=0), default=0, help="Run a notebook that failed again, so many times."
)
@click.option(
    "--checkpoint",
    is_flag=True,
    help="Keep each kernel's state after its cells: a notebook whose node dies goes on where it was.",
)
@click.option(
    "--file",
    "files",
    multiple=True,
    type=click.Path(exists=True),
    metavar="PATH",
    help="A file or folder that goes along and lies there as it lies here. Your own modules go along by themselves.",
)
@click.option("--resume", is_flag=True, help="Leave out what an earlier batch in the same folder has done.")
@click.option("--timeout", type=click.IntRange(min=1), metavar="SECONDS", help="Longest that a cell may take.")
@click.option("--kernel", metavar="NAME", help="Kernel to run them with.  [default: each notebook's own]")
@home_option("Which mesh, when there are several.")
def batch(
    notebooks: tuple[Path, ...],
    out: Path,
    given: tuple[tuple[str, str], ...],
    file: Path | None,
    max_parallel: int | None,
    retries: int,
    checkpoint: bool,
    files: tuple[str, ...],
    resume: bool,
    timeout: int | None,
    kernel: str | None,
    home: Path | None,
) -> None:
    """Run many notebooks on the mesh.

    Each is executed as papermill does, on a node of its own choosing, and saved after every cell. The folder gets a
    summary, index.html and summary.json. Exits with 0 when all are done, 1 when some failed, 130 when interrupted.

    \b
    mesh batch *.ipynb --out done -p year 2026
    mesh batch *.ipynb --out done -p year 2026 --checkpoint --resume   # go on after a crash or Ctrl-C
    """
    import os

    from computemesh.kernel.notebook.batch import DEFAULT_CONCURRENCY, BatchOptions, parse_parameters, run_batch
    from computemesh.security.credentials import HOME_VARIABLE, home_directory

    if home is not None:
        os.environ[HOME_VARIABLE] = str(home_directory(home))
    wishes = BatchOptions(
        parameters=parse_parameters(given, file),
        kernel=kernel,
        timeout=timeout,
        concurrency=max_parallel or DEFAULT_CONCURRENCY,
        retries=retries,
        checkpoint=checkpoint,
        files=files or None,
    )
    raise SystemExit(run_batch(notebooks, out, wishes, resume))


# Installs the kernelspec with this interpreter's path, for a Jupyter that runs in another environment.  Installing
# the package puts the same kernelspec (``kernelspec/kernel.json``) into its own environment.


NAME = "computemesh"
LOGOS = ("logo-32x32.png", "logo-64x64.png", "logo-svg.svg")
"""What Jupyter's launcher shows; beside ``kernel.json`` in ``kernelspec/``."""


def build_kernelspec(executable: str) -> dict[str, object]:
    """Return the kernelspec that starts `executable`."""
    return {
        "argv": [executable, "-m", "ipykernel_launcher", "-f", "{connection_file}", "--ext=computemesh"],
        "display_name": "Python (ComputeMesh)",
        "language": "python",
        "interrupt_mode": "signal",
        "metadata": {"debugger": True, "supported_encryption": "curve"},
    }


def install_kernelspec(*, user: bool, executable: str = sys.executable) -> Path:
    """Write the kernelspec where Jupyter looks and return the folder.

    Raises:
        ConfigurationError: the folder cannot be written; says which and what else to try.
    """
    folder = _kernels_folder(user) / NAME
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "kernel.json").write_text(json.dumps(build_kernelspec(executable), indent=2) + "\n", "utf-8")
        for logo in LOGOS:
            shutil.copyfile(Path(__file__).with_name("kernelspec") / logo, folder / logo)
    except OSError as error:
        other = "--sys-prefix" if user else "--user"
        raise ConfigurationError(f"{folder} cannot be written ({error.strerror}): try {other}") from None
    return folder


def _kernels_folder(user: bool) -> Path:
    if not user:
        return Path(sys.prefix) / "share" / "jupyter" / "kernels"
    try:
        from jupyter_core.paths import jupyter_data_dir
    except ImportError:
        raise ConfigurationError("--user needs Jupyter in this environment: pip install ipykernel") from None
    return Path(jupyter_data_dir()) / "kernels"
