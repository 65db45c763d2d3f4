"""Command-line options shared by several components."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import click

CommandT = TypeVar("CommandT", bound=Callable[..., object])

DEFAULT_HOME_HELP = "[default: $COMPUTEMESH_HOME, or the user's configuration directory]"
LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_LEVEL_VARIABLE = "DASK_COMPUTEMESH__LOG_LEVEL"


def home_option(help_text: str) -> Callable[[CommandT], CommandT]:
    """Return a decorator that adds the ``--home`` option to a command."""
    return click.option("--home", type=click.Path(file_okay=False, path_type=Path), help=help_text)


def log_level_arguments() -> list[str]:
    """Return the arguments that pass ``--log-level`` on to a service, which does not inherit the environment."""
    level = os.environ.get(LOG_LEVEL_VARIABLE, "").lower()
    return ["--log-level", level] if level in LOG_LEVELS else []


def _set_log_level(_context: click.Context, _parameter: click.Parameter, level: str | None) -> None:
    if level is None:
        return
    os.environ[LOG_LEVEL_VARIABLE] = level
    # Dask reads variables only on import. Importing it here would make every command depend on its files being valid.
    if dask_config := sys.modules.get("dask.config"):
        dask_config.set({"computemesh.log-level": level})
    logging.basicConfig(format="%(asctime)s %(name)s %(levelname)s %(message)s")
    logging.getLogger("computemesh").setLevel(level.upper())


with_home = home_option(f"Directory for certificates and logs.  {DEFAULT_HOME_HELP}")
with_json = click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
with_log_level = click.option(
    "--log-level",
    type=click.Choice(LOG_LEVELS, case_sensitive=False),
    expose_value=False,
    callback=_set_log_level,
    help="Log level of this command and of the processes and services that it starts.  [default: info]",
)
