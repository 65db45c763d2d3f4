"""Versions beside one another, one command that starts the chosen one, and agents that are not ours to upgrade."""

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


def environment(installation: Installation, version: str) -> Path:
    """Make what stands in for an environment: its `mesh` says which version it is."""
    folder = installation.directory / version
    (folder / "bin").mkdir(parents=True)
    for program in ("mesh", "pip"):
        (folder / "bin" / program).write_text(f'#!/bin/sh\necho "{version} $1"\n')
        (folder / "bin" / program).chmod(0o755)
    (folder / COMPLETE_MARKER).touch()
    return folder


def test_one_command_starts_the_chosen_version(tmp_path):
    installation = Installation(tmp_path / "it's here")
    old, new = environment(installation, "0.1.0"), environment(installation, "0.2.0")
    for chosen in (old, new, old):
        installation.activate(chosen)
        said = subprocess.run([installation.command, "a b"], capture_output=True, text=True, check=True).stdout
        assert said == f"{chosen.name} a b\n"
    installation.prune(old)
    assert not new.exists()


def test_the_link_is_ours_or_left_alone(tmp_path):
    installation, commands = Installation(tmp_path / "ours"), tmp_path / "bin"
    installation.activate(environment(installation, "0.1.0"))
    assert installation.create_symlink(commands)
    assert installation.create_symlink(commands)
    installation.remove(commands)
    assert list(commands.iterdir()) == []
    assert not installation.directory.exists()
    (commands / "mesh").write_text("of somebody else")
    assert not installation.create_symlink(commands)
    installation.directory.mkdir()
    installation.remove(commands)
    assert (commands / "mesh").read_text() == "of somebody else"


def test_what_tasks_need_comes_along_and_nothing_else():
    before = ["numpy==2.1.0", "Zope.interface==7.0", "distributed==2026.3.0", "own @ file:///srv/own.whl"]
    now = ["distributed==2026.8.0", "zope-interface==7.1"]
    assert find_missing(before, now) == ["numpy==2.1.0", "own @ file:///srv/own.whl"]


@pytest.mark.parametrize(
    ("environ", "root", "expected"),
    [
        ({"HOME": "/home/ada"}, False, ("/home/ada/.local/share/computemesh", "/home/ada/.local/bin")),
        ({"HOME": "/home/ada", "XDG_DATA_HOME": "/d"}, False, ("/d/computemesh", "/home/ada/.local/bin")),
        ({"HOME": "/root"}, True, ("/opt/computemesh", "/usr/local/bin")),
        ({"HOME": "/root", "COMPUTEMESH_INSTALLATION": "/x"}, True, ("/x", None)),
    ],
)
def test_where_it_is_installed(environ, root, expected):
    assert get_install_paths(environ, root) == (Path(expected[0]), Path(expected[1]) if expected[1] else None)


async def test_an_owner_may_keep_upgrades_to_himself():
    said: list[str] = []
    with dask.config.set({"computemesh.agent.upgrade": False}):
        upgrading = AgentUpgrader(None, False, ProcessAccounting(), lambda _, text: said.append(text))
        await upgrading.prepare(PrepareUpgrade(wheel="computemesh-0.2.0-py3-none-any.whl", digest=""))
    assert said == ["its owner upgrades it: computemesh.agent.upgrade is false there"]


async def test_an_agent_in_somebody_elses_environment_declines_in_a_sentence():
    said: list[tuple[str, str]] = []
    upgrading = AgentUpgrader(None, False, ProcessAccounting(), lambda kind, text: said.append((kind, text)))
    await upgrading.prepare(PrepareUpgrade(wheel="computemesh-0.2.0-py3-none-any.whl", digest=""))
    ((kind, text),) = said
    assert kind == "upgrade-declined"
    assert f"it runs from {sys.prefix}, which the driver's install script did not make" in text
    assert not upgrading.apply(), "nothing was made ready"


@pytest.mark.parametrize(
    ("code", "patience", "says"),
    [
        ("pass", 30, ""),
        ("import sys; sys.exit('Error: no such option')", 30, "it ended with code 1: Error: no such option"),
        ("import time; time.sleep(60)", 0.5, "the driver had not welcomed it after 0.5 s"),
    ],
)
def test_a_trial_says_why_it_failed(code, patience, says):
    assert run_self_test([sys.executable, "-c", code], patience) == says
