"""The ``mesh api-keys`` commands."""

from __future__ import annotations

import hashlib
import json
import shlex
import sys
from pathlib import Path
from urllib.parse import quote

import click

from computemesh.driver.cli.connection import connect, connect_as_admin
from computemesh.security.credentials import Identity, home_directory, write_private
from computemesh.utils.cli_options import with_home, with_json
from computemesh.utils.time import parse_duration


@click.group(name="api-keys")
def api_keys() -> None:
    """Manage keys for the OpenAI-compatible API."""


@api_keys.command(name="create")
@click.option("--name", default="", help="A label, such as the program that uses the key.")
@click.option("--expires", metavar="DURATION", help="Lifetime of the key, such as '30 days'.  [default: unlimited]")
@click.option("--pool", default="", help="Send the key's requests only to the nodes of this pool.")
@with_json
@with_home
def create_key(name: str, expires: str | None, pool: str, as_json: bool, home: Path | None) -> None:
    """Create an API key, and print the environment variables for an OpenAI client.

    The key is shown only once. Its requests are charged to you.

    \b
    eval "$(mesh api-keys create --name editor --expires '30 days')"
    """
    from computemesh.models.api_keys import NewApiKey
    from computemesh.protocol.codec import from_builtins, to_builtins

    try:
        lifetime = None if expires is None else parse_duration(expires)
    except ValueError:
        raise click.BadParameter(f"{expires!r} is not a duration such as '30 days'.", param_hint="--expires") from None
    client = connect(home)
    authority = _save_authority(client.identity)  # A failure after the request would lose the secret.
    new = from_builtins(client.post("/v1/api-keys", {"name": name, "lifetime": lifetime, "pool": pool}), NewApiKey)
    variables = {"OPENAI_BASE_URL": new.base_url, "OPENAI_API_KEY": new.secret}
    if new.uses_mesh_ca:
        variables["SSL_CERT_FILE"] = str(authority)
    if as_json:
        click.echo(json.dumps({**to_builtins(new.key), "environment": variables}))
        return
    click.echo(f"Created API key {new.key.id} for {new.key.user}. It cannot be shown again.\n", err=True)
    for variable, value in variables.items():
        click.echo(_format_assignment(variable, value))
    if new.uses_mesh_ca:
        click.echo("\nSSL_CERT_FILE replaces the public CAs. Set it only for programs that use the mesh.", err=True)


@api_keys.command(name="list")
@with_json
@with_home
def list_keys(as_json: bool, home: Path | None) -> None:
    """List your valid API keys. An administrator sees those of all users."""
    from computemesh.driver.cli.tables import show_api_keys
    from computemesh.models.api_keys import ApiKeyInfo
    from computemesh.protocol.codec import from_builtins

    keys = connect_as_admin(home).get("/v1/api-keys")
    if as_json:
        click.echo(json.dumps(keys))
    else:
        show_api_keys(from_builtins(keys, list[ApiKeyInfo]))


@api_keys.command(name="revoke")
@click.argument("key", metavar="ID")
@with_json
@with_home
def revoke_key(key: str, as_json: bool, home: Path | None) -> None:
    """Revoke an API key, and end its running requests.

    ID is from `mesh api-keys list`. The key itself is also accepted. An administrator can revoke any user's key.
    """
    from computemesh.models.api_keys import parse_identifier

    if not (identifier := parse_identifier(key)):
        raise click.BadParameter("It is empty. Run `mesh api-keys list`.", param_hint="ID")
    response = connect_as_admin(home).delete(f"/v1/api-keys/{quote(identifier, safe='')}")
    click.echo(json.dumps(response) if as_json else f"Revoked API key {identifier}.")


def _save_authority(identity: Identity) -> Path:
    """Return a CA file that outlives this process. Credentials from the environment are in a temporary directory."""
    if not identity.is_exported:
        return identity.authority.absolute()
    content = identity.authority.read_bytes()
    path = home_directory() / f"ca-{hashlib.sha256(content).hexdigest()[:12]}.crt"
    write_private(path, content)
    return path


def _format_assignment(variable: str, value: str) -> str:
    if sys.platform == "win32":
        escaped = value.replace("'", "''")
        return f"$env:{variable} = '{escaped}'"
    return f"export {variable}={shlex.quote(value)}"
