"""The ``mesh ca`` commands."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from computemesh.driver.cli.connection import connect_as_admin
from computemesh.utils.cli_options import with_home, with_json
from computemesh.utils.formatting import format_count

if TYPE_CHECKING:
    from computemesh.models.authority import AuthorityInfo, AuthorityStatus


@click.group()
def ca() -> None:
    """Replace the mesh's certificate authority (CA).

    Run `mesh ca rotate`, wait until `mesh ca status` lists no nodes or users, and then run `mesh ca retire`. Work
    continues, and nobody needs a new token.
    """


@ca.command()
@with_json
@with_home
def status(as_json: bool, home: Path | None) -> None:
    """Show the CAs, and the nodes and users that depend on the old one."""
    response = connect_as_admin(home).get("/v1/ca")
    if as_json:
        click.echo(json.dumps(response))
        return
    state = _parse(response)
    click.echo(f"Current CA: {_format_authority(state.current)}")
    if state.previous is not None:
        click.echo(f"Old CA:     {_format_authority(state.previous)}\n")
        _show_pending(state, "These members still depend on the old CA. They switch when they next connect:")
        click.echo("Until you run `mesh ca retire`, the old CA is trusted, and --ca takes its fingerprint.")


@ca.command()
@with_home
def rotate(home: Path | None) -> None:
    """Create a new CA.

    Nodes and users get a certificate from it when they next connect. The old CA remains trusted until you retire it.
    """
    state = _parse(connect_as_admin(home).post("/v1/ca/rotate"))
    click.echo(f"Created the CA {state.current.pin}.")
    click.echo("The old CA is still trusted. When `mesh ca status` lists no nodes or users, run `mesh ca retire`.")


@ca.command()
@click.option("--yes", is_flag=True, help="Do not ask for confirmation, even if members are locked out.")
@with_home
def retire(yes: bool, home: Path | None) -> None:
    """Delete the old CA after a rotation.

    Lists the nodes and users that would lose their access, and asks for confirmation. This cannot be undone.
    """
    client = connect_as_admin(home)
    state = _parse(client.get("/v1/ca"))
    if state.previous is not None:  # Otherwise the driver rejects the request.
        _show_pending(state, "These members will be locked out, and will need a new token:")
        if state.tokens:
            click.echo(f"These unused tokens will need the new --ca value: {', '.join(state.tokens)}")
        click.echo("Copies of ca.crt from before the rotation, install commands and Windows installers will not work.")
        if not yes:
            click.confirm("Retire the old CA?", abort=True)
    state = _parse(client.post("/v1/ca/retire", {"lock_out": [member.name for member in state.pending]}))
    click.echo(f"The old CA is retired. Join and log in with --ca {state.current.pin}")
    click.echo("Make a new backup now. The members no longer accept a driver from an earlier backup.")


def _parse(response: object) -> AuthorityStatus:
    from computemesh.models.authority import AuthorityStatus
    from computemesh.protocol.codec import from_builtins

    return from_builtins(response, AuthorityStatus)


def _show_pending(state: AuthorityStatus, heading: str) -> None:
    click.echo(heading if state.pending else "All nodes and users have switched to the new CA.")
    for member in state.pending:
        count = format_count(member.certificates, "certificate")
        click.echo(f"  {member.role} {member.name} ({count}, valid until {_format_date(member.expires_at)})")


def _format_authority(authority: AuthorityInfo) -> str:
    created, expires = _format_date(authority.created_at), _format_date(authority.expires_at)
    return f"{authority.pin} (created {created}, expires {expires})"


def _format_date(moment: float) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(moment))
