"""The agent's systemd service."""

from __future__ import annotations

from pathlib import Path

from computemesh.node_agent.platforms.base import ServiceConfig, ServiceDefinition

UNIT = "computemesh-agent.service"
SYSTEM_UNITS = Path("/etc/systemd/system")


def define_service(service: ServiceConfig, user_home: Path) -> ServiceDefinition:
    """Define a system or user unit."""
    control = ("systemctl",) if service.system else ("systemctl", "--user")
    directory = SYSTEM_UNITS if service.system else user_home / ".config" / "systemd" / "user"
    return ServiceDefinition(
        file=directory / UNIT,
        content=render_unit(service).encode(),
        install=((*control, "daemon-reload"), (*control, "enable", "--now", UNIT)),
        uninstall=((*control, "disable", "--now", UNIT),),
        reload=(*control, "daemon-reload"),
        status=(*control, "is-active", UNIT),
        probe=(*control, "show-environment"),
    )


def render_unit(service: ServiceConfig) -> str:
    """Return the unit file. ``Delegate`` allows the agent to create child cgroups."""
    # The runtime directory holds `control_server.SHARED_SOCKET`.
    user = f"User={service.user}\nRuntimeDirectory=computemesh\n" if service.system else ""
    target = "multi-user.target" if service.system else "default.target"
    command = " ".join(map(_quote, service.command))
    return (
        "[Unit]\n"
        "Description=ComputeMesh node agent\n"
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


def _quote(word: str) -> str:
    """Escape a command-line argument as described in systemd.service(5)."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"' if escaped != word or " " in word else word
