"""The ``mesh kernelspec`` and ``mesh batch`` commands, and the group that includes those for batch jobs."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import click

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.batch import cli as batch_cli
from computemesh.kernel.inference import cli as inference_cli
from computemesh.utils.cli_options import home_option

KERNEL_NAME = "computemesh"
LOGOS = ("logo-32x32.png", "logo-64x64.png", "logo-svg.svg")


@click.group(
    commands=[
        batch_cli.submit,
        batch_cli.sql,
        batch_cli.jobs,
        batch_cli.credits_group,
        inference_cli.models,
        inference_cli.generate,
    ]
)
def commands() -> None:
    """Notebook commands."""


@commands.group()
def kernelspec() -> None:
    """Manage the "Python (ComputeMesh)" Jupyter kernel."""


@kernelspec.command()
@click.option("--user", "scope", flag_value="user", help="Install for the current user, in all environments.")
@click.option(
    "--sys-prefix",
    "scope",
    flag_value="sys-prefix",
    default="sys-prefix",
    help="Install in this environment (default).",
)
def install(scope: str) -> None:
    """Register this Python interpreter as a Jupyter kernel.

    Use --user if Jupyter runs in a different environment than ComputeMesh.
    """
    directory = install_kernelspec(user=scope == "user")
    click.echo(f'Installed "Python (ComputeMesh)" in {directory}')


@commands.command()
@click.argument(
    "notebooks",
    nargs=-1,
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="NOTEBOOK...",
)
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Output directory.")
@click.option("--detach", is_flag=True, help="Queue the notebooks as a job and exit. See `mesh jobs`.")
@click.option("--name", default="", help="The job's name. Needs --detach.")
@click.option("--output", "outputs", metavar="GLOB", multiple=True, help="Keep these files too. Needs --detach.")
@click.option(
    "-p", "--parameter", "parameters", nargs=2, multiple=True, metavar="NAME VALUE", help="Set a notebook parameter."
)
@click.option(
    "--parameters",
    "parameters_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Read notebook parameters from a YAML file.",
)
@click.option("--max-parallel", type=click.IntRange(min=1), help="Maximum number of notebooks that run concurrently.")
@click.option("--retries", type=click.IntRange(min=0), default=0, help="Retries per failed notebook.")
@click.option(
    "--checkpoint",
    is_flag=True,
    help="Save the kernel's state between cells, so that a notebook can resume after a failure.",
)
@click.option(
    "--file",
    "files",
    multiple=True,
    type=click.Path(exists=True),
    metavar="PATH",
    help="Upload a file or directory under the same relative path. Local modules are uploaded automatically.",
)
@click.option("--resume", is_flag=True, help="Skip notebooks that an earlier batch completed in the output directory.")
@click.option("--timeout", type=click.IntRange(min=1), metavar="SECONDS", help="Time limit per cell.")
@click.option("--kernel", metavar="NAME", help="Jupyter kernel to use.  [default: from the notebook's metadata]")
@home_option("Directory with the credentials of the mesh to use.")
def batch(
    notebooks: tuple[Path, ...],
    out: Path | None,
    detach: bool,
    name: str,
    outputs: tuple[str, ...],
    parameters: tuple[tuple[str, str], ...],
    parameters_file: Path | None,
    max_parallel: int | None,
    retries: int,
    checkpoint: bool,
    files: tuple[str, ...],
    resume: bool,
    timeout: int | None,
    kernel: str | None,
    home: Path | None,
) -> None:
    """Run notebooks on the mesh in parallel.

    Each notebook is executed with papermill and saved after every cell. A summary is written to index.html and
    summary.json in the output directory. The exit code is 0 on success, 1 if a notebook failed, and 130 if interrupted.

    \b
    mesh batch *.ipynb --out done -p year 2026
    mesh batch *.ipynb --out done -p year 2026 --checkpoint --resume
    mesh batch *.ipynb --detach --name reports --file data
    """
    from computemesh.kernel.notebook.batch import DEFAULT_CONCURRENCY, BatchOptions, parse_parameters, run_batch
    from computemesh.security.credentials import select_home

    if detach:
        if out is not None:
            raise click.UsageError("--detach takes no --out. Use `mesh jobs results JOB --download DIR` later.")
        for option, value in (("--max-parallel", max_parallel), ("--checkpoint", checkpoint), ("--resume", resume)):
            if value:
                raise click.UsageError(f"{option} needs this command to keep running. Remove it or --detach.")
    elif out is None:
        raise click.UsageError("Pass --out DIRECTORY, or --detach.")
    elif name or outputs:
        raise click.UsageError("--name and --output need --detach.")
    if home is not None:
        select_home(home)
    options = BatchOptions(
        parameters=parse_parameters(parameters, parameters_file),
        kernel=kernel,
        timeout=timeout,
        concurrency=max_parallel or DEFAULT_CONCURRENCY,
        retries=retries,
        checkpoint=checkpoint,
        files=files or None,
    )
    if out is not None:
        raise SystemExit(run_batch(notebooks, out, options, resume))
    from computemesh.kernel.notebook.detached import submit_notebooks

    client = batch_cli.connect(home)
    info = submit_notebooks(client, notebooks, options, name, outputs)
    batch_cli.report_submission(client, info, wait=False, as_json=False)


def build_kernelspec(executable: str) -> dict[str, object]:
    """Return the contents of ``kernel.json`` for a Python interpreter."""
    return {
        "argv": [executable, "-m", "ipykernel_launcher", "-f", "{connection_file}", "--ext=computemesh"],
        "display_name": "Python (ComputeMesh)",
        "language": "python",
        "interrupt_mode": "signal",
        "metadata": {"debugger": True, "supported_encryption": "curve"},
    }


def install_kernelspec(*, user: bool, executable: str = sys.executable) -> Path:
    """Install the kernelspec and return its directory. Raise `ConfigurationError` if that is not writable."""
    directory = _get_kernels_directory(user) / KERNEL_NAME
    try:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "kernel.json").write_text(json.dumps(build_kernelspec(executable), indent=2) + "\n", "utf-8")
        for logo in LOGOS:
            shutil.copyfile(Path(__file__).with_name("kernelspec") / logo, directory / logo)
    except OSError as error:
        alternative = "--sys-prefix" if user else "--user"
        raise ConfigurationError(f"Cannot write to {directory} ({error.strerror}). Try {alternative}.") from None
    return directory


def _get_kernels_directory(user: bool) -> Path:
    if not user:
        return Path(sys.prefix) / "share" / "jupyter" / "kernels"
    try:
        from jupyter_core.paths import jupyter_data_dir
    except ImportError:
        raise ConfigurationError("--user requires Jupyter in this environment. Run `pip install ipykernel`.") from None
    return Path(jupyter_data_dir()) / "kernels"
