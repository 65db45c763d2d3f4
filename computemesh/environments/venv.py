"""Create virtual environments with pip, even if the system Python lacks ensurepip.

This module must not import third-party packages: ``bootstrap.py`` and the install script run it before they exist.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from computemesh.exceptions import ConfigurationError


def get_interpreter(environment: Path) -> Path:
    """Return the path of a virtual environment's Python executable."""
    return environment / "Scripts" / "python.exe" if os.name == "nt" else environment / "bin" / "python"


def has_pip(python: Path) -> bool:
    """Return whether the interpreter exists and can run pip."""
    return python.exists() and _run_quietly(str(python), "-m", "pip", "--version")


def create_environment(directory: Path, log: Callable[[str], None] = lambda text: None) -> Path:
    """Replace `directory` with a new virtual environment and return its interpreter.

    `log` receives a message before each slow step.

    Raises
    ------
    ConfigurationError
        If the environment cannot be created or pip is unavailable.
    """
    python = get_interpreter(directory)
    shutil.rmtree(directory, ignore_errors=True)
    if find_spec("ensurepip"):  # Debian packages it separately.
        if _run_quietly(sys.executable, "-m", "venv", str(directory)) and has_pip(python):
            return python
        shutil.rmtree(directory, ignore_errors=True)
    if not _run_quietly(sys.executable, "-m", "venv", "--without-pip", str(directory)):
        raise ConfigurationError(f"`{sys.executable} -m venv {directory}` failed. Run it to see the cause.")
    if _install_system_pip(python) or _install_debian_pip(python, log):
        return python
    raise ConfigurationError(
        "Cannot install pip: this Python has no ensurepip module, and no other pip was found.\n"
        "On Debian or Ubuntu, run: sudo apt-get install python3-venv"
    )


def _run_quietly(*command: str, directory: str | None = None) -> bool:
    return subprocess.call(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0


def _install_system_pip(python: Path) -> bool:
    """Install pip into the environment with another pip on this machine."""
    candidates = [[sys.executable, "-m", "pip"], *([path] for path in map(shutil.which, ("pip3", "pip")) if path)]
    return any(
        _run_quietly(*pip, "--python", str(python), "install", "--quiet", "pip") and has_pip(python)
        for pip in candidates
    )


def _install_debian_pip(python: Path, log: Callable[[str], None]) -> bool:
    """Install pip from Debian's package. Temporary apt state directories avoid the need for root."""
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        return False
    log("This Python has no pip. Downloading Debian's pip package for this environment only.")
    with tempfile.TemporaryDirectory() as directory:
        for part in ("lists/partial", "cache/archives/partial"):
            Path(directory, part).mkdir(parents=True)
        apt_options = ["-o", f"Dir::State::lists={directory}/lists", "-o", f"Dir::Cache={directory}/cache"]
        apt_options += ["-o", "APT::Sandbox::User=root"]  # The default user, _apt, cannot enter this directory.
        if not _run_quietly("apt-get", "download", "python3-pip-whl", directory=directory):
            _run_quietly("apt-get", *apt_options, "update", directory=directory)
            _run_quietly("apt-get", *apt_options, "download", "python3-pip-whl", directory=directory)
        for package in Path(directory).glob("python3-pip-whl_*.deb"):
            _run_quietly("dpkg-deb", "-x", str(package), f"{directory}/unpacked")
        for wheel in Path(directory).glob("unpacked/usr/share/python-wheels/pip-*.whl"):
            # Python can run pip directly from its wheel, which is a zip archive.
            return _run_quietly(str(python), f"{wheel}/pip", "install", "--quiet", "--no-index", str(wheel))
    return False
