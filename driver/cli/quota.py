"""The ``mesh quota`` commands."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click

from computemesh.driver.cli.connection import connect_as_admin
from computemesh.models.quota import Quota, QuotaOverrides
from computemesh.utils.cli_options import with_home, with_json

FIELDS = {
    "weight": "weight",
    "slots": "max_slots",
    "memory": "max_memory",
    "gpus": "max_gpus",
    "clusters": "max_clusters",
    "priority": "max_priority",
}
"""The field of `Quota` for each option."""
_EXAMPLES = {
    "weight": "a number such as 2 or 0.5",
    "slots": "an integer or 'unlimited'",
    "memory": "a size with a unit, such as '64 GB', or 'unlimited'",
    "gpus": "an integer or 'unlimited'",
}

_with_user = click.argument("user", required=False)
_with_default = click.option("--default", is_flag=True, help="Change the default quota, which all users inherit.")


@click.group()
def quota() -> None:
    """Show and change the users' weights and limits."""


@quota.command(name="list")
@with_json
@with_home
def list_quotas(as_json: bool, home: Path | None) -> None:
    """List quotas and their current use.

    An administrator sees the default quota and all users. A user sees their own quota.
    """
    quotas = connect_as_admin(home).get("/v1/quotas")
    _print_quotas(quotas, quotas, as_json)


@quota.command(name="set")
@_with_user
@_with_default
@click.option("--weight", metavar="NUMBER", help="Share of a busy mesh, relative to other users' weights.")
@click.option("--slots", metavar="COUNT", help="Maximum number of slots, or 'unlimited'.")
@click.option("--memory", metavar="SIZE", help="Maximum memory that running tasks request, or 'unlimited'.")
@click.option("--gpus", metavar="COUNT", help="Maximum number of GPUs, or 'unlimited'.")
@click.option("--clusters", metavar="COUNT", help="Maximum number of clusters.")
@click.option("--priority", metavar="INTEGER", help="Highest priority of a cluster.")
@with_json
@with_home
def set_quota(user: str | None, default: bool, as_json: bool, home: Path | None, **options: str | None) -> None:
    """Change the quota of USER, or the default quota.

    Values that are not given stay as they are. A limit applies to all of a user's clusters together.

    \b
    mesh quota set ada --weight 2 --gpus 1
    mesh quota set --default --slots 64 --memory "256 GB"
    """
    path = _get_path(user, default)
    changes: QuotaOverrides = {
        FIELDS[option]: _parse_value(option, text) for option, text in options.items() if text is not None
    }
    if not changes:
        raise click.UsageError(f"Specify at least one of {', '.join(f'--{option}' for option in FIELDS)}.")
    response = connect_as_admin(home).post(path, changes)
    _print_quotas(response, [response], as_json)


@quota.command(name="unset")
@_with_user
@_with_default
@click.option("--weight", is_flag=True, help="Unset the weight.")
@click.option("--slots", is_flag=True, help="Unset the maximum number of slots.")
@click.option("--memory", is_flag=True, help="Unset the maximum memory.")
@click.option("--gpus", is_flag=True, help="Unset the maximum number of GPUs.")
@click.option("--clusters", is_flag=True, help="Unset the maximum number of clusters.")
@click.option("--priority", is_flag=True, help="Unset the highest priority.")
@with_json
@with_home
def unset_quota(user: str | None, default: bool, as_json: bool, home: Path | None, **options: bool) -> None:
    """Restore the inherited quota of USER, or the built-in default quota.

    Without options, all values are restored.
    """
    path = _get_path(user, default)
    query = "&".join(f"field={FIELDS[option]}" for option, selected in options.items() if selected)
    response = connect_as_admin(home).delete(f"{path}?{query}")
    _print_quotas(response, [response], as_json)


def _get_path(user: str | None, default: bool) -> str:
    if bool(user) == default or user == "":
        raise click.UsageError("Specify either USER or --default.")
    return f"/v1/quotas/{quote(user, safe='')}" if user else "/v1/quotas"


def _parse_value(option: str, text: str) -> float | None:
    value: float | None
    try:
        if text == "unlimited" and option in ("slots", "memory", "gpus"):
            value = None
        elif option == "memory":
            value = _parse_size(text)
        else:
            value = float(text) if option == "weight" else int(text)
    except (ValueError, OverflowError):
        expected = _EXAMPLES.get(option, "an integer")
        raise click.BadParameter(f"{text!r} is not {expected}.", param_hint=f"--{option}") from None
    try:
        Quota().override({FIELDS[option]: value})
    except ValueError as error:
        raise click.BadParameter(str(error).replace(FIELDS[option], "It", 1), param_hint=f"--{option}") from None
    return value


def _parse_size(text: str) -> int:
    from dask.utils import parse_bytes

    # Dask would read "64" as 64 bytes, and "GB" as 1 GB.
    if text != "0" and not re.fullmatch(r"[\d.]+ ?[a-zA-Z]+", text):
        raise ValueError(text)
    return parse_bytes(text)


def _print_quotas(response: object, quotas: list[dict[str, Any]], as_json: bool) -> None:
    from computemesh.driver.cli.tables import show_quotas

    if as_json:
        click.echo(json.dumps(response))
    else:
        show_quotas(quotas)
