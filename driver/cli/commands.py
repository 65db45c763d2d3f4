"""The commands of the driver and of those who ask it: `up`, `login`, `nodes`, `events`, `why`, `drain` and others.

Imports only click at the top: ``mesh --help`` loads this module.
"""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from computemesh.driver.cli import drain as draining
from computemesh.driver.cli.connection import administer, ask
from computemesh.driver.cli.label import command as label
from computemesh.utils.cli_options import with_home, with_json, with_log_level

if TYPE_CHECKING:
    from computemesh.security.credentials import Identity

if TYPE_CHECKING:
    from computemesh.driver.core import Driver


# ``mesh ui``: the mesh in a browser.


@click.command()
@click.option(
    "--port", type=click.IntRange(1, 65535), default=None, help="On this machine.  [default: 8792, else a free one]"
)
@click.option("--no-browser", is_flag=True, help="Print the address, and open no browser.")
@click.option("--link", is_flag=True, help="Print an address of the driver's own page, for a browser elsewhere.")
@with_home
def ui(port: int | None, no_browser: bool, link: bool, home: Path | None) -> None:
    """Open the mesh in a browser: its nodes, work, failures and savings, live, as you.

    The page is served on this machine until Ctrl-C, for you alone: its address works once. Browsers can install it as
    an app with a window of its own.
    """
    if link:
        click.echo(ask(home).sign_in_url())
        click.echo("It signs one browser in as you, once and within ten minutes, for twelve hours.", err=True)
        return
    import asyncio

    from computemesh.driver.dashboard.local_proxy import serve_page
    from computemesh.security.credentials import home_directory

    def ready(identity: Identity, address: str) -> None:
        click.echo(f"The mesh at {identity.driver}, as {identity.name}, until Ctrl-C: {address}")
        sys.stdout.flush()
        if not no_browser:
            _open(address)

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve_page(home_directory(home), port, ready))


def _open(address: str) -> None:
    import threading
    import webbrowser

    # Some browsers hold their starter until they are closed.
    threading.Thread(target=webbrowser.open, args=(address,), daemon=True).start()


# The commands about tasks: where one runs and why, all its executions, those that came to nothing; and its move.


MOVE_SECONDS = 920.0
"""Longer than the driver gives a move."""


@click.command()
@click.argument("key")
@with_json
@with_home
def why(key: str, as_json: bool, home: Path | None) -> None:
    """Explain where the task KEY runs, or why it waits: eligible nodes, score parts, and why others are excluded."""
    answer = ask(home).explain_placement(key)
    if as_json:
        click.echo(json.dumps(answer))
        return
    from computemesh.driver.cli.tables import show_why

    show_why(answer)


@click.command()
@click.argument("key")
@with_json
@with_home
def task(key: str, as_json: bool, home: Path | None) -> None:
    """Show all executions of the task KEY: node, time, memory, CPU, how each ended, and the time that was lost.

    The beginning of a key is enough where only one task has it.
    """
    found = ask(home).post("/v1/task", {"key": key})
    if as_json:
        click.echo(json.dumps(found))
        return
    from computemesh.driver.cli.tables import show_task

    show_task(found)


@click.command()
@click.argument("key", metavar="TASK")
@click.argument("node", required=False, default="")
@with_json
@with_home
def migrate(key: str, node: str, as_json: bool, home: Path | None) -> None:
    """Move the running TASK to NODE, without NODE to the best one; it goes on there where it was.

    The beginning of its key is enough. It must have been sent with `@mesh.task(migrate=True)` or `%%mesh --migrate`.
    If it cannot move it goes on where it is, and this says why.
    """
    moved = administer(home).post("/v1/migrate", {"key": key, "node": node}, timeout=MOVE_SECONDS)
    if as_json:
        click.echo(json.dumps(moved))
    elif moved["migrated"]:
        click.echo(f"{moved['key']} went on at {moved['to']}; it was at {moved['from']}.")
    else:
        click.echo(f"{moved['key']} ended at {moved['from']} before it had moved.")


