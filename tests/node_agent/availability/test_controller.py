"""The availability controller and the policy commands."""

from __future__ import annotations

import datetime as dt
import socket
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner

from computemesh.models.node import HarvestState, Sample
from computemesh.node_agent.availability.controller import AvailabilityConfig, AvailabilityController, current_time
from computemesh.node_agent.availability.state_machine import Timestamp
from computemesh.node_agent.cli.commands import commands, pause, policy
from computemesh.node_agent.monitor.network import NetworkState
from computemesh.node_agent.platforms import services
from computemesh.node_agent.platforms.linux import systemd
from computemesh.node_agent.platforms.linux.x11 import is_wayland_running

NO_INPUT = Sample(0.0, ram_free=8 * 10**9, disk_free=10**11, input_age=None)


def test_late_desktop_counts_as_in_use(tmp_path: Path) -> None:
    desktop = [False]
    minutes = (Timestamp(60.0 * number, dt.datetime(2026, 12, 1, tzinfo=dt.UTC)) for number in count())
    config = AvailabilityConfig(tmp_path / "node", dedicated=False, desktop=lambda: desktop[0])
    controller = AvailabilityController(config, lambda: next(minutes), lambda _kind, _text: None, NetworkState)
    assert controller.decide(NO_INPUT, "", evicted=True) is HarvestState.AVAILABLE
    desktop[0] = True
    assert controller.decide(NO_INPUT, "", evicted=False) is HarvestState.SUSPENDED
    assert "user activity cannot be detected" in controller.explain()


def test_wayland_detection(tmp_path: Path) -> None:
    (tmp_path / "1000").mkdir()
    (tmp_path / "1000" / "wayland-0.lock").touch()
    assert not is_wayland_running(tmp_path)
    with socket.socket(socket.AF_UNIX) as compositor:
        compositor.bind(str(tmp_path / "1000" / "wayland-0"))
        compositor.listen()
        assert is_wayland_running(tmp_path)
    assert not is_wayland_running(tmp_path), "a stale socket does not count"


@pytest.mark.parametrize(
    ("address", "allowed", "state"),
    [
        ("10.1.2.7", "london", HarvestState.AVAILABLE),
        ("10.1.2.7", "london/floor2", HarvestState.AVAILABLE),
        ("10.1.9.7", "london/floor2", HarvestState.BLOCKED_BY_POLICY),
        ("192.168.1.5", "london", HarvestState.BLOCKED_BY_POLICY),
        ("192.168.1.5", "Office", HarvestState.AVAILABLE),
        ("192.168.1.5", "192.168.0.0/16", HarvestState.AVAILABLE),
    ],
)
def test_network_allowlist(tmp_path: Path, address, allowed, state) -> None:
    (tmp_path / "policy.toml").write_text(f'networks = ["{allowed}"]\n')
    network = NetworkState(frozenset({address}), frozenset({"Office"}))
    config = AvailabilityConfig(tmp_path / "node", dedicated=False, desktop=lambda: False)
    controller = AvailabilityController(config, current_time, lambda _kind, _text: None, lambda: network)
    controller.set_admin_rules({"sites": {"london": ["10.1.0.0/16"], "london/floor2": ["10.1.2.0/24"]}})
    assert controller.decide(NO_INPUT, "", evicted=True) is state
    restarted = AvailabilityController(config, current_time, lambda _kind, _text: None, lambda: network)
    assert restarted.decide(NO_INPUT, "", evicted=True) is state, "the rules persist without the driver"


def test_policy_change_applies_immediately(tmp_path: Path) -> None:
    """A condition that the new policy permits clears without a delay."""
    config = AvailabilityConfig(tmp_path / "node", dedicated=False, desktop=lambda: False)
    controller = AvailabilityController(config, current_time, lambda _kind, _text: None, NetworkState)
    on_battery = replace(NO_INPUT, battery=50.0, charging=False)
    assert controller.decide(on_battery, "", evicted=True) is HarvestState.BLOCKED_BY_POLICY
    controller.file.write_text('min-battery = "51 %"\n')
    assert controller.decide(on_battery, "", evicted=True) is HarvestState.BLOCKED_BY_POLICY
    controller.file.write_text('min-battery = "49 %"\n')
    assert controller.decide(on_battery, "", evicted=True) is HarvestState.AVAILABLE


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["2x"], "Invalid duration '2x'. Use a duration such as '5 min'"),
        (["0", "s"], "above 0"),
        (["a", "while"], "'a while'"),
    ],
)
def test_invalid_pause_duration(tmp_path: Path, arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(pause, [*arguments, "--home", str(tmp_path)])
    assert result.exit_code == 2
    assert message in " ".join(result.output.split())


def test_check_admin_policy(tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text('[default]\nidle-after = "10 min"\n\n[ceiling]\nmin-battery = "70 %"\ncpu = "50 %"\n')
    assert CliRunner().invoke(policy, ["check", str(file)]).output == (
        f"{file} is a valid administrator policy. Fields set: 1 in [default], 2 in [ceiling].\n"
    )
    file.write_text('[ceiling]\nmin-battery = "170 %"\n')
    result = CliRunner().invoke(policy, ["check", str(file)])
    assert f"{file}, line 2: Invalid value '170 %' for min-battery" in str(result.exception)


@pytest.mark.parametrize("arguments", [["leave"], ["policy", "set", "idle-after", "1 min"], ["policy", "show"]])
def test_system_agent_requires_sudo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str]) -> None:
    (tmp_path / systemd.UNIT).touch()
    monkeypatch.setattr("computemesh.utils.services.SYSTEM_UNITS", tmp_path)
    monkeypatch.setattr(services, "is_root", lambda: False)
    result = CliRunner().invoke(commands, [*arguments, "--home", str(tmp_path / "home")])
    assert "Run the command with `sudo`" in str(result.exception)
    assert not (tmp_path / "home" / "policy.toml").exists(), "no agent would read this file"
