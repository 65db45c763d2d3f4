"""A driver in Tailscale's network. There is no Tailscale here: a command of its name prints a status of the
documented shape (ipnstate.Status)."""

from __future__ import annotations

import datetime
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from computemesh.cli import mesh
from computemesh.driver import app as serving
from computemesh.driver.app import ListenConfig, create_driver, load_listen_config

STATUS: dict[str, Any] = {
    "Version": "1.80.2-t0123456789-gabcdef012",
    "TUN": True,
    "BackendState": "Running",
    "HaveNodeKey": True,
    "AuthURL": "",
    "TailscaleIPs": ["100.64.0.5", "fd7a:115c:a1e0::5"],
    "Self": {
        "ID": "nTest1CNTRL",
        "PublicKey": "nodekey:00",
        "HostName": "desk",
        "DNSName": "desk.tail1234.ts.net.",
        "OS": "linux",
        "UserID": 1,
        "TailscaleIPs": ["100.64.0.5", "fd7a:115c:a1e0::5"],
        "Addrs": None,
        "Online": True,
    },
    "Health": [],
    "MagicDNSSuffix": "tail1234.ts.net",
    "CurrentTailnet": {"Name": "example.com", "MagicDNSSuffix": "tail1234.ts.net", "MagicDNSEnabled": True},
    "CertDomains": None,
    "Peer": None,
    "User": {"1": {"ID": 1, "LoginName": "ada@example.com", "DisplayName": "Ada"}},
}


@pytest.fixture
def says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Let `tailscale status --json` print what the test says."""
    command = tmp_path / "bin" / "tailscale"
    command.parent.mkdir()
    monkeypatch.setenv("PATH", str(command.parent), prepend=":")

    def say(**changes: Any) -> None:
        (tmp_path / "status.json").write_text(json.dumps({**STATUS, **changes}))
        command.write_text(f'#!/bin/sh\n[ "$*" = "status --json" ] && cat {tmp_path}/status.json\n')
        command.chmod(0o755)

    return say


def started(monkeypatch: pytest.MonkeyPatch, home: Path, *options: str) -> tuple[ListenConfig | None, str]:
    """Return where `mesh up` would serve, and what it printed."""
    places: list[ListenConfig] = []
    monkeypatch.setattr(serving, "run", lambda place, ready: places.append(place))
    ran = CliRunner().invoke(mesh, ["up", "--home", str(home), *options])
    return (places[0] if places else None), ran.output


def test_a_driver_listens_in_tailscales_network_and_is_told_by_its_name_there(says, monkeypatch, tmp_path):
    says()
    place, _ = started(monkeypatch, tmp_path / "home", "--tailscale")
    assert place is not None
    assert place.host == "100.64.0.5"
    driver = create_driver(place, datetime.datetime.now(datetime.UTC))
    made = driver.auth.create_token(serving.Role.NODE, 60, 1, "", (), ())
    assert made["address"] == "desk.tail1234.ts.net:8790"
    serving.save_listen_config(place)
    assert load_listen_config(tmp_path / "home") == place, "the next start is the same without the option"
    other, _ = started(monkeypatch, tmp_path / "home", "--host", "10.0.0.5")
    assert other is not None
    assert (other.host, other.name) == ("10.0.0.5", "")


def test_without_names_the_address_is_told(says, monkeypatch, tmp_path):
    says(CurrentTailnet=None)
    place, _ = started(monkeypatch, tmp_path / "home", "--tailscale")
    assert place is not None
    assert place.name == "100.64.0.5"


def test_a_machine_that_is_not_connected_to_tailscale_says_so(says, monkeypatch, tmp_path):
    says(BackendState="NeedsLogin")
    place, printed = started(monkeypatch, tmp_path / "home", "--tailscale")
    assert place is None
    assert "NeedsLogin. Run `tailscale up`" in printed
