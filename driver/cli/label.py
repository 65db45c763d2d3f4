"""The ``mesh label`` command."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import click

from computemesh.driver.cli.connection import connect_as_admin
from computemesh.utils.cli_options import with_home, with_json


@click.command("label")
@click.argument("node")
@click.option("--site", help="Site, such as london/floor2. An empty value restores the default.")
@click.option(
    "--pool", "pools", multiple=True, help="Pool to assign. Repeatable. Replaces the previously assigned pools."
)
@click.option("--no-pools", is_flag=True, help="Remove all assigned pools.")
@with_json
@with_home
def label(node: str, site: str | None, pools: Sequence[str], no_pools: bool, as_json: bool, home: Path | None) -> None:
    """Assign a site or pools to NODE.

    Pools set by the node's owner or by pool rules are not affected.
    """
    if site is None and not pools and not no_pools:
        raise click.UsageError("Specify at least one of --site, --pool and --no-pools.")
    body = {"site": site, "pools": list(pools) if pools or no_pools else None}
    labels = connect_as_admin(home).post(f"/v1/nodes/{node}/label", body)
    if as_json:
        click.echo(json.dumps(labels))
    else:
        click.echo(f"{node}: site {labels['site'] or '-'}, pools {', '.join(labels['pools']) or '-'}.")
