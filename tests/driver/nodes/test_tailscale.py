"""``mesh up --tailscale``, with a fake command that prints the documented ``ipnstate.Status`` format."""

from __future__ import annotations

import datetime
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from computemesh.cli import mesh
from computemesh.driver import app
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
def set_status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that sets the output of ``tailscale status --json``."""
    command = tmp_path / "bin" / "tailscale"
    command.parent.mkdir()
    monkeypatch.setenv("PATH", str(command.parent), prepend=":")

    def write_status(**changes: Any) -> None:
        (tmp_path / "status.json").write_text(json.dumps({**STATUS, **changes}))
        command.write_text(f'#!/bin/sh\n[ "$*" = "status --json" ] && cat {tmp_path}/status.json\n')
        command.chmod(0o755)

    return write_status


def run_up(monkeypatch: pytest.MonkeyPatch, home: Path, *options: str) -> tuple[ListenConfig | None, str]:
    """Return the listen configuration and output of ``mesh up``, without starting a driver."""
    configs: list[ListenConfig] = []
    monkeypatch.setattr(app, "run", lambda listen, *callbacks: configs.append(listen))
    result = CliRunner().invoke(mesh, ["up", "--home", str(home), *options])
    return (configs[0] if configs else None), result.output


def test_listens_on_tailscale_address(set_status, monkeypatch, tmp_path):
    set_status()
    listen, _ = run_up(monkeypatch, tmp_path / "home", "--tailscale")
    assert listen is not None
    assert listen.host == "100.64.0.5"
    driver = create_driver(listen, datetime.datetime.now(datetime.UTC))
    token = driver.auth.create_token(app.Role.NODE, 60, 1, "", (), ())
    assert token["address"] == "desk.tail1234.ts.net:8790"
    app.save_listen_config(listen)
    assert load_listen_config(tmp_path / "home") == listen, "the setting persists"
    other, _ = run_up(monkeypatch, tmp_path / "home", "--host", "10.0.0.5")
    assert other is not None
    assert (other.host, other.name) == ("10.0.0.5", "")


def test_address_used_without_magic_dns(set_status, monkeypatch, tmp_path):
    set_status(CurrentTailnet=None)
    listen, _ = run_up(monkeypatch, tmp_path / "home", "--tailscale")
    assert listen is not None
    assert listen.name == "100.64.0.5"


def test_tailscale_not_connected(set_status, monkeypatch, tmp_path):
    set_status(BackendState="NeedsLogin")
    listen, output = run_up(monkeypatch, tmp_path / "home", "--tailscale")
    assert listen is None
    assert "NeedsLogin. Run `tailscale up`" in output
