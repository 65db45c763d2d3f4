"""What the agent learns only after its start counts too."""

from __future__ import annotations

import datetime as dt
import socket
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner

from computemesh.models.node import HarvestState, Sample
from computemesh.node_agent.availability.controller import AvailabilityController, AvailabilityConfig, current_time
from computemesh.node_agent.availability.state_machine import Timestamp
from computemesh.node_agent.cli.commands import commands, pause, policy
from computemesh.node_agent.monitor.network import NetworkState
from computemesh.node_agent.platforms import services as service
from computemesh.node_agent.platforms.linux.x11 import is_wayland_running

UNREADABLE = Sample(0.0, ram_free=8 * 10**9, disk_free=10**11, input_age=None)


def test_a_desktop_that_starts_after_the_agent_counts_as_in_use_where_nothing_can_tell(tmp_path: Path) -> None:
    desktop = [False]
    minutes = (Timestamp(60.0 * number, dt.datetime(2026, 12, 1, tzinfo=dt.UTC)) for number in count())
    surface = AvailabilityConfig(tmp_path / "node", dedicated=False, desktop=lambda: desktop[0])
    lending = AvailabilityController(surface, lambda: next(minutes), lambda _kind, _text: None, NetworkState)
    assert lending.decide(UNREADABLE, "", evicted=True) is HarvestState.AVAILABLE
    desktop[0] = True
    assert lending.decide(UNREADABLE, "", evicted=False) is HarvestState.SUSPENDED
    assert "nothing here can tell whether somebody uses it" in lending.explain()


def test_a_wayland_desktop_is_one_while_it_runs(tmp_path: Path) -> None:
    (tmp_path / "1000").mkdir()
    (tmp_path / "1000" / "wayland-0.lock").touch()
    assert not is_wayland_running(tmp_path)
    with socket.socket(socket.AF_UNIX) as compositor:
        compositor.bind(str(tmp_path / "1000" / "wayland-0"))
        compositor.listen()
        assert is_wayland_running(tmp_path)
    assert not is_wayland_running(tmp_path), "it has ended, and left its socket behind"


@pytest.mark.parametrize(
    ("address", "wanted", "state"),
    [
        ("10.1.2.7", "london", HarvestState.AVAILABLE),
        ("10.1.2.7", "london/floor2", HarvestState.AVAILABLE),
        ("10.1.9.7", "london/floor2", HarvestState.BLOCKED_BY_POLICY),
        ("192.168.1.5", "london", HarvestState.BLOCKED_BY_POLICY),
        ("192.168.1.5", "Office", HarvestState.AVAILABLE),
        ("192.168.1.5", "192.168.0.0/16", HarvestState.AVAILABLE),
    ],
)
def test_a_machine_is_lent_at_the_sites_that_its_owner_names(tmp_path: Path, address, wanted, state) -> None:
    (tmp_path / "policy.toml").write_text(f'networks = ["{wanted}"]\n')
    here = NetworkState(frozenset({address}), frozenset({"Office"}))
    surface = AvailabilityConfig(tmp_path / "node", dedicated=False, desktop=lambda: False)
    lending = AvailabilityController(surface, current_time, lambda _kind, _text: None, lambda: here)
    lending.set_admin_rules({"sites": {"london": ["10.1.0.0/16"], "london/floor2": ["10.1.2.0/24"]}})
    assert lending.decide(UNREADABLE, "", evicted=True) is state
    again = AvailabilityController(surface, current_time, lambda _kind, _text: None, lambda: here)
    assert again.decide(UNREADABLE, "", evicted=True) is state, "with the driver away too"


def test_what_a_changed_policy_allows_is_lent_at_once(tmp_path: Path) -> None:
    """The owner waits for no dwell time, and a machine that is busy by the old ceiling is not held to it."""
    surface = AvailabilityConfig(tmp_path / "node", dedicated=False, desktop=lambda: False)
    lending = AvailabilityController(surface, current_time, lambda _kind, _text: None, NetworkState)
    on_battery = replace(UNREADABLE, battery=50.0, charging=False)
    assert lending.decide(on_battery, "", evicted=True) is HarvestState.BLOCKED_BY_POLICY
    lending.file.write_text('min-battery = "51 %"\n')
    assert lending.decide(on_battery, "", evicted=True) is HarvestState.BLOCKED_BY_POLICY
    lending.file.write_text('min-battery = "49 %"\n')
    assert lending.decide(on_battery, "", evicted=True) is HarvestState.AVAILABLE


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["2x"], "Invalid duration '2x'. Use a duration such as '5 min'"),
        (["0", "s"], "above 0"),
        (["a", "while"], "'a while'"),
    ],
)
def test_a_pause_that_cannot_be_understood_is_none(tmp_path: Path, words: list[str], says: str) -> None:
    refused = CliRunner().invoke(pause, [*words, "--home", str(tmp_path)])
    assert refused.exit_code == 2
    assert says in " ".join(refused.output.split())


def test_an_administrator_checks_a_file_before_it_counts(tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text('[default]\nidle-after = "10 min"\n\n[ceiling]\nmin-battery = "70 %"\ncpu = "50 %"\n')
    assert CliRunner().invoke(policy, ["check", str(file)]).output == (
        f"{file} is good, as an administrator's: 1 in [default], 2 in [ceiling].\n"
    )
    file.write_text('[ceiling]\nmin-battery = "170 %"\n')
    refused = CliRunner().invoke(policy, ["check", str(file)])
    assert f"{file}, line 2: Invalid value '170 %' for min-battery" in str(refused.exception)


@pytest.mark.parametrize("words", [["leave"], ["policy", "set", "idle-after", "1 min"], ["policy", "show"]])
def test_who_sits_at_a_machine_that_the_system_lends_is_told_how_to_speak_with_its_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    (tmp_path / service.UNIT).touch()
    monkeypatch.setattr(service, "SYSTEM_UNITS", tmp_path)
    monkeypatch.setattr(service, "is_root", lambda: False)
    refused = CliRunner().invoke(commands, [*words, "--home", str(tmp_path / "home")])
    assert "put `sudo` before the command" in str(refused.exception)
    assert not (tmp_path / "home" / "policy.toml").exists(), "a policy that no agent reads"
