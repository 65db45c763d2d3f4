"""The agent as a service: what each system is told, that a refusal leaves nothing, and that uninstalling does."""

from __future__ import annotations

import configparser
import plistlib
import shlex
from collections.abc import Sequence
from pathlib import Path

import pytest

from computemesh.exceptions import ConfigurationError, NotConnectedError
from computemesh.node_agent.control_server import SHARED_SOCKET
from computemesh.node_agent.platforms.services import (
    ServiceDefinition,
    AgentService,
    install,
    define_service,
    get_status,
    render_unit,
    uninstall,
)


class System:
    """Notes what it is told; refuses commands that hold a word."""

    def __init__(self, refuses: str = "") -> None:
        self.told: list[str] = []
        self._refuses = refuses

    def __call__(self, command: Sequence[str]) -> tuple[int, str]:
        self.told.append(" ".join(command))
        refused = bool(self._refuses) and self._refuses in command
        return int(refused), "Failed to connect to bus" if refused else ""


def joined(tmp_path: Path) -> Path:
    home = tmp_path / "my home"
    (home / "node").mkdir(parents=True)
    (home / "node" / "identity.json").write_text("{}")
    return home


def parsed(unit: str) -> configparser.ConfigParser:
    found = configparser.ConfigParser(interpolation=None)
    found.optionxform = str  # type: ignore[assignment,method-assign]
    found.read_string(unit)
    return found


def test_a_systemd_unit_starts_this_home_and_is_delegated_its_group():
    unit = parsed(render_unit(AgentService("/opt/venv/bin/python", Path("/home/ada/50% $mine"), system=True, user="ada")))
    assert shlex.split(unit["Service"]["ExecStart"]) == [
        "/opt/venv/bin/python", "-m", "computemesh", "join", "--plain-logs", "--home", "/home/ada/50%% $$mine"
    ]  # fmt: skip
    assert unit["Service"]["Delegate"] == "yes"
    assert unit["Service"]["User"] == "ada"
    assert f"/run/{unit['Service']['RuntimeDirectory']}" == str(SHARED_SOCKET.parent)
    assert unit["Install"]["WantedBy"] == "multi-user.target"
    own = parsed(render_unit(AgentService("python", Path("/h"))))
    assert "User" not in own["Service"]
    assert own["Install"]["WantedBy"] == "default.target"


SYSTEMS = {
    "linux": ("systemctl --user daemon-reload", "systemctl --user enable --now computemesh-agent.service"),
    "darwin": ("launchctl bootstrap gui/",),
    "win32": ("schtasks /Create /TN ComputeMesh agent /TR ", "schtasks /Run"),
}


def made(platform: str, tmp_path: Path) -> tuple[AgentService, ServiceDefinition]:
    service = AgentService("/venv/bin/python", joined(tmp_path))
    return service, define_service(service, platform, tmp_path)


@pytest.mark.parametrize("platform", list(SYSTEMS))
def test_installing_tells_the_system_and_uninstalling_leaves_nothing(platform, tmp_path):
    service, manager = made(platform, tmp_path)
    before = sorted(path for path in tmp_path.rglob("*") if path.is_file())
    system = System()
    install(service, manager, system)
    assert [told.startswith(asked) for told, asked in zip(system.told, SYSTEMS[platform], strict=True)]
    assert get_status(manager, system) == "running"
    assert uninstall(manager, system)
    assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == before
    gone = System(refuses=manager.status[-1])
    assert get_status(manager, gone) == "not installed"


@pytest.mark.parametrize(("platform", "word"), [("linux", "enable"), ("darwin", "bootstrap"), ("win32", "/Run")])
def test_a_system_that_refuses_is_left_as_it_was(platform, word, tmp_path):
    service, manager = made(platform, tmp_path)
    before = sorted(path for path in tmp_path.rglob("*") if path.is_file())
    with pytest.raises(ConfigurationError, match="nothing is installed: Failed to connect to bus"):
        install(service, manager, System(refuses=word))
    assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == before


def test_a_machine_that_has_not_joined_is_told_how(tmp_path):
    service = AgentService("python", tmp_path)
    with pytest.raises(NotConnectedError, match="--install-service` joins and installs the service"):
        install(service, define_service(service, "linux", tmp_path), System())


def test_launchds_list_reads_back(tmp_path):
    service, manager = made("darwin", tmp_path)
    found = plistlib.loads(manager.content)
    assert found["ProgramArguments"] == service.command
    assert found["RunAtLoad"] is True
