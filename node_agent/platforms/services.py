"""Installs the agent as a service with systemd, launchd or the Windows Task Scheduler."""

from __future__ import annotations

import getpass
import sys
from pathlib import Path

from computemesh.exceptions import ConfigurationError, NotConnectedError
from computemesh.node_agent.deploy.install import current_installation, is_root
from computemesh.node_agent.platforms import macos, windows
from computemesh.node_agent.platforms.base import ServiceConfig
from computemesh.node_agent.platforms.linux import systemd
from computemesh.utils import services
from computemesh.utils.services import CommandRunner, ServiceDefinition, install_definition, run_command


def define_service(service: ServiceConfig, platform: str, user_home: Path) -> ServiceDefinition:
    """Return the service definition for a value of `sys.platform`."""
    backends = {"win32": windows.define_service, "darwin": macos.define_service}
    return backends.get(platform, systemd.define_service)(service, user_home)


def install(service: ServiceConfig, definition: ServiceDefinition, execute: CommandRunner = run_command) -> None:
    """Install and start the service.

    Raises
    ------
    NotConnectedError
        If this machine has not joined a mesh.
    ConfigurationError
        If a step fails. The installation is rolled back.
    """
    if not (service.home / "node" / "identity.json").exists():
        raise NotConnectedError(
            f"This machine has not joined a mesh (no credentials in {service.home}). "
            "`mesh join HOST --token … --ca … --install-service` joins and installs the service."
        )
    alternative = "run `sudo mesh service install --system`. Without systemd, run `mesh join` in a terminal."
    install_definition(definition, alternative, execute)


def get_service(home: Path, *, system: bool) -> tuple[ServiceConfig, ServiceDefinition]:
    """Return the service for this interpreter and `home`, and its definition on this platform."""
    if system and sys.platform != "linux":
        raise ConfigurationError("--system requires Linux with systemd. Omit it to install a per-user service.")
    installation = current_installation()
    launcher = str(installation.command) if installation is not None else ""
    service = ServiceConfig(sys.executable, home, system, getpass.getuser() if system else "", launcher)
    return service, define_service(service, sys.platform, Path.home())


def get_default_service(home: Path, execute: CommandRunner = run_command) -> tuple[ServiceConfig, ServiceDefinition]:
    """Return a system-wide service for root on Linux, otherwise a per-user service.

    Raises
    ------
    ConfigurationError
        If no service manager is available to this user.
    """
    service, definition = get_service(home, system=is_root() and sys.platform == "linux")
    code, output = execute(definition.probe) if definition.probe else (0, "")
    if code:
        raise ConfigurationError(
            f"No service manager is available ({output.splitlines()[0] if output else definition.probe[0]}). "
            "To run the agent in the foreground, pass --no-service to the installer or omit --install-service."
        )
    return service, definition


def uses_system_agent(home: Path) -> bool:
    """Return whether a system-wide agent is installed and this non-root user has no agent in `home`."""
    unit = services.SYSTEM_UNITS / systemd.UNIT
    return not is_root() and not (home / "node" / "identity.json").exists() and unit.exists()


def require_user_agent(home: Path) -> Path:
    """Return `home`, or raise `ConfigurationError` if the only agent is the system-wide one."""
    if uses_system_agent(home):
        raise ConfigurationError("The agent on this machine is a system service. Run the command with `sudo`.")
    return home


def list_services(home: Path) -> list[ServiceDefinition]:
    """Return the definitions of all services that this user could have installed."""
    scopes = (False, True) if is_root() and sys.platform == "linux" else (False,)
    return [get_service(home, system=system)[1] for system in scopes]
