"""The ``mesh lab`` command."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path

import click

from computemesh.exceptions import ConfigurationError
from computemesh.security.credentials import HOME_VARIABLE, find_identity, home_directory, select_home
from computemesh.utils.cli_options import home_option


@click.group()
def commands() -> None:
    """JupyterLab commands."""


@commands.command(context_settings={"ignore_unknown_options": True})
@home_option("ComputeMesh home directory. Selects the mesh if you use several.")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[NOTEBOOK] [JUPYTERLAB OPTIONS]")
def lab(home: Path | None, arguments: tuple[str, ...]) -> None:
    """Start JupyterLab connected to the mesh.

    Choose the "Python (ComputeMesh)" kernel to run Dask code and %%mesh cells on the mesh. Other arguments are passed
    to JupyterLab.
    """
    if find_spec("jupyterlab") is None:
        raise ConfigurationError("JupyterLab is not installed. Run `pip install jupyterlab`.")
    if home is not None:
        select_home(home)
    identity = find_identity()
    click.echo(f"Starting JupyterLab for the mesh at {identity.driver} as {identity.name}.")
    sys.stdout.flush()
    os.environ[HOME_VARIABLE] = str(home_directory())  # Kernels have other working directories.
    os.execv(sys.executable, [sys.executable, "-m", "jupyterlab", *arguments])  # noqa: S606 - the current interpreter
