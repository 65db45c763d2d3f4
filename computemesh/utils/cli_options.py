"""Command-line options shared by several components."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import click

CommandT = TypeVar("CommandT", bound=Callable[..., object])

DEFAULT_HOME_HELP = "[default: $COMPUTEMESH_HOME, or the user's configuration directory]"


def home_option(help_text: str) -> Callable[[CommandT], CommandT]:
    """Return a decorator that adds the ``--home`` option to a command."""
    return click.option("--home", type=click.Path(file_okay=False, path_type=Path), help=help_text)


with_home = home_option(f"Directory for certificates and logs.  {DEFAULT_HOME_HELP}")
with_json = click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
