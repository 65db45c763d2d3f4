"""Installs the agent as a service with systemd, launchd or the Windows Task Scheduler."""

from __future__ import annotations

import getpass
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from computemesh.exceptions import ConfigurationError, NotConnectedError
from computemesh.node_agent.deploy.install import current_installation, is_root
from computemesh.node_agent.platforms import macos, windows
from computemesh.node_agent.platforms.base import ServiceConfig, ServiceDefinition
from computemesh.node_agent.platforms.linux import systemd

CommandRunner = Callable[[Sequence[str]], tuple[int, str]]  # The signature of `run_command`.


def run_command(command: Sequence[str]) -> tuple[int, str]:
    """Run a command, and return its exit code and output."""
    try:
        # schtasks writes in the console code page, which differs from the one that Python decodes with.
        result = subprocess.run(
            list(command), capture_output=True, text=True, errors="replace", check=False, timeout=60
        )
    except FileNotFoundError:
        return 127, f"{command[0]} is not installed"  # a shell's exit code for a missing command
    return result.returncode, (result.stdout + result.stderr).strip()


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
    if definition.file is not None:
        try:
            definition.file.parent.mkdir(parents=True, exist_ok=True)
            definition.file.write_bytes(definition.content)
        except OSError as error:
            raise ConfigurationError(f"Cannot write {definition.file}: {error.strerror}. Run this as root.") from None
    for command in definition.install:
        code, output = execute(command)
        if code:
            uninstall(definition, execute)
            message = f"`{' '.join(command)}` failed, so the service was not installed: {output or f'exit code {code}'}"
            if "--user" in command and " bus" in output:
                message += (
                    "\nA per-user service needs a systemd user session. Log in directly instead of with su or sudo, "
                    "or run `sudo mesh service install --system`. Without systemd, run `mesh join` in a terminal."
                )
            raise ConfigurationError(message)


def uninstall(definition: ServiceDefinition, execute: CommandRunner = run_command) -> bool:
    """Stop and remove the service. Return whether it was installed."""
    succeeded = [execute(command)[0] == 0 for command in definition.uninstall]
    had_file = definition.file is not None and definition.file.exists()
    if definition.file is not None and had_file:
        try:
            definition.file.unlink()
        except OSError as error:
            raise ConfigurationError(f"Cannot remove {definition.file}: {error.strerror}. Run this as root.") from None
    if definition.reload:
        execute(definition.reload)
    return had_file or any(succeeded)


def get_status(definition: ServiceDefinition, execute: CommandRunner = run_command) -> str:
    """Describe whether the service is installed and running."""
    code, output = execute(definition.status)
    installed = definition.file.exists() if definition.file is not None else code == 0
    if not installed:
        return "not installed"
    detail = output.splitlines()[0] if output else f"code {code}"
    return "running" if code == 0 else f"installed, not running ({detail})"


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
    unit = systemd.SYSTEM_UNITS / systemd.UNIT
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
