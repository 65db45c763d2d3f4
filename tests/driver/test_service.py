"""Installation of the driver's service, with a recorded ``systemctl``."""

import os
import shlex
from unittest.mock import Mock

import pytest

from computemesh.driver.app import LISTEN_CONFIG_FILE, ListenConfig, load_listen_config, lock_home, save_listen_config
from computemesh.driver.cli import service
from computemesh.exceptions import ConfigurationError
from computemesh.utils import services
from tests.node_agent.platforms.test_services import parse_unit

STATE = "postgresql://mesh:hunter2@db/mesh"


class Systemd:
    """Records commands, and fails those that contain the argument `fail_on`."""

    def __init__(self, fail_on="", state="ActiveState=active\nNRestarts=0"):
        self.commands, self._fail_on, self._state = [], fail_on, state

    def __call__(self, command):
        self.commands.append(" ".join(command))
        if self._fail_on in command:
            return 1, "Failed to connect to bus"
        return 0, "Error: Port 8790 is in use." if command[0] == "journalctl" else self._state


@pytest.fixture(params=["root", "user"])
def unit(request, tmp_path, monkeypatch):
    """The path of the unit file, for each kind of account."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0 if request.param == "root" else 1000)
    monkeypatch.setattr(services, "SYSTEM_UNITS", tmp_path / "system")
    monkeypatch.setattr(service, "load_identity", Mock())
    monkeypatch.setattr(service, "DriverClient", Mock())
    return tmp_path / ("system" if request.param == "root" else ".config/systemd/user") / services.DRIVER_UNIT


@pytest.fixture
def listen(tmp_path):
    return ListenConfig(tmp_path / "my home", "", 8790, 8791, state=STATE, storage="/shared")


def test_install_and_uninstall(unit, listen):
    systemd, system = Systemd(), unit.parent.name == "system"
    service.install_service(listen, systemd)
    control = "systemctl" if system else "systemctl --user"
    assert systemd.commands[:2] == [f"{control} daemon-reload", f"{control} enable --now {unit.name}"]
    assert any("enable-linger" in command for command in systemd.commands) != system
    assert load_listen_config(listen.home) == listen
    assert "hunter2" not in unit.read_text() + "".join(systemd.commands)
    settings = parse_unit(unit.read_text())["Service"]
    assert shlex.split(settings["ExecStart"])[4:8] == ["up", "--no-token", "--home", str(listen.home)]
    assert (settings["Restart"], settings["KillMode"], "User" in settings) == ("on-failure", "process", system)

    with pytest.raises(ConfigurationError, match="already exists"):
        service.install_service(listen, systemd)
    assert services.uninstall(services.define_driver_unit(), systemd)
    assert not unit.exists()


@pytest.mark.parametrize(
    ("systemd", "message"),
    [(Systemd(fail_on="enable"), "Failed to connect"), (Systemd(state="ActiveState=active\nNRestarts=1"), "is in use")],
)
def test_failure_rolls_back(unit, listen, systemd, message):
    with pytest.raises(ConfigurationError, match=message):
        service.install_service(listen, systemd)
    assert not (listen.home / LISTEN_CONFIG_FILE).exists()
    save_listen_config(previous := ListenConfig(listen.home, "", 1, 2))
    with pytest.raises(ConfigurationError, match=message):
        service.install_service(listen, systemd)
    assert load_listen_config(listen.home) == previous
    assert not unit.exists()


def test_running_driver_is_not_replaced(unit, listen):
    with lock_home(listen.home), pytest.raises(ConfigurationError, match="A driver"):
        service.install_service(listen, Systemd())
    assert not unit.exists()


def test_dropped_variables_are_named(unit, listen, monkeypatch, capsys):
    monkeypatch.setenv("PGPASSWORD", "hunter2")
    service.install_service(listen, Systemd())
    warning = capsys.readouterr().err
    assert "PGPASSWORD" in warning
    assert "hunter2" not in warning + unit.read_text()
