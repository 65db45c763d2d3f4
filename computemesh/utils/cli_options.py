"""Options that the commands of several rooms have."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

DEFAULT_HOME_HELP = "[default: $COMPUTEMESH_HOME, else the platform's config folder]"


def home_option(about: str) -> Any:
    """Return the decorator that gives a command ``--home``, a folder; `about` is its help."""
    return click.option("--home", type=click.Path(file_okay=False, path_type=Path), help=about)


with_home = home_option(f"Folder of certificates and logs.  {DEFAULT_HOME_HELP}")
with_json = click.option("--json", "as_json", is_flag=True, help="Print JSON for other programs.")