@click.command()
@click.option("-n", "--count", default=50, show_default=True, help="How many of the newest.")
@with_json
@with_home
def failures(count: int, as_json: bool, home: Path | None) -> None:
    """Show executions that came to nothing: task, node, cause, time lost, and how and where the task went on."""
    found = ask(home).get(f"/v1/failures?count={count}")
    if as_json:
        click.echo(json.dumps(found))
        return
    from computemesh.driver.cli.tables import show_failures

    show_failures(found)


PORT = click.IntRange(1, 65535)


@click.group()
def commands() -> None:
    """The driver's commands."""


for command in (why, task, failures, migrate, draining.command, label, ui):
    commands.add_command(command)


# ---------------------------------------------------------------- the driver


@commands.command()
@click.option("--host", default=None, help="Address to listen on.  [default: as at the last start, else all]")
@click.option("--port", type=PORT, default=None, help="Port of the driver.  [default: as at the last start, else 8790]")
@click.option(
    "--scheduler-port", type=PORT, default=None, help="Port of the Dask scheduler.  [default: likewise, else 8791]"
)
@click.option("--tailscale", is_flag=True, help="Listen in Tailscale's network alone; peers join by this one's name.")
@click.option("--ui-cert", metavar="FILE", help="Certificate that browsers know, for the page; 'none': no longer.")
@click.option("--ui-key", type=click.Path(dir_okay=False, path_type=Path), help="Its key. Both are in PEM.")
@click.option("--ui-port", type=PORT, help="Port of the page with that certificate.  [default: likewise, else 8443]")
@with_home
@with_log_level
def up(
    host: str | None,
    port: int | None,
    scheduler_port: int | None,
    tailscale: bool,
    ui_cert: str | None,
    ui_key: Path | None,
    ui_port: int | None,
    home: Path | None,
) -> None:
    """Start the driver: the mesh's control plane and its Dask scheduler.

    The first start makes the mesh's CA and an administrator's certificate. Everything that listens speaks TLS only.
    Prints one command that joins a machine. Ctrl-C stops the driver; nodes come back by themselves when it is up again.
    """
    if sys.platform == "win32":
        raise click.ClickException(
            "The driver does not run on Windows. Run `mesh up` on Linux, then `mesh join` or `mesh login` here."
        )
    from computemesh import config
    from computemesh.driver.nodes.pools import parse_pool_rules
    from computemesh.driver.nodes.sites import parse_site_rules

    config.validate(pools=parse_pool_rules, sites=parse_site_rules)

    from computemesh.driver.app import ListenConfig, load_listen_config, run, use_tailscale
    from computemesh.driver.dashboard.endpoint import resolve_endpoint
    from computemesh.security.credentials import home_directory

    folder = home_directory(home)
    usual = load_listen_config(folder) or ListenConfig(
        folder,
        config.get("driver.host"),
        config.get("driver.port"),
        config.get("driver.scheduler-port"),
    )
    place = ListenConfig(
        folder,
        usual.host if host is None else host,
        usual.port if port is None else port,
        usual.scheduler_port if scheduler_port is None else scheduler_port,
        usual.name if host is None else "",
        resolve_endpoint(ui_cert, ui_key, ui_port, usual.dashboard),
    )
    if tailscale:
        place = use_tailscale(place)
    run(place, lambda driver: _print_welcome(driver, place.home))


