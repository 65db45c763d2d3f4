"""The ``mesh`` command. Components add subcommands through the ``computemesh.commands`` entry points."""

from __future__ import annotations

import gc
import io
import logging
import sys
from collections.abc import Sequence
from importlib.metadata import entry_points
from typing import Any

import click

from computemesh._version import __version__
from computemesh.exceptions import ComputeMeshError
from computemesh.utils.cli_options import with_log_level

logger = logging.getLogger(__name__)

GC_THRESHOLD = 20_000
"""New objects between garbage collections. With Python's default, imports take about a fifth longer."""


class MeshGroup(click.Group):
    """A command group that loads its subcommands lazily and prints user errors without a traceback."""

    def main(self, args: Sequence[str] | None = None, *rest: Any, **extra: Any) -> Any:
        """Run the command. On a `ComputeMeshError` or a file error, print a message and exit with status 1."""
        try:
            return super().main(args, *rest, **extra)
        except ComputeMeshError as error:
            message = str(error)
        except OSError as error:
            if error.filename is None:
                raise
            logger.debug("The command failed", exc_info=True)
            message = f"Cannot access {error.filename}: {error.strerror}. Check the path and its permissions."
        click.secho("Error: ", fg="red", nl=False, err=True)
        click.echo(message, err=True)
        sys.exit(1)

    def _load_commands(self) -> None:
        if not self.commands:
            for entry_point in entry_points(group="computemesh.commands"):
                for name, command in entry_point.load().commands.items():
                    self.add_command(command, name)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the sorted names of all subcommands."""
        self._load_commands()
        return super().list_commands(ctx)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        """Return the subcommand called `name`, if there is one."""
        self._load_commands()
        return super().get_command(ctx, name)


@click.group(cls=MeshGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="mesh")
@with_log_level
def mesh() -> None:
    """Turn idle machines into one Dask cluster for your notebooks.

    \b
    Start the driver:  mesh up
    Share a machine:   mesh join HOST --token TOKEN --ca FINGERPRINT
    Log in as a user:  mesh login HOST --token TOKEN --ca FINGERPRINT
    """


def main() -> None:
    """Run the ``mesh`` command."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        # Redirected output on Windows uses a legacy code page, which lacks some characters of names and messages.
        sys.stdout.reconfigure(errors="backslashreplace")
    gc.set_threshold(GC_THRESHOLD)
    mesh(prog_name="mesh")
