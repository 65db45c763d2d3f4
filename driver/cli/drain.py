"""The ``mesh drain`` command and its progress output."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypeVar

import click

from computemesh.driver.cli.connection import connect, connect_as_admin
from computemesh.exceptions import DriverError, RequestRejectedError
from computemesh.utils.cli_options import with_home, with_json
from computemesh.utils.formatting import format_count, format_size

POLL_INTERVAL = 1.0
T = TypeVar("T")


def format_progress(progress: Mapping[str, int]) -> str:
    """Describe the tasks and results that remain on the node."""
    running, remaining = progress["running"], progress["unreplicated"]
    tasks = f"{format_count(running, 'task')} to finish or migrate"
    results = f"{format_count(remaining, 'result')} ({format_size(progress['bytes'])}) to copy"
    return f"{tasks}, {results}"


def run_with_progress(action: Callable[[], T], poll: Callable[[], str], report: Callable[[str], None]) -> T:
    """Run `action` in a thread and return its result. Meanwhile, pass each new value of `poll` to `report`."""
    from concurrent.futures import Future, wait

    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(action())
        except BaseException as error:
            future.set_exception(error)

    # A daemon thread lets Ctrl-C exit immediately.
    threading.Thread(target=run, name="drain", daemon=True).start()
    previous = ""
    while not wait([future], POLL_INTERVAL).done:
        try:
            progress = poll()
        except DriverError:
            continue  # `action` reports persistent errors
        if progress != previous:
            report(progress)
            previous = progress
    return future.result()


@click.command("drain")
@click.argument("node")
@click.option(
    "--timeout",
    type=click.FloatRange(1, 3600),
    default=600,
    show_default=True,
    help="Maximum time to wait, in seconds.",
)
@with_json
@with_home
def drain(node: str, timeout: float, as_json: bool, home: Path | None) -> None:
    """Move all tasks and results off NODE.

    Cordons the node, reschedules its queued tasks and copies its results to other nodes. Waits until running tasks
    finish or migrate. After Ctrl-C, the drain continues in the background. Run `mesh uncordon NODE` to use the node
    again.
    """
    connect(home).get(f"/v1/nodes/{node}")  # fail early if the node is unknown
    client, path = connect_as_admin(home), f"/v1/nodes/{node}/drain"
    click.echo(f"Draining {node}. Waiting for running tasks to finish or migrate …", err=as_json)
    response = run_with_progress(
        lambda: client.post(path, {"timeout": timeout}, timeout=timeout + 20),  # let the driver time out first
        lambda: format_progress(connect_as_admin(home).get(path)),
        lambda progress: click.echo(f"  {progress}", err=as_json),
    )
    if as_json:
        click.echo(json.dumps(response))
    if response.get("unreplicated"):
        raise RequestRejectedError(
            f"{node} has no running tasks, but no other node could store {response['unreplicated']} of its results. "
            "Add a node or free memory, then drain again. If the node leaves now, these results must be recomputed."
        )
    if not as_json:
        click.echo(f"{node} is empty and cordoned. Run `mesh uncordon {node}` to use it again.")
