"""Tests for the owner's commands on a machine without an agent."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from computemesh.exceptions import AgentNotRunningError, ConfigurationError
from computemesh.node_agent.cli import join
from computemesh.node_agent.cli.commands import status
from computemesh.node_agent.cli.doctor import doctor


@pytest.mark.parametrize(("role", "logged_in"), [("user", True), ("admin", True), ("node", False)])
def test_status_suggests_nodes_if_logged_in(tmp_path: Path, role: str, logged_in: bool) -> None:
    (tmp_path / role).mkdir()
    (tmp_path / role / "identity.json").touch()
    error = CliRunner().invoke(status, ["--home", str(tmp_path)]).exception
    assert isinstance(error, AgentNotRunningError)
    assert "`mesh join`" in str(error)
    assert ("`mesh nodes`" in str(error)) is logged_in


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--install --enable-migration --key invalid", "only one of"),
        ("--enable-migration --disable-migration --key invalid", "only one of"),
        ("--for alice", "require --enable-migration"),
    ],
)
def test_doctor_rejects_unused_options(arguments: str, message: str) -> None:
    result = CliRunner().invoke(doctor, arguments)
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.parametrize(
    ("invalid", "message"),
    [({"memory": "lots"}, "lots"), ({"ca": ""}, "needs --ca"), ({"ollama_url": "ftp://x"}, "--ollama-url")],
)
def test_invalid_join_keeps_service(tmp_path, monkeypatch, invalid, message):
    monkeypatch.setattr(join, "get_default_service", lambda _home: (None, None))
    monkeypatch.setattr(join, "uninstall", lambda _definition: pytest.fail("The service was uninstalled."))
    options = join.JoinOptions("driver", "token", "ca", "desk", None, None, "", "", "", (), False)
    with pytest.raises(ConfigurationError, match=message):
        join.join_as_service(replace(options, **invalid), tmp_path)


def test_ollama_url_is_saved(tmp_path):
    file, options = tmp_path / "options.json", join.JoinOptions("", "", "", "", None, None, "", "", "", (), False)
    for given, expected in (("localhost:1", "localhost:1"), ("", "localhost:1"), ("none", ""), ("", "")):
        merged = join.merge_saved_options(replace(options, ollama_url=given), file)
        join.save_options(merged, file)
        assert join.select_ollama_server(merged.ollama_url) == expected
