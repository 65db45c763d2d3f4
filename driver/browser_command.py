"""``mesh ui``: the mesh in a browser."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from computemesh.options import with_home

from .clients import ask

if TYPE_CHECKING:
    from computemesh.identity import Identity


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

    from computemesh.identity import home_folder

    from .page_relay import serve_page

    def ready(identity: Identity, address: str) -> None:
        click.echo(f"The mesh at {identity.driver}, as {identity.name}, until Ctrl-C: {address}")
        sys.stdout.flush()
        if not no_browser:
            _open(address)

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve_page(home_folder(home), port, ready))


def _open(address: str) -> None:
    import threading
    import webbrowser

    # Some browsers hold their starter until they are closed.
    threading.Thread(target=webbrowser.open, args=(address,), daemon=True).start()
