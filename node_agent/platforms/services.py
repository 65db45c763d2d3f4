"""Runs the agent as a service of the system: systemd, launchd, or Windows' task scheduler.

On Windows it is a task at logon and not a service: a service lives in a session of its own, from which the owner's
keyboard and mouse cannot be seen (GetLastInputInfo).
"""

from __future__ import annotations

import getpass
import os
import plistlib
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from computemesh.exceptions import ConfigurationError, NotConnectedError
from computemesh.node_agent.deploy.install import current_installation, is_root
from computemesh.utils.cli_options import log_level_arguments

UNIT = "computemesh-agent.service"
SYSTEM_UNITS = Path("/etc/systemd/system")
LABEL = "org.computemesh.agent"
TASK = "ComputeMesh agent"

CommandRunner = Callable[[Sequence[str]], tuple[int, str]]
"""Runs a command; returns its exit code and what it printed."""


@dataclass(frozen=True, slots=True)
class AgentService:
    """What is to run: the interpreter, the agent's home, and whose service it is."""

    python: str
    home: Path
    system: bool = False
    """Of the machine rather than of a user; systemd only."""
    user: str = ""
    """Whom a system's service runs as."""
    launcher: str = ""
    """The command of an installation, which starts whichever version is chosen there."""

    @property
    def command(self) -> list[str]:
        """The agent's command."""
        program = [self.launcher] if self.launcher else [self.python, "-m", "computemesh"]
        return [*program, "join", "--plain-logs", "--home", str(self.home), *log_level_arguments()]


def run_command(command: Sequence[str]) -> tuple[int, str]:
    """Run a command of the system."""
    try:
        # schtasks writes in the console code page, which differs from the one that Python decodes with.
        result = subprocess.run(list(command), capture_output=True, text=True, errors="replace", check=False, timeout=60)
    except FileNotFoundError:
        return 127, f"{command[0]} is not on this machine"
    return result.returncode, (result.stdout + result.stderr).strip()


# ---------------------------------------------------------------- what is written


def render_unit(service: AgentService) -> str:
    """Return the unit; with ``Delegate`` the agent may make control groups below its own."""
    # The folder is where everybody who uses the machine finds the agent (`control_server.SHARED_SOCKET`).
    user = f"User={service.user}\nRuntimeDirectory=computemesh\n" if service.system else ""
    target = "multi-user.target" if service.system else "default.target"
    command = " ".join(_quoted(word) for word in service.command)
    return (
        "[Unit]\n"
        "Description=ComputeMesh: lends this machine while nobody uses it\n"
        "Wants=network-online.target\n"
        "After=network-online.target\n"
        "\n"
        "[Service]\n"
        f"ExecStart={command}\n"
        f"{user}"
        "Restart=on-failure\n"
        "RestartSec=5\n"
        "Delegate=yes\n"
        "KillMode=mixed\n"
        "TimeoutStopSec=30\n"
        "NoNewPrivileges=yes\n"
        "\n"
        "[Install]\n"
        f"WantedBy={target}\n"
    )


def _quoted(word: str) -> str:
    """Return a word as systemd reads it (systemd.service(5): quotes, backslashes, ``%`` and ``$`` are special)."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"' if escaped != word or " " in word else word


def launchd_plist(service: AgentService) -> bytes:
    """Return the agent's property list (launchd.plist(5)); it runs in its owner's session."""
    return plistlib.dumps(
        {
            "Label": LABEL,
            "ProgramArguments": service.command,
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ProcessType": "Background",
            "StandardErrorPath": str(service.home / "logs" / "launchd.log"),
        }
    )


def windows_task(service: AgentService) -> list[str]:
    """Return the command that makes the task at logon."""
    words = subprocess.list2cmdline(service.command)
    return ["schtasks", "/Create", "/TN", TASK, "/TR", words, "/SC", "ONLOGON", "/RL", "LIMITED", "/F"]


# ---------------------------------------------------------------- the three systems


@dataclass(frozen=True, slots=True)
class ServiceDefinition:
    """How a system is told: the file that it reads, and the commands."""

    file: Path | None
    content: bytes
    install: tuple[tuple[str, ...], ...]
    uninstall: tuple[tuple[str, ...], ...]
    reload: tuple[str, ...]
    """After the file is gone; empty: nothing."""
    status: tuple[str, ...]
    probe: tuple[str, ...] = ()
    """Says whether the system runs services at all; empty: it always does."""


def define_service(service: AgentService, platform: str, folder: Path) -> ServiceDefinition:
    """Return how `platform` is told; `folder` is the user's home folder."""
    if platform == "win32":
        create = tuple(windows_task(service))
        return ServiceDefinition(
            None,
            b"",
            (create, ("schtasks", "/Run", "/TN", TASK)),
            (("schtasks", "/End", "/TN", TASK), ("schtasks", "/Delete", "/TN", TASK, "/F")),
            (),
            ("schtasks", "/Query", "/TN", TASK),
        )
    if platform == "darwin":
        file = folder / "Library" / "LaunchAgents" / f"{LABEL}.plist"
        domain = f"gui/{os.getuid()}"
        return ServiceDefinition(
            file,
            launchd_plist(service),
            (("launchctl", "bootstrap", domain, str(file)),),
            (("launchctl", "bootout", f"{domain}/{LABEL}"),),
            (),
            ("launchctl", "print", f"{domain}/{LABEL}"),
        )
    control = ("systemctl",) if service.system else ("systemctl", "--user")
    place = SYSTEM_UNITS if service.system else folder / ".config" / "systemd" / "user"
    return ServiceDefinition(
        place / UNIT,
        render_unit(service).encode(),
        ((*control, "daemon-reload"), (*control, "enable", "--now", UNIT)),
        ((*control, "disable", "--now", UNIT),),
        (*control, "daemon-reload"),
        (*control, "is-active", UNIT),
        (*control, "show-environment"),
    )


