"""The ``mesh drain`` command and its progress output."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from computemesh.driver.cli.connection import administer, ask
from computemesh.utils.cli_options import with_home, with_json

LOOK = 1.0
"""Seconds between two looks at how far a drain is."""


def progress_in_words(found: Mapping[str, Any]) -> str:
    """Return how far a drain is."""
    from computemesh.placement.filters import format_size

    running, left = found["running"], found["left"]
    tasks = f"{running} task{'s' * (running != 1)} to end or move"
    results = f"{left} result{'s' * (left != 1)} ({format_size(found['bytes'])}) to copy"
    return f"{tasks}, {results}"


def wait_and_tell(act: Callable[[], Any], look: Callable[[], str], tell: Callable[[str], None]) -> Any:
    """Return what `act` returns, or raise what it raises; meanwhile tell what `look` says whenever that differs."""
    from computemesh.exceptions import DriverError

    ended, outcome = threading.Event(), dict[str, Any]()

    def run() -> None:
        try:
            outcome["answer"] = act()
        except BaseException as error:  # to be raised where somebody waits for it
            outcome["error"] = error
        ended.set()

    # A daemon, so that Ctrl-C ends the showing at once.
    threading.Thread(target=run, name="drain", daemon=True).start()
    said = ""
    while not ended.wait(LOOK):
        try:
            news = look()
        except DriverError:
            continue  # the drain's own answer says what is wrong
        if news != said:
            tell(news)
            said = news
    if "error" in outcome:
        raise outcome["error"]
    return outcome["answer"]


@click.command("drain")
@click.argument("node")
@click.option(
    "--timeout",
    type=click.FloatRange(1, 3600),
    default=600,
    show_default=True,
    help="Seconds that it may take at most.",
)
@with_json
@with_home
def command(node: str, timeout: float, as_json: bool, home: Path | None) -> None:
    """Empty NODE: no more tasks, queued ones go elsewhere, results held there are copied. Waits until it is empty.

    Shows what is left meanwhile. Ctrl-C stops the showing, not the drain; `mesh uncordon NODE` undoes it.
    """
    from computemesh.exceptions import RequestRejectedError

    ask(home).get(f"/v1/nodes/{node}")  # an unknown name is said before anything else is
    client, path = administer(home), f"/v1/nodes/{node}/drain"
    click.echo(f"Draining {node}: running tasks end there or move, queued ones go elsewhere …", err=as_json)
    answer = wait_and_tell(
        lambda: client.post(path, {"timeout": timeout}, timeout=timeout + 20),
        lambda: progress_in_words(administer(home).get(path)),
        lambda news: click.echo(f"  {news}", err=as_json),
    )
    if as_json:
        click.echo(json.dumps(answer))
    if answer.get("left"):
        raise RequestRejectedError(
            f"{node} runs nothing, but {answer['left']} results are there alone since no other node could take them: "
            "let another node join or free memory, then drain again; leaving now means computing them again"
        )
    if not as_json:
        click.echo(f"{node} is empty and cordoned; `mesh uncordon {node}` gives it work again.")
