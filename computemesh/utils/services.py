"""Installs and removes background services. The agent and the driver each define their own."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from computemesh.exceptions import ConfigurationError

SYSTEM_UNITS = Path("/etc/systemd/system")
DRIVER_UNIT = "computemesh-driver.service"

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


@dataclass(frozen=True, slots=True)
class ServiceDefinition:
    """The commands and the configuration file that manage a service."""

    install: tuple[tuple[str, ...], ...]
    uninstall: tuple[tuple[str, ...], ...]
    status: tuple[str, ...]
    file: Path | None = None
    content: bytes = b""
    reload: tuple[str, ...] = ()
    """Runs after the file is removed."""
    probe: tuple[str, ...] = ()
    """Succeeds if the service manager is available."""


def install_definition(definition: ServiceDefinition, alternative: str, execute: CommandRunner = run_command) -> None:
    """Install and start a service. `alternative` ends the advice for a user without a systemd session.

    Raises
    ------
    ConfigurationError
        If a step fails. The installation is rolled back.
    """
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
                    f"or {alternative}"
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


def define_unit(name: str, content: str, system: bool, user_home: Path) -> ServiceDefinition:
    """Define a system or user unit of systemd."""
    control = ("systemctl",) if system else ("systemctl", "--user")
    directory = SYSTEM_UNITS if system else user_home / ".config" / "systemd" / "user"
    return ServiceDefinition(
        file=directory / name,
        content=content.encode(),
        install=((*control, "daemon-reload"), (*control, "enable", "--now", name)),
        uninstall=((*control, "disable", "--now", name),),
        reload=(*control, "daemon-reload"),
        status=(*control, "is-active", name),
        probe=(*control, "show-environment"),
    )


def define_driver_unit(content: str = "") -> ServiceDefinition:
    """Define the driver's unit, which is system-wide for root. Only an installation needs the `content`."""
    if os.name == "nt":
        raise ConfigurationError("The driver does not run on Windows, so it has no service here.")
    return define_unit(DRIVER_UNIT, content, os.geteuid() == 0, Path.home())


def format_unit_command(command: Iterable[str]) -> str:
    """Return the value of ``ExecStart`` for a command."""
    return " ".join(map(_quote, command))


def _quote(word: str) -> str:
    """Escape a command-line argument as described in systemd.service(5)."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"' if escaped != word or " " in word else word
