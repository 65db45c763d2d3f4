"""The ``mesh env`` commands."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import quote

import click

from computemesh.driver.cli.connection import connect, connect_as_admin
from computemesh.utils.cli_options import with_home, with_json
from computemesh.utils.formatting import format_count

if TYPE_CHECKING:
    from computemesh.models.libraries import NodeLibrary
    from computemesh.net.api_client import DriverClient

F = TypeVar("F", bound=Callable[..., None])

POLL_INTERVAL = 0.5  # seconds


@click.group()
def env() -> None:
    """Manage named environments and the libraries on nodes."""


@env.command()
@click.argument("name")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--python", default="", metavar="X.Y", help="Python version.  [default: that of this command]")
@click.option("--shared", is_flag=True, help="Let all users use the environment (administrators only).")
@click.option("--replace", is_flag=True, help="Replace an environment with the same name.")
@with_json
@with_home
def create(name: str, file: Path, python: str, shared: bool, replace: bool, as_json: bool, home: Path | None) -> None:
    """Store the packages in FILE as the environment NAME.

    FILE is a requirements file, pylock.toml or uv.lock. It is resolved on this machine, together with ComputeMesh.
    """
    from rich.console import Console
    from rich.text import Text

    from computemesh.environments.capture import upload_wheels
    from computemesh.environments.resolver import resolve_environment
    from computemesh.protocol.codec import to_builtins

    driver = connect_as_admin(home) if shared else connect(home)
    driver.status()  # Fails before the slow steps if the mesh is unreachable.
    with Console(stderr=True).status(Text(f"Resolving {file.name}")) as status:
        resolved = resolve_environment(file, python)
        upload_wheels(driver, resolved, lambda text: status.update(Text(text)))
    response = driver.post(_get_path(name), {"spec": to_builtins(resolved.spec), "shared": shared, "replace": replace})
    for warning in resolved.warnings:
        click.echo(f"Warning: {warning}", err=True)
    contents = f"Python {resolved.spec.python} and {format_count(len(resolved.spec.packages), 'package')}"
    usage = f'Use it with mesh.connect(environment="{name}").'
    click.echo(json.dumps(response) if as_json else f"Created {name} with {contents}. {usage}")


@env.command(name="list")
@with_json
@with_home
def list_environments(as_json: bool, home: Path | None) -> None:
    """List your environments and the shared ones."""
    from computemesh.driver.cli.tables import show_environments
    from computemesh.models.libraries import NamedEnvironment
    from computemesh.protocol.codec import from_builtins

    response = connect(home).get("/v1/environments")
    if as_json:
        click.echo(json.dumps(response))
    else:
        show_environments(from_builtins(response, list[NamedEnvironment]))


@env.command()
@click.argument("name")
@with_json
@with_home
def show(name: str, as_json: bool, home: Path | None) -> None:
    """Print the packages of the environment NAME, in the format of a requirements file."""
    from computemesh.models.libraries import NamedEnvironment
    from computemesh.protocol.codec import from_builtins

    response = connect(home).get(_get_path(name))
    spec = from_builtins(response, NamedEnvironment).spec
    lines = [f"{item.name}=={item.version}{'  # uploaded' if item.wheel else ''}" for item in spec.packages]
    click.echo(json.dumps(response) if as_json else "\n".join([f"# Python {spec.python}", *lines]))


@env.command()
@click.argument("name")
@click.option("--shared", is_flag=True, help="Remove a shared environment (administrators only).")
@with_json
@with_home
def remove(name: str, shared: bool, as_json: bool, home: Path | None) -> None:
    """Remove the environment NAME. Clusters that use it keep running."""
    response = (connect_as_admin(home) if shared else connect(home)).delete(f"{_get_path(name)}?shared={shared:d}")
    click.echo(json.dumps(response) if as_json else f"Removed {name}.")


def _with_rollout_options(command: F) -> F:
    decorators = (
        click.argument("packages", metavar="PACKAGE...", nargs=-1, required=True),
        click.option("--pool", "pools", multiple=True, metavar="POOL", help="Only this pool. Can be repeated."),
        click.option("--node", "nodes", multiple=True, metavar="NODE", help="Only this node. Can be repeated."),
        click.option("--wait/--no-wait", default=True, show_default=True, help="Wait for the available nodes."),
    )
    for decorator in reversed(decorators):
        command = decorator(command)
    return command


@env.command()
@_with_rollout_options
@with_json
@with_home
def install(wait: bool, as_json: bool, home: Path | None, **request: tuple[str, ...]) -> None:
    """Install packages for all users, on all nodes or on some (administrators only).

    Nodes that are offline, in use or join later install the packages when they become available. The exit status is 1
    if a node fails.

    \b
    mesh env install "scipy>=1.14" pandas
    mesh env install cupy-cuda12x --pool gpu
    """
    _roll_out("install", request, wait, as_json, home)


@env.command()
@_with_rollout_options
@with_json
@with_home
def uninstall(wait: bool, as_json: bool, home: Path | None, **request: tuple[str, ...]) -> None:
    """Undo `mesh env install` with the same --pool and --node options (administrators only)."""
    _roll_out("uninstall", request, wait, as_json, home)


@env.command()
@with_json
@with_home
def status(as_json: bool, home: Path | None) -> None:
    """Show the rollouts, the libraries of the nodes, and conflicts with your environments."""
    from computemesh.driver.cli.tables import show_libraries
    from computemesh.models.libraries import LibraryOverview
    from computemesh.protocol.codec import from_builtins

    response = connect(home).get("/v1/libraries")
    if as_json:
        click.echo(json.dumps(response))
    else:
        show_libraries(from_builtins(response, LibraryOverview))


def _get_path(name: str) -> str:
    if not name:
        raise click.UsageError("NAME must not be empty.")
    return f"/v1/environments/{quote(name, safe='')}"


def _roll_out(action: str, request: dict[str, tuple[str, ...]], wait: bool, as_json: bool, home: Path | None) -> None:
    from computemesh.driver.cli.tables import show_node_libraries
    from computemesh.models.libraries import LibraryState, Rollout
    from computemesh.protocol.codec import from_builtins, to_builtins

    driver, pools, names = connect_as_admin(home), set(request["pools"]), set(request["nodes"])
    rollouts = from_builtins(driver.post(f"/v1/{action}-library", request), list[Rollout])
    members = {node["info"]["name"]: set(node["info"]["pools"]) for node in driver.nodes()}
    for pool in sorted(pools.difference(*members.values())) if action == "install" else ():
        click.echo(f"Warning: The pool {pool} has no nodes yet. Run `mesh pools` to check its name.", err=True)
    targets = {name for name, own in members.items() if name in names or own & pools or not (pools or names)}
    nodes = _wait_for_nodes(driver, targets) if wait else []
    if as_json:
        click.echo(json.dumps(to_builtins({"rollouts": rollouts, "nodes": nodes})))
    elif nodes:
        show_node_libraries(nodes)
    else:
        click.echo("Saved. Run `mesh env status` to see the progress.")
    if any(node.state is LibraryState.FAILED for node in nodes):
        raise SystemExit(1)


def _wait_for_nodes(driver: DriverClient, names: set[str]) -> Sequence[NodeLibrary]:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

    from computemesh.models.libraries import LibraryOverview, LibraryState
    from computemesh.protocol.codec import from_builtins

    console = Console(stderr=True)
    columns = TextColumn("Nodes"), BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}", markup=False)
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:
        bar = progress.add_task("", total=len(names))
        while True:
            overview = from_builtins(driver.get("/v1/libraries"), LibraryOverview)
            nodes = [node for node in overview.nodes if node.name in names]
            if not (busy := [node for node in nodes if node.state is LibraryState.INSTALLING]):
                return nodes
            text = "".join(filter(str.isprintable, f"{busy[0].name}: {busy[0].message or 'Resolving'}"))
            progress.update(bar, completed=len(nodes) - len(busy), description=text[:60])
            time.sleep(POLL_INTERVAL)
