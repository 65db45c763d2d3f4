"""The agent's systemd service."""

from __future__ import annotations

from pathlib import Path

from computemesh.node_agent.platforms.base import ServiceConfig
from computemesh.utils.services import ServiceDefinition, define_unit, format_unit_command

UNIT = "computemesh-agent.service"


def define_service(service: ServiceConfig, user_home: Path) -> ServiceDefinition:
    """Define a system or user unit."""
    return define_unit(UNIT, render_unit(service), service.system, user_home)


def render_unit(service: ServiceConfig) -> str:
    """Return the unit file. ``Delegate`` allows the agent to create child cgroups."""
    # The runtime directory holds `control_server.SHARED_SOCKET`.
    user = f"User={service.user}\nRuntimeDirectory=computemesh\n" if service.system else ""
    target = "multi-user.target" if service.system else "default.target"
    command = format_unit_command(service.command)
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
