"""Tests for side-by-side installations and agent upgrades."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import dask.config
import pytest

from computemesh.node_agent.deploy.install import COMPLETE_MARKER, Installation, find_missing, get_install_paths
from computemesh.node_agent.deploy.upgrade import AgentUpgrader, run_self_test
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.protocol.agent import PrepareUpgrade


def make_environment(installation: Installation, version: str) -> Path:
    """Create a fake environment whose commands print their version."""
    directory = installation.directory / version
    (directory / "bin").mkdir(parents=True)
    for program in ("mesh", "pip"):
        (directory / "bin" / program).write_text(f'#!/bin/sh\necho "{version} $1"\n')
        (directory / "bin" / program).chmod(0o755)
    (directory / COMPLETE_MARKER).touch()
    return directory


def test_launcher_runs_active_version(tmp_path):
    installation = Installation(tmp_path / "it's here")
    old, new = make_environment(installation, "0.1.0"), make_environment(installation, "0.2.0")
    for active in (old, new, old):
        installation.activate(active)
        output = subprocess.run([installation.command, "a b"], capture_output=True, text=True, check=True).stdout
        assert output == f"{active.name} a b\n"
    installation.prune(old)
    assert not new.exists()


def test_symlink_preserves_other_program(tmp_path):
    installation, commands = Installation(tmp_path / "installation"), tmp_path / "bin"
    installation.activate(make_environment(installation, "0.1.0"))
    assert installation.create_symlink(commands)
    assert installation.create_symlink(commands)
    installation.remove(commands)
    assert list(commands.iterdir()) == []
    assert not installation.directory.exists()
    (commands / "mesh").write_text("another program")
    assert not installation.create_symlink(commands)
    installation.directory.mkdir()
    installation.remove(commands)
    assert (commands / "mesh").read_text() == "another program"


def test_find_missing_packages():
    old = ["numpy==2.1.0", "Zope.interface==7.0", "distributed==2026.3.0", "own @ file:///srv/own.whl"]
    new = ["distributed==2026.8.0", "zope-interface==7.1"]
    assert find_missing(old, new) == ["numpy==2.1.0", "own @ file:///srv/own.whl"]


@pytest.mark.parametrize(
    ("environ", "root", "expected"),
    [
        ({"HOME": "/home/ada"}, False, ("/home/ada/.local/share/computemesh", "/home/ada/.local/bin")),
        ({"HOME": "/home/ada", "XDG_DATA_HOME": "/d"}, False, ("/d/computemesh", "/home/ada/.local/bin")),
        ({"HOME": "/root"}, True, ("/opt/computemesh", "/usr/local/bin")),
        ({"HOME": "/root", "COMPUTEMESH_INSTALLATION": "/x"}, True, ("/x", None)),
    ],
)
def test_install_paths(environ, root, expected):
    assert get_install_paths(environ, root) == (Path(expected[0]), Path(expected[1]) if expected[1] else None)


async def test_upgrade_disabled_by_owner():
    events: list[str] = []
    with dask.config.set({"computemesh.agent.upgrade": False}):
        upgrader = AgentUpgrader(None, False, ProcessAccounting(), lambda _, text: events.append(text))
        await upgrader.prepare(PrepareUpgrade(wheel="computemesh-0.2.0-py3-none-any.whl", digest=""))
    assert events == ["remote upgrades are disabled (computemesh.agent.upgrade is false)"]


async def test_manual_install_declines_upgrade():
    events: list[tuple[str, str]] = []
    upgrader = AgentUpgrader(None, False, ProcessAccounting(), lambda kind, text: events.append((kind, text)))
    await upgrader.prepare(PrepareUpgrade(wheel="computemesh-0.2.0-py3-none-any.whl", digest=""))
    ((kind, text),) = events
    assert kind == "upgrade-declined"
    assert f"{sys.prefix} was installed manually and must be upgraded manually" in text
    assert not upgrader.apply(), "no version was prepared"


@pytest.mark.parametrize(
    ("code", "timeout", "expected"),
    [
        ("pass", 30, ""),
        (
            "import sys; sys.exit('Error: no such option')",
            30,
            "the self-test exited with code 1: Error: no such option",
        ),
        ("import time; time.sleep(60)", 0.5, "the self-test timed out after 0.5 s"),
    ],
)
def test_self_test_failure_reason(code, timeout, expected):
    assert run_self_test([sys.executable, "-c", code], timeout) == expected
