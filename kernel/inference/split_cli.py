"""The commands of ``mesh models`` that plan and serve one model on several nodes."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from computemesh.exceptions import ComputeMeshError
from computemesh.kernel.batch.cli import with_home
from computemesh.kernel.inference.connection import connect
from computemesh.utils.cli_options import CommandT, with_json
from computemesh.utils.formatting import escape_control_characters, format_count, format_size

if TYPE_CHECKING:
    from computemesh.models.plans import Member, Plan
    from computemesh.net.model_client import ModelClient

POLL_INTERVAL = 0.25


def _with_group(command: CommandT) -> CommandT:
    pool = click.option("--pool", default="", metavar="NAME", help="Use only the nodes of this pool.")
    text = "Use at least N nodes, even if fewer can hold the model."
    return pool(click.option("--min-nodes", type=click.IntRange(1, 1000), default=1, metavar="N", help=text)(command))


@click.command()
@click.argument("model")
@_with_group
@with_json
@with_home
def plan(model: str, pool: str, min_nodes: int, as_json: bool, home: Path | None) -> None:
    """Show which layers of MODEL would go to which node.

    The plan uses one node if the model fits, and otherwise as few as possible. Planning is free and reserves nothing.
    The exit code is 1 if no plan exists.
    """
    from computemesh.models.plans import PlanRequest

    _report(connect(home).plan(PlanRequest(model, True, min_nodes, pool)), as_json)


@click.command()
@click.argument("model")
@click.option("--split", is_flag=True, help="Divide the layers among several nodes if one cannot hold them.")
@_with_group
@click.option("--no-wait", is_flag=True, help="Exit before the nodes have loaded the model.")
@with_json
@with_home
def serve(model: str, split: bool, pool: str, min_nodes: int, no_wait: bool, as_json: bool, home: Path | None) -> None:
    """Keep MODEL loaded with llama.cpp until `mesh models stop`.

    Each node of the plan takes one of your slots, and costs the price of one task. All users can then send requests
    to the model. The driver replaces a node that is lost.

    \b
    mesh models serve llama3.3:70b --split
    """
    from computemesh.models.plans import PlanRequest

    client = connect(home)
    found = client.serve(PlanRequest(model, split, min_nodes, pool))
    _report(found if no_wait or not found.state.active else _wait(client, found), as_json)


@click.command()
@click.argument("model")
@with_home
def stop(model: str, home: Path | None) -> None:
    """Stop serving MODEL, and free its nodes. Only the user who serves it and administrators can do this."""
    stopped = connect(home).stop(model)
    click.echo(f"Stopped {stopped.model}.{'' if stopped.paid else ' It had not started, so nothing was charged.'}")


@click.command()
@with_json
@with_home
def plans(as_json: bool, home: Path | None) -> None:
    """List the served models and the recent plans, newest first."""
    from computemesh.kernel.batch.terminal import print_table

    found = connect(home).list_plans()
    if as_json:
        _print_json(found)
    elif not found:
        click.echo("There are no plans. Run `mesh models plan MODEL`.")
    else:
        rows = (
            (item.id, item.model, item.user, item.state, _format_members(item), f"{item.reason} {item.problem}".strip())
            for item in found
        )
        print_table(("PLAN", "MODEL", "USER", "STATE", "LAYERS", "REASON"), rows)


commands = [plan, serve, stop, plans]


def _wait(client: ModelClient, started: Plan) -> Plan:
    """Return a plan or its replacement when it serves, has ended, or has no replacement."""
    from rich.console import Console

    from computemesh.models.plans import PlanState

    current = started
    try:
        with Console(stderr=True).status(f"Starting {started.model} on {format_count(len(started.members), 'node')}"):
            while current.state in (PlanState.STARTING, PlanState.WAITING) and not current.problem:
                time.sleep(POLL_INTERVAL)
                executed = (item for item in client.list_plans() if item.members and item.members[0].job)
                if (newest := next((item for item in executed if item.model == started.model), None)) is None:
                    raise ComputeMeshError(f"The driver no longer has {started.id}. Run `mesh models plans`.")
                current = newest
    except KeyboardInterrupt:
        click.echo(f"The model is still starting. Run `mesh models stop {started.model}` to cancel that.", err=True)
        sys.exit(130)
    return current


def _report(found: Plan, as_json: bool) -> None:
    """Print a plan. Raise `ComputeMeshError` if it has no prospect of serving."""
    from computemesh.kernel.batch.terminal import print_table
    from computemesh.models.plans import PlanState

    if as_json:
        _print_json(found)
    if found.problem or found.state in (PlanState.FAILED, PlanState.STOPPED):
        start = "No plan exists for" if found.state is PlanState.INFEASIBLE else "Cannot serve"
        parts = (f"{start} {found.model}.", found.reason, found.problem, "" if found.paid else "Nothing was charged.")
        raise ComputeMeshError(escape_control_characters(" ".join(filter(None, parts))))
    if as_json:
        return
    click.echo(
        f"{found.id} ({found.state}): {found.model} on {format_count(len(found.members), 'node')}, with a context of "
        f"{format_count(found.context, 'token')}. One node would need {format_size(found.memory)}."
    )
    rows = (
        (
            *(member.node, _format_layers(member), format_size(member.memory), format_size(member.free_memory)),
            f"{1000 * member.round_trip:.2f} ms" if index else "head",
        )
        for index, member in enumerate(found.members)
    )
    print_table(("NODE", "LAYERS", "MEMORY", "FREE", "ROUND TRIP"), rows)


def _print_json(value: Plan | list[Plan]) -> None:
    from computemesh.kernel.batch.terminal import print_json
    from computemesh.protocol.codec import to_builtins

    print_json(to_builtins(value))


def _format_layers(member: Member) -> str:
    return f"{member.first_layer}-{member.first_layer + member.layers - 1}" if member.layers else "none"


def _format_members(found: Plan) -> str:
    return ", ".join(f"{member.node} {_format_layers(member)}" for member in found.members)
