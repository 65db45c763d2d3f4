"""Commands that start, query and administer the driver.

Heavy imports are deferred, because ``mesh --help`` loads this module.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from computemesh.driver.cli.api_keys import api_keys
from computemesh.driver.cli.audit import audit
from computemesh.driver.cli.backup import backup, restore, state, warn_about_passwords
from computemesh.driver.cli.ca import ca as ca_group
from computemesh.driver.cli.clusters import clusters
from computemesh.driver.cli.connection import connect, connect_as_admin
from computemesh.driver.cli.drain import drain
from computemesh.driver.cli.drivers import down, drivers
from computemesh.driver.cli.env import env
from computemesh.driver.cli.label import label
from computemesh.driver.cli.quota import quota
from computemesh.exceptions import ConfigurationError, RequestRejectedError
from computemesh.security.certificates import Role
from computemesh.security.credentials import (
    ADDRESS_VARIABLE,
    CA_VARIABLE,
    TOKEN_VARIABLE,
    Identity,
    find_identity,
    home_directory,
)
from computemesh.utils.cli_options import with_home, with_json, with_log_level
from computemesh.utils.formatting import format_count

if TYPE_CHECKING:
    from computemesh.driver.core import Driver
    from computemesh.sandbox.scheduler import SchedulerSandbox

T = TypeVar("T")

PORT = click.IntRange(1, 65535)
URL_VARIABLES = "COMPUTEMESH_STATE", "COMPUTEMESH_ELECTION", "COMPUTEMESH_STORAGE"
MIGRATION_TIMEOUT = 920.0
"""Seconds. Longer than the driver's own timeout, so that the driver's error is shown."""
with_cluster = click.option("--cluster", default="", metavar="ID", help="The task's cluster.  [default: search all]")


@click.group(
    commands=[api_keys, audit, backup, ca_group, clusters, down, drain, drivers, env, label, quota, restore, state]
)
def commands() -> None:
    """Start, query and administer the driver."""


@commands.command()
@click.option("--port", type=PORT, help="Local port.  [default: 8792, or a free port]")
@click.option("--no-browser", is_flag=True, help="Print the URL without opening a browser.")
@click.option("--link", is_flag=True, help="Print a sign-in URL on the driver, for use on another device, and exit.")
@with_home
def ui(port: int | None, no_browser: bool, link: bool, home: Path | None) -> None:
    """Open the dashboard in a browser.

    The dashboard shows nodes, jobs, failures and savings. It is served on this machine with your credentials until you
    press Ctrl-C. The printed URL works once. Browsers can install the dashboard as an app.
    """
    if link:
        click.echo(connect(home).sign_in_url())
        click.echo("This link works once and expires in 10 minutes. The session lasts 12 hours.", err=True)
        return
    import asyncio

    from computemesh.driver.dashboard.local_proxy import serve_page

    def on_ready(identity: Identity, address: str) -> None:
        click.echo(f"Dashboard for {identity.driver} as {identity.name} (press Ctrl-C to stop): {address}")
        sys.stdout.flush()
        if not no_browser:
            _open_browser(address)

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve_page(home, port, on_ready))


def _print_response(response: T, show: Callable[[T], None], as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps(response))
    else:
        show(response)


def _open_browser(address: str) -> None:
    import threading
    import webbrowser

    # With some browsers, `webbrowser.open` blocks until the browser exits.
    threading.Thread(target=webbrowser.open, args=(address,), daemon=True).start()


@commands.command()
@click.argument("key")
@with_cluster
@with_json
@with_home
def why(key: str, cluster: str, as_json: bool, home: Path | None) -> None:
    """Explain where a task runs or why it is waiting.

    Shows the scores of the nodes that can run the task KEY, and the reasons that other nodes cannot.
    """
    from computemesh.driver.cli.tables import show_placement

    _print_response(connect(home).explain_placement(key, cluster), show_placement, as_json)


@commands.command()
@click.argument("key")
@with_cluster
@with_json
@with_home
def task(key: str, cluster: str, as_json: bool, home: Path | None) -> None:
    """Show all attempts of a task.

    Lists the node, duration, memory, CPU, outcome and time lost of each attempt. KEY is a task key or a unique prefix.
    """
    from computemesh.driver.cli.tables import show_task

    _print_response(connect(home).post("/v1/task", {"key": key, "cluster": cluster}), show_task, as_json)


@commands.command()
@click.argument("key", metavar="TASK")
@click.argument("node", required=False, default="")
@with_cluster
@with_json
@with_home
def migrate(key: str, node: str, cluster: str, as_json: bool, home: Path | None) -> None:
    """Migrate a running task to another node.

    TASK is a task key or a unique prefix. NODE defaults to the best available node. The task must have been submitted
    with `@mesh.task(migrate=True)` or `%%mesh --migrate`. If the migration fails, the task continues on its current
    node.
    """
    request = {"key": key, "node": node, "cluster": cluster}
    response = connect_as_admin(home).post("/v1/migrate", request, timeout=MIGRATION_TIMEOUT)
    if as_json:
        click.echo(json.dumps(response))
    elif response["migrated"]:
        click.echo(f"{response['key']} migrated from {response['from']} to {response['to']}.")
    else:
        click.echo(f"{response['key']} finished on {response['from']} before it could migrate.")


@commands.command()
@click.option("-n", "--count", default=50, show_default=True, help="Number of recent failures to show.")
@with_json
@with_home
def failures(count: int, as_json: bool, home: Path | None) -> None:
    """List failed task attempts.

    Shows the cause, the time lost and the recovery of each attempt.
    """
    from computemesh.driver.cli.tables import show_failures

    _print_response(connect(home).get(f"/v1/failures?count={count}"), show_failures, as_json)


@commands.command()
@click.option("--host", help="Address to listen on.  [default: last used, or all interfaces]")
@click.option("--port", type=PORT, help="Port of the driver.  [default: last used, or 8790]")
@click.option("--scheduler-port", type=PORT, help="Port of all Dask schedulers.  [default: last used, or 8791]")
@click.option(
    "--tailscale", is_flag=True, help="Listen only on the Tailscale network, under this machine's name there."
)
@click.option("--ui-cert", metavar="FILE", help="Browser-trusted PEM certificate for the dashboard. 'none' removes it.")
@click.option("--ui-key", type=click.Path(dir_okay=False, path_type=Path), help="PEM private key for --ui-cert.")
@click.option("--ui-port", type=PORT, help="Dashboard port for --ui-cert.  [default: last used, or 8443]")
@click.option(
    "--advertise", metavar="HOST", help="Name or address at which others reach this driver.  [default: detect]"
)
@click.option(
    "--state",
    metavar="URL",
    envvar=URL_VARIABLES[0],
    show_envvar=True,
    help="PostgreSQL database that several drivers share.  [default: last used, or SQLite]",
)
@click.option(
    "--election",
    metavar="URL",
    envvar=URL_VARIABLES[1],
    show_envvar=True,
    help="etcd for the election of the leader. 'none' removes it.  [default: last used, or a lease in PostgreSQL]",
)
@click.option(
    "--storage",
    metavar="URL",
    envvar=URL_VARIABLES[2],
    show_envvar=True,
    help="Directory or fsspec URL for uploaded files. --state requires it.  [default: last used, or --home]",
)
@click.option(
    "--bundle",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Become another driver of a mesh, with the file from `mesh drivers add`.",
)
@click.option("--install-service", is_flag=True, help="Run the driver as a systemd service with these options.")
@click.option("--no-token", is_flag=True, help="Do not create a token, and print no join command.")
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
    advertise: str | None,
    state: str | None,
    election: str | None,
    storage: str | None,
    bundle: Path | None,
    install_service: bool,
    no_token: bool,
    home: Path | None,
) -> None:
    """Start the driver.

    Prints a command for joining the first node. The first start creates the mesh's certificate authority (CA) and an
    administrator certificate. All connections use TLS. Each user's Dask cluster starts when that user connects.

    Press Ctrl-C to stop the driver. Running work continues, and nodes reconnect when the driver starts again. Use
    `mesh down` to end the work too.
    """
    if sys.platform == "win32":
        raise click.ClickException(
            "The driver does not run on Windows. Run `mesh up` on Linux, then `mesh join` or `mesh login` here."
        )
    from computemesh import config
    from computemesh.driver.nodes.pools import parse_pool_rules
    from computemesh.driver.nodes.sites import parse_site_rules

    config.validate(pools=parse_pool_rules, sites=parse_site_rules)

    from computemesh.driver.app import ListenConfig, install_bundle, load_listen_config, run, use_tailscale
    from computemesh.driver.dashboard.endpoint import resolve_endpoint

    directory = home_directory(home)
    defaults = load_listen_config(directory) or ListenConfig(
        directory, config.get("driver.host"), config.get("driver.port"), config.get("driver.scheduler-port")
    )
    warn_about_passwords("After a successful start the URL is saved, so restart the driver without this option")
    if bundle is not None:
        defaults = install_bundle(defaults, bundle)
    for name in URL_VARIABLES:  # They can contain passwords, which no child process needs.
        os.environ.pop(name, None)
    listen = ListenConfig(
        directory,
        defaults.host if host is None else host,
        defaults.port if port is None else port,
        defaults.scheduler_port if scheduler_port is None else scheduler_port,
        advertise or (defaults.name if host is None else ""),
        resolve_endpoint(ui_cert, ui_key, ui_port, defaults.dashboard),
        state or defaults.state,
        "" if election == "none" else election or defaults.election,
        storage or defaults.storage,
    )
    if listen.election and not re.search("[?&]cert=", listen.election):
        text = (
            "The election URL has no client certificate. etcd lets anonymous callers renew a lease, so users' code "
            "could prevent a failover. Start etcd with --client-cert-auth, and add the options cert and key."
        )
        click.secho(f"Warning: {text}", fg="yellow", err=True)
    if tailscale:
        listen = use_tailscale(listen)
    if install_service:
        from computemesh.driver.cli import service

        service.install_service(listen)
    elif schedulers := run(listen, lambda driver: _print_welcome(driver, listen.home, no_token), _print_leader):
        seconds = config.get_seconds("driver.scheduler-orphan-timeout")
        click.echo(
            f"The driver has stopped. {format_count(schedulers, 'scheduler')} on this machine will keep running for up "
            f"to {seconds:g} s. Run `mesh up` to continue the work, or `mesh down` to end it."
        )


@commands.command()
@click.option("--revoke", "names", metavar="NAME", multiple=True, help="Revoke this node or user too. Repeatable.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_home
def recover(names: tuple[str, ...], yes: bool, home: Path | None) -> None:
    """Recover from a lost, damaged or restored journal.

    Run this on the driver's machine while all drivers are stopped. It lists the nodes and users that keep their access,
    and asks for confirmation. All others need a new token.
    """
    from computemesh.driver.app import load_listen_config, lock_home
    from computemesh.driver.state.recovery import apply_recovery, plan_recovery

    directory = home_directory(home)
    with lock_home(directory):
        url = listen.state if (listen := load_listen_config(directory)) else ""
        plan = plan_recovery(directory, names, url)
        click.echo(plan.describe())
        if not yes:
            click.confirm("Continue?", abort=True)
        apply_recovery(directory, plan, url)
    click.echo("The journal is recovered. Start the driver with `mesh up`.")


def _print_leader(leader: str, sandbox: SchedulerSandbox) -> None:
    _warn_if_unsandboxed(sandbox)
    click.secho("This driver is a follower.", bold=True, nl=False)
    click.echo(f" The leader is {leader}. Run `mesh drivers list` to see all drivers.")
    sys.stdout.flush()


def _warn_if_unsandboxed(sandbox: SchedulerSandbox) -> None:
    from computemesh.sandbox.scheduler import ISOLATING_LAYERS

    if sandbox.layer not in ISOLATING_LAYERS:  # the layer is the kind of sandbox
        click.secho(
            f"Warning: no sandbox hides this machine's files from the schedulers ({sandbox.reason}). Treat every user "
            "of this mesh as able to read its CA key. Before you add users, run the driver on Linux with bubblewrap "
            "and set computemesh.driver.sandbox to auto.\n",
            fg="yellow",
            err=True,
        )


def _print_welcome(driver: Driver, home: Path, no_token: bool) -> None:
    _warn_if_unsandboxed(driver.clusters.sandbox)
    address, pin = driver.identity.driver, driver.auth.settings.authority.pin
    node_count = len(driver.events.state.nodes)
    click.secho("The mesh is up", bold=True, nl=False)
    click.echo(f" at {address}, {format_count(node_count, 'node')} known. Files and logs: {home}\n")
    if no_token:
        return
    token = driver.auth.create_token(Role.NODE, _parse_lifetime(None), uses=1, name="", networks=(), pools=())["token"]
    click.echo("Join a machine with this single-use command (run `mesh token create` for more):\n")
    click.secho(f"  mesh join {address} --token {token} --ca {pin}\n", fg="green")
    click.echo("Or, if ComputeMesh is not installed yet:\n")
    click.secho(f"  {driver.installer.command(token)}\n", fg="green")
    sys.stdout.flush()


def _parse_lifetime(text: str | None) -> float:
    from dask.utils import parse_timedelta

    from computemesh import config

    if text is None:
        return config.get_seconds("driver.token-lifetime")
    try:
        return float(parse_timedelta(text))
    except (TypeError, ValueError, KeyError):
        raise ConfigurationError(
            f"Invalid duration {text!r} for --expires. Use a value such as '30 minutes' or '2 days'."
        ) from None


@commands.command()
@click.argument("address", metavar="HOST[:PORT]", envvar=ADDRESS_VARIABLE)
@click.option(
    "--token",
    required=True,
    envvar=TOKEN_VARIABLE,
    show_envvar=True,
    metavar="ID.SECRET",
    help="Token from `mesh token create --role user`.",
)
@click.option(
    "--ca",
    required=True,
    envvar=CA_VARIABLE,
    show_envvar=True,
    metavar="sha256:HASH",
    help="CA fingerprint, printed together with the token.",
)
@with_home
def login(address: str, token: str, ca: str, home: Path | None) -> None:
    """Log in to a mesh as a user.

    Stores credentials that notebooks and commands on this machine use to connect. HOST defaults to
    $COMPUTEMESH_ADDRESS.
    """
    from computemesh.net.api_client import enroll

    identity = enroll(address, ca, token, home_directory(home) / "user", roles=(Role.USER, Role.ADMIN))
    click.echo(f"Logged in as {identity.name} ({identity.role}) to {identity.driver}.")
    click.echo("In a notebook, run `%load_ext computemesh`, then start a cell with `%%mesh`.")


@commands.group(name="credentials")
def credentials_group() -> None:
    """Export credentials for CI jobs and containers."""


@credentials_group.command(name="export")
@with_home
def export(home: Path | None) -> None:
    """Print a secret for $COMPUTEMESH_CREDENTIALS.

    With this variable, commands and Python code connect under your name without a login. The secret contains the
    driver's address and a new certificate with its key. Your saved login remains valid.
    """
    from computemesh.net.api_client import export_credentials

    identity = find_identity(home)
    secret, expires = export_credentials(identity)
    click.echo(secret)
    click.echo(
        f"Store this secret as COMPUTEMESH_CREDENTIALS. It gives access as {identity.name} ({identity.role}), "
        f"and expires on {expires:%Y-%m-%d %H:%M} UTC.",
        err=True,
    )


@commands.group(name="token")
def token_group() -> None:
    """Create, list and revoke tokens for nodes and users."""


@token_group.command(name="create")
@click.option(
    "--role", type=click.Choice(["node", "user", "admin"]), default="node", show_default=True, help="Role to grant."
)
@click.option("--name", default="", help="Name of the user or node.  [default for a user: user-ID]")
@click.option("--expires", metavar="DURATION", help="Token lifetime, such as '2 days'.  [default: 1 hour]")
@click.option("--uses", type=click.IntRange(1), default=1, show_default=True, help="Maximum number of uses.")
@click.option("--from", "networks", multiple=True, metavar="CIDR", help="Allow use only from this network. Repeatable.")
@click.option("--pool", "pools", multiple=True, help="Add nodes that use the token to this pool. Repeatable.")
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
    """Create a token and print its join or login command.

    The secret is shown only once.
    """
    import ipaddress

    for network in networks:
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            raise ConfigurationError(
                f"Invalid network {network!r} for --from. Use CIDR notation such as 10.0.0.0/8."
            ) from None
    client = connect_as_admin(home)
    body = {"role": role, "name": name, "lifetime": _parse_lifetime(expires), "uses": uses}
    response = client.post("/v1/tokens", {**body, "networks": list(networks), "pools": list(pools)})
    pin = client.status().mesh  # a mesh is identified by the fingerprint of its CA
    verb = "join" if role == "node" else "login"
    command = f"mesh {verb} {response['address']} --token {response['token']} --ca {pin}"
    if as_json:
        click.echo(json.dumps({**response, "command": command, "ca": pin}))
        return
    click.echo(command)
    if response["install"]:
        # Use stderr, so that scripts can read a single command from stdout.
        click.echo(f"\nOr, if ComputeMesh is not installed yet:\n\n{response['install']}", err=True)


@commands.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), default="computemesh.msi")
@with_home
def msi(file: Path, home: Path | None) -> None:
    """Build a Windows installer that joins this mesh.

    Run this on the driver's machine. FILE defaults to computemesh.msi. To install it on Windows, run:

    msiexec /i computemesh.msi TOKEN=ID.SECRET
    """
    from computemesh._version import __version__
    from computemesh.driver.deploy.installer import build_wheel
    from computemesh.driver.deploy.msi import build_msi

    client = connect_as_admin(home)
    status = client.status()
    if status.versions.computemesh != __version__:
        raise ConfigurationError(
            f"The driver runs ComputeMesh {status.versions.computemesh}, but this is version {__version__}. "
            "Run `mesh msi` on the driver's machine."
        )
    build_msi(file, build_wheel(), client.identity.driver, status.mesh, status.versions.python)
    click.echo(f"Wrote {file}. Run `mesh token create`, then on Windows: msiexec /i {file.name} TOKEN=ID.SECRET")


@token_group.command(name="list")
@with_json
@with_home
def list_tokens(as_json: bool, home: Path | None) -> None:
    """List valid tokens without their secrets.

    With --json, the list also includes tokens that are no longer valid.
    """
    from computemesh.driver.cli.tables import show_tokens

    _print_response(connect_as_admin(home).get("/v1/tokens"), show_tokens, as_json)


@token_group.command(name="revoke")
@click.argument("identifier", metavar="ID")
@with_home
def revoke_token(identifier: str, home: Path | None) -> None:
    """Revoke a token.

    ID is the part of the token before the dot.
    """
    connect_as_admin(home).delete(f"/v1/tokens/{identifier.partition('.')[0]}")
    click.echo(f"Token {identifier.partition('.')[0]} is revoked.")


@commands.command()
@click.argument("name", metavar="NODE|USER")
@with_home
def revoke(name: str, home: Path | None) -> None:
    """Revoke the certificates of a node or user.

    Access ends immediately. A node is also removed from the mesh.
    """
    response = connect_as_admin(home).post("/v1/revoke", {"name": name})
    click.echo(f"{name} is revoked ({format_count(response['certificates'], 'certificate')}).")


@commands.command()
@with_json
@with_home
def nodes(as_json: bool, home: Path | None) -> None:
    """List nodes with their health, state, load and score."""
    from computemesh.driver.cli.tables import show_nodes

    _print_response(connect(home).nodes(), show_nodes, as_json)


@commands.command()
@click.option("--days", type=click.FloatRange(0), default=30, show_default=True, help="Number of past days to include.")
@click.option(
    "--by",
    type=click.Choice(["node", "pool", "site", "day", "user"]),
    default="node",
    show_default=True,
    help="Grouping of rows.",
)
@with_json
@with_home
def savings(days: float, by: str, as_json: bool, home: Path | None) -> None:
    """Show resource usage and estimated savings.

    Savings are the cost of the used core and GPU hours at the prices configured in computemesh.savings.
    With --by user, only administrators see the rows of other users.
    """
    from computemesh.driver.cli.tables import show_savings

    _print_response(connect(home).get(f"/v1/savings?days={days}&by={by}"), show_savings, as_json)


@commands.command()
@with_json
@with_home
def pools(as_json: bool, home: Path | None) -> None:
    """List pools with their rules and available capacity."""
    from computemesh.driver.cli.tables import show_pools

    _print_response(connect(home).get("/v1/pools"), show_pools, as_json)


@commands.command()
@click.argument("name")
@with_json
@with_home
def node(name: str, as_json: bool, home: Path | None) -> None:
    """Show the details and recent events of a node."""
    from computemesh.driver.cli.tables import show_node

    _print_response(connect(home).get(f"/v1/nodes/{name}"), show_node, as_json)


@commands.command()
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events.")
@click.option(
    "-n", "--count", type=click.IntRange(0, 10_000), default=100, show_default=True, help="Number of events to show."
)
@click.option("--node", default="", help="Show only the events of this node.")
@with_json
@with_home
def events(follow: bool, count: int, node: str, as_json: bool, home: Path | None) -> None:
    """Show recent events, oldest first.

    With --json, each line is one JSON object.
    """
    from computemesh.driver.cli.tables import format_event

    client = connect(home)
    records = (
        client.follow_events(count, node, lambda error: click.echo(f"Waiting for the driver. {error}", err=True))
        if follow
        else client.get(f"/v1/events?count={count}&node={node}")
    )
    with contextlib.suppress(KeyboardInterrupt):
        for event in records:
            click.echo(json.dumps(event) if as_json else format_event(event))


@commands.command()
@click.argument("node")
@with_home
def cordon(node: str, home: Path | None) -> None:
    """Mark NODE as unschedulable. Running tasks continue."""
    connect_as_admin(home).post(f"/v1/nodes/{node}/cordon")
    click.echo(f"{node} is cordoned.")


@commands.command()
@click.argument("node")
@with_home
def uncordon(node: str, home: Path | None) -> None:
    """Mark a cordoned or drained NODE as schedulable."""
    connect_as_admin(home).post(f"/v1/nodes/{node}/uncordon")
    click.echo(f"{node} is uncordoned.")


@commands.command()
@click.option("--node", "names", multiple=True, help="Upgrade only this node. Repeatable.  [default: all]")
@click.option(
    "--max-unavailable", type=click.IntRange(1), default=1, show_default=True, help="Nodes to upgrade at a time."
)
@with_home
def upgrade(names: tuple[str, ...], max_unavailable: int, home: Path | None) -> None:
    """Upgrade nodes to the driver's version.

    Each node is drained and restarted before the next one begins. If the new version cannot connect to the driver, the
    node keeps its old version and the upgrade stops. After Ctrl-C, the upgrade continues in the background.
    """
    from computemesh.driver.cli.tables import format_event

    client = connect_as_admin(home)
    plan = client.post("/v1/upgrade", {"nodes": list(names), "max_unavailable": max_unavailable})
    for heading, group in (("Up to date", plan["up_to_date"]), ("Offline (skipped)", plan["offline"])):
        if group:
            click.echo(f"{heading}: {', '.join(group)}")
    if not plan["upgrading"]:
        click.echo(f"No online node needs an upgrade to version {plan['version']}.")
        return
    for event in client.stream("/v1/events?count=100&follow=1"):
        if event["sequence"] > plan["since"] and event["kind"].startswith("upgrade-"):
            click.echo(format_event(event))
            if event["kind"] == "upgrade-finished":
                if event["data"]["failed"]:
                    raise RequestRejectedError("Not all nodes were upgraded. See the events above.", 409)
                return


@commands.command()
@click.argument("node")
@with_home
def wake(node: str, home: Path | None) -> None:
    """Wake a sleeping NODE with Wake-on-LAN.

    The node's owner must have enabled this with `mesh policy set wake-on-lan yes`.
    """
    response = connect_as_admin(home).post(f"/v1/nodes/{node}/wake")
    click.echo(f"A Wake-on-LAN packet was sent to {node} by {response['by']}. Run `mesh nodes` to check its state.")
