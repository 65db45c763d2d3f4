"""Logging and error reporting of the ``mesh`` command."""

import subprocess
import sys

import pytest

SCRIPT = """
import logging, pathlib
from computemesh import cli, config
from computemesh.node_agent.platforms.base import ServiceConfig

@cli.mesh.command()
def probe():
    logging.getLogger("computemesh.probe").debug("details")
    print(config.get("log-level"), *ServiceConfig("python", pathlib.Path("home")).command)

cli.main()
"""


def run_probe(*options, prelude=""):
    command = [sys.executable, "-c", prelude + SCRIPT, *options, "probe"]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("prelude", ["", "import dask"])
def test_log_level(prelude):
    result = run_probe("--log-level", "DEBUG", prelude=prelude)
    assert "DEBUG details" in result.stderr
    assert result.stdout == "debug python -m computemesh join --plain-logs --home home --log-level debug\n"


def test_default_log_level():
    result = run_probe()
    assert (result.stdout, result.stderr) == ("info python -m computemesh join --plain-logs --home home\n", "")


def test_invalid_log_level():
    result = run_probe("--log-level", "loud")
    assert result.returncode == 2
    assert "'loud' is not one of" in result.stderr


@pytest.mark.parametrize("command", ["up", "join"])
def test_unusable_home(tmp_path, command):
    home = tmp_path / "home"
    home.symlink_to(tmp_path / "missing" / "home")  # Unlike permissions, this also stops root.
    arguments = [sys.executable, "-m", "computemesh", command, "--home", str(home)]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    assert result.stderr.startswith(f"Error: Cannot access {home}")
