"""Where a node stands and which pools it is in, as an administrator says; kept in the journal."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from computemesh.driver.cli.connection import administer
from computemesh.exceptions import RequestRejectedError
from computemesh.utils.cli_options import with_home, with_json

if TYPE_CHECKING:
    from computemesh.driver.core import Driver


def label(driver: Driver, node: str, site: Any, pools: Any, by: str) -> dict[str, Any]:
    """Set a node's site, which counts before the owner's word and the rules, and the pools that were given to it.

    An empty site lets owner and rules say again where it stands. None leaves either as it is.

    Raises:
        Refused: the node is unknown, or a name cannot be used.
    """
    from computemesh.driver.nodes.sites import SITE_PATTERN
    from computemesh.models.requirements import parse_requirement

    about = driver.about(node)
    site = driver.books.nodes[node].site if site is None else site
    pools = driver.books.nodes[node].pools if pools is None else pools
    if not isinstance(site, str) or (site and not SITE_PATTERN.fullmatch(site)):
        raise RequestRejectedError(f"{site!r} is no site: name it in lower case, as a path such as london/floor2", 400)
    if not isinstance(pools, list | tuple) or not all(isinstance(pool, str) and pool for pool in pools):
        raise RequestRejectedError(f"pools={pools!r} is not usable: give a list of names", 400)
    try:
        for pool in pools:
            parse_requirement({"pool": pool})
    except ValueError as error:
        raise RequestRejectedError(str(error), 400) from None
    pools = sorted(set(pools))
    words = f"site {site or 'as its owner or the rules say'}, pools {', '.join(pools) or 'none of its own'}"
    driver.record("node-labeled", f"{by} labelled {about['info']['name']}: {words}", node, site=site, pools=pools)
    return {"node": node, "site": site, "pools": pools}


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
