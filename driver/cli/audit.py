"""The ``mesh audit`` command."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import click

from computemesh.driver.cli.connection import connect_as_admin
from computemesh.utils.cli_options import with_home, with_json

PAGE_SIZE = 5000


@click.command()
@click.option("--user", default="", help="Show only the events that this user or node caused.")
@click.option("--node", default="", help="Show only the events that concern this node.")
@click.option("--kind", default="", help="Show only the events of this kind, such as token-created.")
@click.option("--since", default="", metavar="DURATION", help="Show only the events of this period, such as 24h.")
@click.option("-n", "--count", type=click.IntRange(1), default=1000, show_default=True, help="Maximum number to show.")
@with_json
@with_home
def audit(user: str, node: str, kind: str, since: str, count: int, as_json: bool, home: Path | None) -> None:
    """Show events with their actor and source address, oldest first.

    Only administrators can read the audit log.
    """
    from computemesh.driver.cli.tables import show_audit

    client = connect_as_admin(home)
    filters = {"user": user, "node": node, "kind": kind, "since": since}
    events: list[dict[str, Any]] = []
    while len(events) <= count:  # One additional event shows whether the list is complete.
        size, before = min(PAGE_SIZE, count + 1 - len(events)), events[0]["sequence"] if events else 0
        page = client.get("/v1/audit?" + urlencode({**filters, "count": size, "before": before}))
        events = page + events
        if not page:  # A page of large events is shorter than requested.
            break
    if as_json:
        click.echo(json.dumps(events[-count:]))
    else:
        show_audit(events[-count:])
    if len(events) > count:
        click.echo(f"Older events match too. Pass a --count above {count} to show them.", err=True)
