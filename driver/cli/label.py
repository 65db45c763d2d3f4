"""The ``mesh label`` command."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import click

from computemesh.driver.cli.connection import administer
from computemesh.utils.cli_options import with_home, with_json


@click.command("label")
@click.argument("node")
@click.option(
    "--site", default=None, help="Where it stands, such as london/floor2; '' lets its owner or the rules say."
)
@click.option(
    "--pool", "pools", multiple=True, help="Pool that you give it; may be repeated, and replaces those before."
)
@click.option("--no-pools", is_flag=True, help="Take it out of all pools that you gave it.")
@with_json
@with_home
def command(
    node: str, site: str | None, pools: Sequence[str], no_pools: bool, as_json: bool, home: Path | None
) -> None:
    """Say where NODE stands, and which pools it is in beside those of its owner and the rules."""
    if site is None and not pools and not no_pools:
        raise click.UsageError("Say what to change: --site, --pool or --no-pools")
    asked = {"site": site, "pools": list(pools) if pools or no_pools else None}
    found = administer(home).post(f"/v1/nodes/{node}/label", asked)
    if as_json:
        click.echo(json.dumps(found))
    else:
        click.echo(f"{node}: site {found['site'] or '-'}, pools {', '.join(found['pools']) or '-'}, as you say.")