# ---------------------------------------------------------------- what an owner orders


def install(service: AgentService, definition: ServiceDefinition, execute: CommandRunner = run_command) -> None:
    """Write the file and start the service.

    Raises:
        NotConnectedError: this machine has not joined a mesh yet.
        ConfigurationError: the system refuses; what was written is taken back.
    """
    if not (service.home / "node" / "identity.json").exists():
        raise NotConnectedError(
            f"This machine is in no mesh yet (home {service.home}): `mesh join HOST --token … --ca … --install-service` "
            "joins and installs the service"
        )
    if definition.file is not None:
        try:
            definition.file.parent.mkdir(parents=True, exist_ok=True)
            definition.file.write_bytes(definition.content)
        except OSError as error:
            raise ConfigurationError(f"{definition.file} cannot be written ({error.strerror}): run this as root") from None
    for command in definition.install:
        code, output = execute(command)
        if code:
            uninstall(definition, execute)
            raise ConfigurationError(
                f"`{' '.join(command)}` failed, and nothing is installed: {output or f'code {code}'}"
            )


def uninstall(definition: ServiceDefinition, execute: CommandRunner = run_command) -> bool:
    """Stop the service and remove every trace of it; return whether there was one."""
    succeeded = [execute(command)[0] == 0 for command in definition.uninstall]
    had_file = definition.file is not None and definition.file.exists()
    if definition.file is not None and had_file:
        try:
            definition.file.unlink()
        except OSError as error:
            raise ConfigurationError(f"{definition.file} cannot be removed ({error.strerror}): run this as root") from None
    if definition.reload:
        execute(definition.reload)
    return had_file or any(succeeded)


def get_status(definition: ServiceDefinition, execute: CommandRunner = run_command) -> str:
    """Return how the service is, in words."""
    code, output = execute(definition.status)
    installed = definition.file.exists() if definition.file is not None else code == 0
    if not installed:
        return "not installed"
    return "running" if code == 0 else f"installed, not running ({output.splitlines()[0] if output else f'code {code}'})"


def get_service(home: Path, *, system: bool) -> tuple[AgentService, ServiceDefinition]:
    """Return the service of this interpreter and home, and how this system is told."""
    if system and sys.platform != "linux":
        raise ConfigurationError("--system is for systemd; on this system the agent runs as its owner's own")
    installation = current_installation()
    launcher = str(installation.command) if installation is not None else ""
    service = AgentService(sys.executable, home, system, getpass.getuser() if system else "", launcher)
    return service, define_service(service, sys.platform, Path.home())


def get_default_service(home: Path, execute: CommandRunner = run_command) -> tuple[AgentService, ServiceDefinition]:
    """Return the service that this user should have: root's is the machine's, where systemd runs it.

    Raises:
        ConfigurationError: this machine runs no services for this user.
    """
    service, definition = get_service(home, system=is_root() and sys.platform == "linux")
    code, output = execute(definition.probe) if definition.probe else (0, "")
    if code:
        raise ConfigurationError(
            f"This machine runs no services for you ({output.splitlines()[0] if output else definition.probe[0]}): add "
            "--no-service to the install command, or leave --install-service out, and the agent runs until you stop it"
        )
    return service, definition


def uses_system_agent(home: Path) -> bool:
    """Return whether no agent of this user's can be in `home`, and the machine's own lends it."""
    return not is_root() and not (home / "node" / "identity.json").exists() and (SYSTEM_UNITS / UNIT).exists()


def require_user_agent(home: Path) -> Path:
    """Return `home` if an agent of this user's may be there.

    Raises:
        ConfigurationError: none has joined from there, and the machine is lent by the system's, which root speaks with.
    """
    if uses_system_agent(home):
        raise ConfigurationError(
            "This machine is lent by an agent of the system's, not by one of yours: put `sudo` before the command"
        )
    return home


def list_services(home: Path) -> list[ServiceDefinition]:
    """Return how each service that this user may have installed is told."""
    scopes = (False, True) if is_root() and sys.platform == "linux" else (False,)
    return [get_service(home, system=system)[1] for system in scopes]
