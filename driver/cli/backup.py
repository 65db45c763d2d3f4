"""``mesh backup``, ``mesh restore`` and ``mesh state``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import click

from computemesh.security.credentials import home_directory
from computemesh.utils.cli_options import with_home
from computemesh.utils.formatting import format_count, format_size


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, readable=False, path_type=Path))
@with_home
def backup(file: Path, home: Path | None) -> None:
    """Back up the mesh to FILE.

    Run this on the machine of any driver. The drivers can keep running. FILE holds a snapshot of the database, the
    uploaded files and the keys of the mesh, so keep it secret. An existing FILE is replaced only by a complete backup.
    """
    from computemesh.driver.backup.create import create_backup
    from computemesh.sandbox.scheduler import check_hidden

    check_hidden(file, home_directory(home))
    with _ProgressBar() as bar:
        summary = create_backup(home_directory(home), file, bar.update)
    click.echo(f"Wrote {file} ({format_size(file.stat().st_size)}, {format_count(summary.files, 'uploaded file')}).")
    click.echo("It contains the mesh's CA key. Keep it secret, and copy it to another machine.")
    if summary.lost:
        raise click.ClickException(f"The backup can be restored, but is incomplete. {_describe_lost(summary.lost)}")


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--state", "url", default="", metavar="URL", help="An empty PostgreSQL database.  [default: SQLite]")
@click.option("--storage", default="", metavar="URL", help="An empty directory or fsspec URL.  [default: the home]")
@click.option("--revoke", "names", metavar="NAME", multiple=True, help="Revoke this node or user too. Repeatable.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_home
def restore(file: Path, url: str, storage: str, names: tuple[str, ...], yes: bool, home: Path | None) -> None:
    """Restore a mesh from the backup FILE.

    Stop all drivers of the mesh first. The home directory must not hold a mesh. The command says what is rolled back
    and who keeps their access, and asks for confirmation. Nodes and users do not have to join again.
    """
    from computemesh.driver.backup.restore import RestorePlan, restore_backup
    from computemesh.sandbox.scheduler import check_hidden

    check_hidden(file, home_directory(home))
    warn_about_passwords()

    def confirm(plan: RestorePlan) -> None:
        bar.stop()
        click.echo(plan.describe())
        if not yes:
            click.confirm("Continue?", abort=True)

    with _ProgressBar() as bar:
        restore_backup(file, home_directory(home), confirm, url, storage, names, bar.update)
    click.echo("The mesh is restored. Start the driver with `mesh up`.")


@click.group()
def state() -> None:
    """Manage the database and the file store of the mesh."""


@state.command()
@click.option("--to", required=True, metavar="URL", help="An empty PostgreSQL database, or 'sqlite'.")
@click.option(
    "--storage",
    default="",
    metavar="URL",
    help="An empty directory or fsspec URL.  [default: the current shared one, or the home with 'sqlite']",
)
@with_home
def move(to: str, storage: str, home: Path | None) -> None:
    """Move the mesh to another database or file store.

    Stop all drivers with Ctrl-C first, and run this on the machine of one. The command verifies the copy, and saves the
    new settings for `mesh up`. No driver can start on the old database afterwards. To move only the files, pass the
    current database to --to.
    """
    from computemesh.driver.backup.move import move_mesh

    warn_about_passwords()
    with _ProgressBar() as bar:
        summary = move_mesh(home_directory(home), to, storage, bar.update)
    click.echo(f"The mesh now uses the database {summary.database} and the files in {summary.storage}.")
    if summary.lost:
        click.secho(f"Warning: {_describe_lost(summary.lost)}", fg="yellow", err=True)
    if summary.obsolete:
        click.echo(f"You can delete {', '.join(summary.obsolete)}.")
    click.echo("Start the driver with `mesh up`.")


def warn_about_passwords(advice: str = "Put it in ~/.pgpass or in the file store's own configuration") -> None:
    """Warn if the command line has a password. Schedulers can read command lines, unless bubblewrap hides them."""
    from computemesh.driver.state.secret_files import has_password

    if any(map(has_password, sys.argv)):
        text = f"Other accounts, and possibly users' schedulers, can read the password in this command line. {advice}."
        click.secho(f"Warning: {text}", fg="yellow", err=True)


def _describe_lost(names: Sequence[str]) -> str:
    return f"The file store has lost {format_count(len(names), 'file')}, such as {names[0]}. Check its disks."


class _ProgressBar:
    """Shows the current stage on a terminal. It starts with the first update."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.progress import Progress

        console = Console(stderr=True)
        self._progress = Progress(console=console, transient=True, disable=not console.is_terminal)
        self._task, self._stage = self._progress.add_task(""), ""

    def update(self, stage: str, done: int, total: int) -> None:
        if stage != self._stage:
            self._stage = stage
            self._progress.reset(self._task, description=stage)
            self._progress.start()
        self._progress.update(self._task, completed=done, total=total)

    def stop(self) -> None:
        if self._stage and not self._progress.disable:
            self._progress.stop()
        self._stage = ""

    def __enter__(self) -> _ProgressBar:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
