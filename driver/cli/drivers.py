"""The ``mesh drivers`` commands and ``mesh down``."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

import click

from computemesh.driver.cli.connection import connect_as_admin
from computemesh.exceptions import DriverUnreachableError, NoLeaderError, OutcomeUnknownError
from computemesh.security.certificates import Role
from computemesh.security.credentials import home_directory
from computemesh.utils.cli_options import with_home, with_json
from computemesh.utils.formatting import escape_control_characters, format_count

if TYPE_CHECKING:
    from computemesh.driver.app import ListenConfig
    from computemesh.driver.state.model import ClusterRecord
    from computemesh.models.clusters import ClusterInfo
    from computemesh.models.drivers import DriverInfo
    from computemesh.net.api_client import DriverClient

ELECTION_TIMEOUT, SHUTDOWN_TIMEOUT = 30.0, 120.0  # seconds


@click.group()
def drivers() -> None:
    """List, add and remove drivers, and change the leader."""


@drivers.command(name="list")
@with_json
@with_home
def list_drivers(as_json: bool, home: Path | None) -> None:
    """List the drivers with their roles, versions and numbers of schedulers."""
    from computemesh.driver.cli.tables import show_drivers
    from computemesh.protocol.codec import to_builtins

    listed = _fetch_drivers(connect_as_admin(home))
    if as_json:
        click.echo(json.dumps(to_builtins(listed)))
    else:
        show_drivers(listed)


@drivers.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@with_home
def add(file: Path, home: Path | None) -> None:
    """Write a bundle with which another machine becomes a driver.

    Run this on a driver's machine. FILE contains the CA's key and the URLs of the database, with their passwords. Copy
    it to the new machine over a secure channel, run `mesh up --bundle FILE` there, and delete both copies.
    """
    from computemesh.driver.app import load_listen_config
    from computemesh.driver.auth.key_files import read_keys
    from computemesh.driver.leadership.bundle import Bundle, write_bundle
    from computemesh.sandbox.scheduler import check_hidden

    directory = home_directory(home)
    check_hidden(file, directory)
    if (listen := load_listen_config(directory)) is None:
        raise click.ClickException(f"No driver has run in {directory}. Run this command on a driver's machine.")
    if not listen.state:
        raise click.ClickException(
            "This mesh keeps its state in SQLite, which only one driver can use. "
            "Move it with `mesh state move --to postgresql://...` first."
        )
    connect_as_admin(directory).post("/v1/drivers", {})
    write_bundle(file, Bundle(read_keys(directory / "driver"), listen.state, listen.election, listen.storage))
    click.echo(f"Wrote {file}. It contains the CA's key. Copy it to the new machine, and run there:\n")
    click.secho(f"  mesh up --bundle {file.name}\n", fg="green")
    click.echo("Then delete both copies.")


@drivers.command()
@click.argument("address", metavar="HOST:PORT")
@with_home
def remove(address: str, home: Path | None) -> None:
    """Remove a stopped driver from the list.

    Its machine still has the mesh's keys and an administrator's access. Delete its home directory. If you cannot,
    change the passwords of the shared services and replace the CA.
    """
    connect_as_admin(home).delete(f"/v1/drivers/{quote(address, safe='')}")
    click.echo(f"Driver {address} is removed.")
    click.echo("Its machine still has the mesh's keys and an administrator's access. Delete its home directory.")
    click.echo("If you cannot, change the shared services' passwords, and run `mesh ca rotate` and `mesh ca retire`.")


@drivers.command(name="step-down")
@with_json
@with_home
def step_down(as_json: bool, home: Path | None) -> None:
    """Make another driver the leader, and wait for it.

    All work continues, and no scheduler is restarted.
    """
    from computemesh.models.drivers import DriverRole

    client = connect_as_admin(home)
    previous, deadline = client.post("/v1/step-down", {})["previous"], time.monotonic() + ELECTION_TIMEOUT
    while (leader := next(row.address for row in _fetch_drivers(client) if row.role is DriverRole.LEADER)) == previous:
        if time.monotonic() > deadline:
            raise click.ClickException(f"{previous} is still the leader. Check the logs of the other drivers.")
        time.sleep(0.2)
    result = {"previous": previous, "leader": leader}
    click.echo(json.dumps(result) if as_json else f"{previous} stepped down. The leader is {leader}.")


@click.command()
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_home
def down(yes: bool, home: Path | None) -> None:
    """Stop all clusters and all drivers.

    The clusters' tasks, results and named jobs are lost. The command lists them and asks for confirmation. Nodes,
    users, credits and batch jobs are kept, and batch jobs continue after the next `mesh up`.

    To restart or upgrade a driver without losing work, press Ctrl-C or send it SIGTERM instead.
    """
    with _lock_stopped_driver(directory := home_directory(home)) as listen:
        if listen is not None and not listen.state:
            _stop_clusters(directory, yes)
            _stop_processes(directory, graceful=True)
            click.echo("The mesh is down. Nodes stop their workers after the next `mesh up`.")
            return
        try:
            unreachable = _shut_down(connect_as_admin(home), yes)
        except DriverUnreachableError as error:
            if listen is None:
                raise
            _stop_processes(directory, graceful=False)
            if isinstance(error, NoLeaderError | OutcomeUnknownError):
                raise
            click.echo("No driver responds. The schedulers here are stopped until the next `mesh up`.")
            return
        if listen is not None:
            _stop_processes(directory, graceful=True)
    click.echo("The mesh is down. Nodes reconnect after the next `mesh up`.")
    if unreachable:
        click.echo(
            f"Warning: these drivers did not respond: {', '.join(unreachable)}. If their machines are running, stop "
            "the drivers and run `mesh down` there to stop their schedulers.",
            err=True,
        )


def _fetch_drivers(client: DriverClient) -> list[DriverInfo]:
    from computemesh.models.drivers import DriverInfo
    from computemesh.protocol.codec import from_builtins

    return from_builtins(client.get("/v1/drivers"), list[DriverInfo])


@contextmanager
def _lock_stopped_driver(home: Path) -> Iterator[ListenConfig | None]:
    """Lock `home` and yield its settings if a driver has run there and has stopped. Otherwise yield None."""
    with ExitStack() as stack:
        listen = None
        if (home / "driver" / "listen.json").exists():
            from computemesh.driver.app import HomeLockedError, load_listen_config, lock_home

            with suppress(HomeLockedError):
                stack.enter_context(lock_home(home))
                listen = load_listen_config(home)
        yield listen


def _shut_down(client: DriverClient, yes: bool) -> list[str]:
    """Stop the mesh through its leader, and return the drivers that did not respond."""
    if client.identity.role is not Role.ADMIN:
        raise click.ClickException("Only an administrator can stop the mesh. Use `mesh clusters stop` instead.")
    _confirm(_list_losses(client), yes)
    unreachable: list[str] = client.post("/v1/shutdown", {}, timeout=SHUTDOWN_TIMEOUT)["unreachable"]
    return unreachable


def _stop_clusters(home: Path, yes: bool) -> None:
    from computemesh.driver.shutdown import stop_clusters

    def confirm(clusters: list[ClusterRecord]) -> None:
        _confirm([f"cluster {row.id} of {row.user}: any tasks, results and named jobs" for row in clusters], yes)

    stop_clusters(home, confirm)


def _stop_processes(home: Path, graceful: bool) -> None:
    import asyncio

    from computemesh.driver.shutdown import stop_processes

    asyncio.run(stop_processes(home, graceful))


def _list_losses(client: DriverClient) -> list[str]:
    from computemesh.models.batch import SDK_KIND
    from computemesh.net.job_client import JobClient

    def describe(cluster: ClusterInfo) -> str:
        running = sum(allocation.running for allocation in cluster.allocations.values())
        counts = f"{format_count(running, 'running task')}, {format_count(cluster.clients, 'connected client')}"
        if cluster.fire_and_forget_tasks:
            counts += f", {format_count(cluster.fire_and_forget_tasks, 'unfinished fire_and_forget task')}"
        return f"cluster {cluster.id} of {cluster.user}: {counts}, and all of its results"

    named = [job for job in JobClient(client).list_jobs(all_users=True) if job.kind == SDK_KIND and job.name]
    return [*map(describe, client.clusters()), *(f"named job {job.name} of {job.user} ({job.state})" for job in named)]


def _confirm(losses: Sequence[str], yes: bool) -> None:
    if losses:
        click.echo("This work will be lost:")
        for loss in losses:
            click.echo(f"  {escape_control_characters(loss)}")
        if not yes:
            click.confirm("Stop the mesh?", abort=True)