@commands.command()
@click.option("--revoke", "names", metavar="NAME", multiple=True, help="Revoke this node or user too. Repeatable.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_home
def recover(names: tuple[str, ...], yes: bool, home: Path | None) -> None:
    """Let the driver start after its journal was lost, damaged or restored from a backup.

    Run it on the driver's machine while the driver is stopped. It lists the nodes and users that keep their access,
    and asks for confirmation. All others need a new token.
    """
    from computemesh.driver.app import lock_home
    from computemesh.driver.state.recovery import apply_recovery, plan_recovery
    from computemesh.security.credentials import home_directory

    folder = home_directory(home)
    with lock_home(folder):
        plan = plan_recovery(folder, names)
        click.echo(plan.describe())
        if not yes:
            click.confirm("Continue?", abort=True)
        apply_recovery(folder, plan)
    click.echo("The journal is recovered. Start the driver with `mesh up`.")


def _print_welcome(driver: Driver, home: Path) -> None:
    from computemesh.sandbox.scheduler import ISOLATING
    from computemesh.security.certificates import Role

    sandbox = driver.scheduler.settings.sandbox
    if sandbox.layer not in ISOLATING:
        click.secho(
            f"Warning: no sandbox hides this machine's files from the scheduler ({sandbox.reason}). Treat every user "
            "of this mesh as able to read its CA key. Before you add users, run the driver on Linux with bubblewrap "
            "and set computemesh.driver.sandbox to auto.\n",
            fg="yellow",
            err=True,
        )
    token = driver.auth.create_token(Role.NODE, _lifetime(None), 1, "", (), ())["token"]
    address, pin = driver.identity.driver, driver.auth.settings.authority.pin
    known = len(driver.events.state.nodes)
    click.secho("The mesh is up", bold=True, nl=False)
    click.echo(f" at {address}, {known} node{'s' * (known != 1)} known. Files and logs: {home}\n")
    click.echo("Join a machine with (one use, within the hour; more: mesh token create):\n")
    click.secho(f"  mesh join {address} --token {token} --ca {pin}\n", fg="green")
    click.echo("or, where ComputeMesh is not installed yet:\n")
    click.secho(f"  {driver.installer.command(token)}\n", fg="green")
    sys.stdout.flush()


def _lifetime(given: str | None) -> float:
    from dask.utils import parse_timedelta

    from computemesh import config
    from computemesh.exceptions import ConfigurationError

    if given is None:
        return config.get_seconds("driver.token-lifetime")
    try:
        return float(parse_timedelta(given))
    except (TypeError, ValueError, KeyError):
        raise ConfigurationError(
            f"--expires {given!r} is no duration: give one such as '30 minutes' or '2 days'"
        ) from None


# ---------------------------------------------------------------- people


@commands.command()
@click.argument("address", metavar="HOST[:PORT]")
@click.option("--token", required=True, help="ID.SECRET, from `mesh token create --role user`.")
@click.option("--ca", required=True, help="sha256:… of the mesh's CA, from the same command.")
@with_home
def login(address: str, token: str, ca: str, home: Path | None) -> None:
    """Log in to a mesh, to use it from notebooks and commands on this machine."""
    from computemesh.net.api_client import enroll
    from computemesh.security.certificates import Role
    from computemesh.security.credentials import home_directory

    identity = enroll(address, ca, token, home_directory(home) / "user", roles=(Role.USER, Role.ADMIN))
    click.echo(f"Logged in as {identity.name} ({identity.role}) to {identity.driver}.")
    click.echo("In a notebook: %load_ext computemesh, then %%mesh in a cell.")


@commands.group(name="token")
def token_group() -> None:
    """Make, list and revoke one-time tokens for nodes and people."""


@token_group.command(name="create")
@click.option("--role", type=click.Choice(["node", "user", "admin"]), default="node", show_default=True)
@click.option("--name", default="", help="Name of the user or node.  [default for a user: user-ID]")
@click.option("--expires", default=None, help="Life of the token, such as '2 days'.  [default: 1 hour]")
@click.option("--uses", type=click.IntRange(1), default=1, show_default=True, help="How often it can be used.")
@click.option("--from", "networks", multiple=True, metavar="NETWORK", help="Allow only this network; repeatable.")
@click.option("--pool", "pools", multiple=True, help="Put nodes that join with it into this pool; repeatable.")
@with_json
@with_home
def create_token(
    role: str,
    name: str,
    expires: str | None,
    uses: int,
    networks: tuple[str, ...],
    pools: tuple[str, ...],
    as_json: bool,
    home: Path | None,
) -> None:
    """Make a token and print the command that uses it. The secret is shown once and stored nowhere."""
    import ipaddress

    from computemesh.exceptions import ConfigurationError

    for network in networks:
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            raise ConfigurationError(f"--from {network!r} is no network: give one such as 10.0.0.0/8") from None
    client = administer(home)
    body = {"role": role, "name": name, "lifetime": _lifetime(expires), "uses": uses}
    made = client.post("/v1/tokens", {**body, "networks": list(networks), "pools": list(pools)})
    pin = client.status().mesh
    verb = "join" if role == "node" else "login"
    command = f"mesh {verb} {made['address']} --token {made['token']} --ca {pin}"
    if as_json:
        click.echo(json.dumps({**made, "command": command, "ca": pin}))
        return
    click.echo(command)
    if made["install"]:
        # Beside the output, which is the one command and can be used by other programs.
        click.echo(f"\nor, where ComputeMesh is not installed yet:\n\n{made['install']}", err=True)


@commands.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), default="computemesh.msi")
@with_home
def msi(file: Path, home: Path | None) -> None:
    """Write a Windows package that installs ComputeMesh and joins this mesh; run it on the driver's machine.

    There: msiexec /i computemesh.msi TOKEN=ID.SECRET
    """
    from computemesh import __version__
    from computemesh.driver.deploy.installer import own_wheel
    from computemesh.driver.deploy.msi import build
    from computemesh.exceptions import ConfigurationError

    client = administer(home)
    status = client.status()
    if status.versions.computemesh != __version__:
        raise ConfigurationError(f"The driver is {status.versions.computemesh}, this is {__version__}: run it there")
    build(file, own_wheel(), client.identity.driver, status.mesh, status.versions.python)
    click.echo(f"{file} is written. On Windows: msiexec /i {file.name} TOKEN=…, from `mesh token create`.")


