"""Installing and removing the agent service on each platform."""

from __future__ import annotations

import configparser
import plistlib
import shlex
from collections.abc import Sequence
from pathlib import Path

import pytest

from computemesh.exceptions import ConfigurationError, NotConnectedError
from computemesh.node_agent.control_server import SHARED_SOCKET
from computemesh.node_agent.platforms.base import ServiceConfig
from computemesh.node_agent.platforms.linux.systemd import render_unit
from computemesh.node_agent.platforms.services import define_service, install
from computemesh.utils.services import ServiceDefinition, get_status, uninstall


class FakeRunner:
    """Records commands, and fails those that contain the argument `fail_on`."""

    def __init__(self, fail_on: str = "") -> None:
        self.commands: list[str] = []
        self._fail_on = fail_on

    def __call__(self, command: Sequence[str]) -> tuple[int, str]:
        self.commands.append(" ".join(command))
        failed = bool(self._fail_on) and self._fail_on in command
        return int(failed), "Failed to connect to bus" if failed else ""


def make_home(tmp_path: Path) -> Path:
    home = tmp_path / "my home"
    (home / "node").mkdir(parents=True)
    (home / "node" / "identity.json").write_text("{}")
    return home


def parse_unit(unit: str) -> configparser.ConfigParser:
    parsed = configparser.ConfigParser(interpolation=None)
    parsed.optionxform = str  # type: ignore[assignment,method-assign]
    parsed.read_string(unit)
    return parsed


def test_systemd_unit():
    unit = parse_unit(
        render_unit(ServiceConfig("/opt/venv/bin/python", Path("/home/ada/50% $mine"), system=True, user="ada"))
    )
    assert shlex.split(unit["Service"]["ExecStart"]) == [
        "/opt/venv/bin/python", "-m", "computemesh", "join", "--plain-logs", "--home", "/home/ada/50%% $$mine"
    ]  # fmt: skip
    assert unit["Service"]["Delegate"] == "yes"
    assert unit["Service"]["User"] == "ada"
    assert f"/run/{unit['Service']['RuntimeDirectory']}" == str(SHARED_SOCKET.parent)
    assert unit["Install"]["WantedBy"] == "multi-user.target"
    user_unit = parse_unit(render_unit(ServiceConfig("python", Path("/h"))))
    assert "User" not in user_unit["Service"]
    assert user_unit["Install"]["WantedBy"] == "default.target"


INSTALL_COMMANDS = {
    "linux": ("systemctl --user daemon-reload", "systemctl --user enable --now computemesh-agent.service"),
    "darwin": ("launchctl bootstrap gui/",),
    "win32": ("schtasks /Create /TN ComputeMesh agent /TR ", "schtasks /Run"),
}


def make_service(platform: str, tmp_path: Path) -> tuple[ServiceConfig, ServiceDefinition]:
    service = ServiceConfig("/venv/bin/python", make_home(tmp_path))
    return service, define_service(service, platform, tmp_path)


@pytest.mark.parametrize("platform", list(INSTALL_COMMANDS))
def test_install_and_uninstall(platform, tmp_path):
    service, definition = make_service(platform, tmp_path)
    before = sorted(path for path in tmp_path.rglob("*") if path.is_file())
    system = FakeRunner()
    install(service, definition, system)
    assert all(
        command.startswith(prefix) for command, prefix in zip(system.commands, INSTALL_COMMANDS[platform], strict=True)
    )
    assert get_status(definition, system) == "running"
    assert uninstall(definition, system)
    assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == before
    failing = FakeRunner(fail_on=definition.status[-1])
    assert get_status(definition, failing) == "not installed"


@pytest.mark.parametrize(("platform", "word"), [("linux", "enable"), ("darwin", "bootstrap"), ("win32", "/Run")])
def test_failed_install_rolls_back(platform, word, tmp_path):
    service, definition = make_service(platform, tmp_path)
    before = sorted(path for path in tmp_path.rglob("*") if path.is_file())
    with pytest.raises(ConfigurationError, match="the service was not installed: Failed to connect to bus"):
        install(service, definition, FakeRunner(fail_on=word))
    assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == before


def test_install_requires_join(tmp_path):
    service = ServiceConfig("python", tmp_path)
    with pytest.raises(NotConnectedError, match="--install-service` joins and installs the service"):
        install(service, define_service(service, "linux", tmp_path), FakeRunner())


def test_launchd_plist(tmp_path):
    service, definition = make_service("darwin", tmp_path)
    parsed = plistlib.loads(definition.content)
    assert parsed["ProgramArguments"] == service.command
    assert parsed["RunAtLoad"] is True
