"""The ``mesh clusters`` commands."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

import click

from computemesh.driver.cli.connection import connect, connect_as_admin
from computemesh.utils.cli_options import with_home, with_json

if TYPE_CHECKING:
    from computemesh.models.clusters import ClusterInfo

_with_cluster = click.argument("cluster", required=False)


@click.group()
def clusters() -> None:
    """List and stop Dask clusters, and show their logs."""


@clusters.command(name="list")
@with_json
@with_home
def list_clusters(as_json: bool, home: Path | None) -> None:
    """List clusters with their workers, slots and demand.

    An administrator sees the clusters of all users. Below the table, each waiting cluster has the reason.
    """
    from computemesh.driver.cli.tables import show_clusters
    from computemesh.protocol.codec import to_builtins

    running = connect_as_admin(home).clusters()
    if as_json:
        click.echo(json.dumps(to_builtins(running)))
    else:
        show_clusters(running)


@clusters.command()
@_with_cluster
@with_json
@with_home
def stop(cluster: str | None, as_json: bool, home: Path | None) -> None:
    """Stop a cluster. Its tasks and results are lost.

    CLUSTER is an ID, or the name of one of your clusters. It defaults to your only cluster.
    """
    client = connect_as_admin(home)
    selected = _select_cluster(client.clusters(), connect(home).identity.name, cluster)
    client.stop_cluster(selected.id)
    click.echo(json.dumps({"stopped": selected.id}) if as_json else f"Cluster {selected.id} is stopped.")


@clusters.command()
@_with_cluster
@click.option(
    "-n", "--count", type=click.IntRange(1, 10_000), default=200, show_default=True, help="Number of lines to show."
)
@with_json
@with_home
def logs(cluster: str | None, count: int, as_json: bool, home: Path | None) -> None:
    """Show the log of a cluster's scheduler and of its environment build.

    CLUSTER is an ID, or the name of one of your clusters. It defaults to your only cluster.
    """
    from computemesh.utils.formatting import escape_control_characters

    client = connect_as_admin(home)
    lines = client.cluster_logs(_select_cluster(client.clusters(), connect(home).identity.name, cluster).id, count)
    if as_json:
        click.echo(json.dumps(lines))
        return
    for line in lines:
        click.echo(escape_control_characters(line.rstrip("\r\n").expandtabs()))


def _select_cluster(visible: list[ClusterInfo], user: str, reference: str | None) -> ClusterInfo:
    """Return the cluster with the ID `reference`, or the user's only cluster, optionally with that name."""
    matches = [cluster for cluster in visible if cluster.id == reference] or [
        cluster for cluster in visible if cluster.user == user and reference in (None, cluster.name)
    ]
    if len(matches) == 1:
        return matches[0]
    if matches:
        named = "" if reference is None else f" named {reference!r}"
        identifiers = ", ".join(cluster.id for cluster in matches)
        raise click.ClickException(f"You have {len(matches)} clusters{named}. Specify one of these IDs: {identifiers}.")
    problem = "You have no cluster" if reference is None else f"There is no cluster {reference!r}"
    raise click.ClickException(f"{problem}. Run `mesh clusters list` to see the IDs.")