@token_group.command(name="list")
@with_json
@with_home
def list_tokens(as_json: bool, home: Path | None) -> None:
    """Show the tokens that are known; never their secrets."""
    tokens = administer(home).get("/v1/tokens")
    if as_json:
        click.echo(json.dumps(tokens))
        return
    from computemesh.driver.cli.tables import show_tokens

    show_tokens(tokens)


@token_group.command(name="revoke")
@click.argument("identifier", metavar="ID")
@with_home
def revoke_token(identifier: str, home: Path | None) -> None:
    """Make a token worthless; ID is its part before the dot."""
    administer(home).delete(f"/v1/tokens/{identifier.partition('.')[0]}")
    click.echo(f"Token {identifier.partition('.')[0]} is revoked.")


@commands.command()
@click.argument("name", metavar="NODE|USER")
@with_home
def revoke(name: str, home: Path | None) -> None:
    """Turn a node's or person's certificates away at once, and forget the node."""
    answer = administer(home).post("/v1/revoke", {"name": name})
    count = answer["certificates"]
    click.echo(f"{name} is revoked: {count} certificate{'s no longer count' if count != 1 else ' no longer counts'}.")


# ---------------------------------------------------------------- questions


@commands.command()
@with_json
@with_home
def nodes(as_json: bool, home: Path | None) -> None:
    """Show all nodes: health, state, load, score, and why one gets no work."""
    found = ask(home).nodes()
    if as_json:
        click.echo(json.dumps(found))
        return
    from computemesh.driver.cli.tables import show_nodes

    show_nodes(found)


@commands.command()
@click.option("--days", type=click.FloatRange(0), default=30, show_default=True, help="How far back.")
@click.option("--by", type=click.Choice(["node", "pool", "site", "day"]), default="node", help="[default: node]")
@with_json
@with_home
def savings(days: float, by: str, as_json: bool, home: Path | None) -> None:
    """Show what was harvested: hours lent, cores and GPUs used, and what that would have cost elsewhere."""
    found = ask(home).get(f"/v1/savings?days={days}&by={by}")
    if as_json:
        click.echo(json.dumps(found))
        return
    from computemesh.driver.cli.tables import show_savings

    show_savings(found)


