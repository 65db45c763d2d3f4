"""The command `mesh doctor`: whether running tasks can move to and from this machine, why not, and what to do.

Imports only click at the top: ``mesh --help`` loads this module.
"""

from __future__ import annotations

import click


@click.command()
@click.option("--install", "wanted", is_flag=True, help="Bring CRIU, which moves them, where it is missing or too old.")
@click.option("--enable-migration", "enable", is_flag=True, help="Install the migration service. Requires root.")
@click.option("--for", "users", multiple=True, help="For whom; may be repeated.  [default: who calls sudo]")
@click.option("--key", default="", help="That of the machines to exchange tasks with, as the first one printed it.")
@click.option("--disable-migration", "disable", is_flag=True, help="Remove the migration service. Requires root.")
def doctor(wanted: bool, enable: bool, users: tuple[str, ...], key: str, disable: bool) -> None:
    """Say whether running tasks can move to and from this machine, by moving one to itself.

    The exit status is 1 where they cannot. All else that ComputeMesh does works without it.
    """
    from computemesh.node_agent.migration import MigrationError

    try:
        if enable or disable:
            _change(enable, users, key)
        else:
            _prove(wanted)
    except MigrationError as error:
        what = "That did not work" if enable or disable else "Running tasks cannot move to or from this machine"
        click.echo(f"{what}: {error}.")
        raise SystemExit(1) from None


def _change(enable: bool, users: tuple[str, ...], key: str) -> None:
    """Install or remove the migration service."""
    import os
    import sys

    from computemesh.node_agent.migration import MigrationError

    if sys.platform != "linux" or os.geteuid() != 0:
        raise MigrationError("only root can do that, on Linux: put `sudo` before the command")
    from computemesh.node_agent.migration.helper.install import install_service, uninstall_service

    if not enable:
        uninstall_service()
        click.echo("Removed the migration service.")
        return
    caller = os.environ.get("SUDO_USER", "")
    install_service(users or ((caller,) if caller else ()), key, click.echo)


def _prove(wanted: bool) -> None:
    import os
    import sys
    import tempfile
    from pathlib import Path

    import psutil

    from computemesh.node_agent.migration import MigrationError

    # The modules below import fcntl and other modules that Windows lacks.
    if sys.platform != "linux":
        raise MigrationError("only Linux can save running processes")
    from computemesh.node_agent.migration import self_test
    from computemesh.node_agent.migration.criu import install as criu_install
    from computemesh.node_agent.migration.postcopy import session as postcopy
    from computemesh.node_agent.resources.sandbox import select_sandbox

    with tempfile.TemporaryDirectory(prefix="computemesh-doctor-") as home:
        sandbox = select_sandbox(Path(home), psutil.virtual_memory().total // 2)
        try:
            found = self_test.run(sandbox, refresh=True)
        except MigrationError:
            if not wanted or not self_test.can_install_criu():
                raise
            criu_install.install(echo=click.echo)
            found = self_test.run(sandbox, refresh=True)
    click.echo(
        f"Running tasks can move to and from this machine, by CRIU {found.criu_version}: a small process was saved in "
        f"{found.dump_seconds:.2f} s and made anew in {found.restore_seconds:.2f} s, as user {found.task_uid}."
        + (f" {found.gpu_support}" if found.gpu_support else "")
    )
    if os.geteuid() == 0:
        click.echo(postcopy.check_pipe_limit(wanted))
