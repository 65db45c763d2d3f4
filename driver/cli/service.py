"""Installs the driver as a systemd service, for ``mesh up --install-service``."""

from __future__ import annotations

import getpass
import os
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import click

from computemesh.driver.app import LISTEN_CONFIG_FILE, ListenConfig, lock_home, save_listen_config
from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import load_identity, write_private
from computemesh.utils.cli_options import LOG_LEVEL_VARIABLE, log_level_arguments
from computemesh.utils.errors import log_and_suppress
from computemesh.utils.services import (
    DRIVER_UNIT,
    CommandRunner,
    define_driver_unit,
    format_unit_command,
    install_definition,
    run_command,
    uninstall,
)

START_TIMEOUT = 60.0  # seconds
POLL_INTERVAL = 0.25
SETTING_PREFIXES = ("DASK_", "PG", "AWS_", "FSSPEC_", "PIP_", "UV_")
"""Environment variables that configure a driver in the foreground."""


def render_unit(home: Path, user: str) -> str:
    """Return the unit file. `user` is the account of a system-wide unit, and is empty for a per-user unit.

    The driver reads its settings from `home`, so the unit contains no secrets. It has none of systemd's sandboxing
    options: they can prevent bubblewrap from starting, and ``PrivateTmp`` would delete the schedulers' sockets.
    """
    command = [sys.executable, "-P", "-m", "computemesh", "up", "--no-token", "--home", str(home)]
    account = f"User={user}\n" if user else ""
    return f"""\
[Unit]
Description=ComputeMesh driver
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={format_unit_command([*command, *log_level_arguments()])}
{account}# `mesh down` makes the driver exit with status 0.
Restart=on-failure
RestartSec=500ms
# The router and the schedulers keep running, and the next driver takes them over.
KillMode=process
# A scheduler that runs out of memory must not stop the driver.
OOMPolicy=continue

[Install]
WantedBy={"multi-user.target" if user else "default.target"}
"""


def list_dropped_variables(names: Iterable[str]) -> list[str]:
    """Return those environment variables that affect a driver. A service does not inherit them."""
    return sorted(name for name in names if name.startswith(SETTING_PREFIXES) and name != LOG_LEVEL_VARIABLE)


def install_service(listen: ListenConfig, execute: CommandRunner = run_command) -> None:
    """Save the settings, start the service, and wait until the driver responds.

    Raises
    ------
    ConfigurationError
        If the service cannot be installed, or the driver does not start. The unit and the settings are rolled back.
    """
    system = os.geteuid() == 0
    definition = define_driver_unit(render_unit(listen.home, getpass.getuser() if system else ""))
    if definition.file is not None and definition.file.exists():
        raise ConfigurationError(
            f"{definition.file} already exists. To change the service, run `mesh service uninstall --driver` and then "
            "this command again. Running work continues."
        )
    if dropped := list_dropped_variables(os.environ):
        _warn(
            f"The service does not inherit {', '.join(dropped)}. Use configuration files instead, or add the variables "
            f"with `systemctl {'' if system else '--user '}edit {DRIVER_UNIT}`."
        )
    settings = listen.home / LISTEN_CONFIG_FILE
    with ExitStack() as undo:
        with lock_home(listen.home):
            if settings.exists():
                undo.callback(write_private, settings, settings.read_bytes())
            else:
                undo.callback(settings.unlink, missing_ok=True)
            save_listen_config(listen)
        install_definition(definition, "run this command as root. Without systemd, omit --install-service.", execute)
        undo.callback(uninstall, definition, execute)
        _wait_for_driver(listen.home, () if system else ("--user",), execute)
        undo.pop_all()
    if not system and execute(("loginctl", "--no-ask-password", "enable-linger"))[0]:
        _warn(f"The driver runs only while you are logged in. Run `sudo loginctl enable-linger {getpass.getuser()}`.")
    click.echo(f"The driver is running as the service {DRIVER_UNIT}. Files and logs: {listen.home}")
    click.echo("Run `mesh token create` to join a machine, or `mesh service uninstall --driver` to remove the service.")


def _wait_for_driver(home: Path, scope: tuple[str, ...], execute: CommandRunner) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    problem = f"did not respond within {START_TIMEOUT:g} s"
    while time.monotonic() < deadline:
        _, output = execute(("systemctl", *scope, "show", "--property=ActiveState,NRestarts", DRIVER_UNIT))
        if not {"ActiveState=active", "NRestarts=0"} <= set(output.split()):
            problem = "exited"
            break
        with log_and_suppress(ComputeMeshError, OSError):
            DriverClient(load_identity(home / "admin"), timeout=2, rediscover=False).status()
            return
        time.sleep(POLL_INTERVAL)
    _, log = execute(("journalctl", *scope, f"--unit={DRIVER_UNIT}", "--lines=10", "--output=cat", "--no-pager"))
    raise ConfigurationError(
        f"The driver {problem}, so the service was not installed. To see why, run the command without "
        f"--install-service. The service's log ends with:\n{log}"
    )


def _warn(text: str) -> None:
    click.secho(f"Warning: {text}", fg="yellow", err=True)