@commands.command()
@with_json
@with_home
def pools(as_json: bool, home: Path | None) -> None:
    """Show all pools: their rules, how many nodes they have and lend now, and what those have."""
    found = ask(home).get("/v1/pools")
    if as_json:
        click.echo(json.dumps(found))
        return
    from computemesh.driver.cli.tables import show_pools

    show_pools(found)


@commands.command()
@click.argument("name")
@with_json
@with_home
def node(name: str, as_json: bool, home: Path | None) -> None:
    """Show one node whole: what it is, how it is, its score's parts and its last events."""
    found = ask(home).get(f"/v1/nodes/{name}")
    if as_json:
        click.echo(json.dumps(found))
        return
    from computemesh.driver.cli.tables import show_node

    show_node(found)


@commands.command()
@click.option("-f", "--follow", is_flag=True, help="Go on with each new event.")
@click.option("-n", "--count", type=click.IntRange(0, 10_000), default=100, show_default=True)
@click.option("--node", default="", help="Only events of this node.")
@with_json
@with_home
def events(follow: bool, count: int, node: str, as_json: bool, home: Path | None) -> None:
    """Show what happened in the mesh, oldest first."""
    from computemesh.driver.cli.tables import event_line

    client = ask(home)
    query = f"/v1/events?count={count}&node={node}"
    found = client.stream(query + "&follow=1") if follow else client.get(query)
    try:
        for event in found:
            click.echo(json.dumps(event) if as_json else event_line(event))
    except KeyboardInterrupt:
        return


# ---------------------------------------------------------------- what an administrator does with a node


@commands.command()
@click.argument("node")
@with_home
def cordon(node: str, home: Path | None) -> None:
    """Give NODE no more tasks; what runs there ends there."""
    administer(home).post(f"/v1/nodes/{node}/cordon")
    click.echo(f"{node} is cordoned.")


@commands.command()
@click.argument("node")
@with_home
def uncordon(node: str, home: Path | None) -> None:
    """Give NODE tasks again."""
    administer(home).post(f"/v1/nodes/{node}/uncordon")
    click.echo(f"{node} is uncordoned.")


@commands.command()
@click.option("--node", "names", multiple=True, help="Only this node; repeatable.  [default: all]")
@click.option(
    "--max-unavailable", type=click.IntRange(1), default=1, show_default=True, help="How many may change at a time."
)
@with_home
def upgrade(names: tuple[str, ...], max_unavailable: int, home: Path | None) -> None:
    """Bring nodes to the driver's version, each emptied first, the next when the one before serves again.

    Whose new version the driver does not welcome goes on with its old one, and then no other node begins. Ctrl-C stops
    the showing, not the upgrade.
    """
    from computemesh.driver.cli.tables import event_line
    from computemesh.exceptions import RequestRejectedError

    client = administer(home)
    began = client.post("/v1/upgrade", {"nodes": list(names), "max_unavailable": max_unavailable})
    for word, found in (("already there", began["up_to_date"]), ("away, and as they are", began["offline"])):
        if found:
            click.echo(f"{word}: {', '.join(found)}")
    if not began["upgrading"]:
        click.echo(f"No node is here that lacks version {began['version']}.")
        return
    for event in client.stream("/v1/events?count=100&follow=1"):
        if event["sequence"] > began["since"] and event["kind"].startswith("upgrade-"):
            click.echo(event_line(event))
            if event["kind"] == "upgrade-finished":
                if event["data"]["failed"]:
                    raise RequestRejectedError("Not all nodes were upgraded: the lines above say why", 409)
                return


@commands.command()
@click.argument("node")
@with_home
def wake(node: str, home: Path | None) -> None:
    """Wake NODE from sleep by a packet to its network card, if its owner allows that."""
    answer = administer(home).post(f"/v1/nodes/{node}/wake")
    click.echo(f"{node} was sent a packet that wakes it, by {answer['by']}; `mesh nodes` shows it when it is there.")
