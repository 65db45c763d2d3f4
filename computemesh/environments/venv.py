"""Makes virtual environments with pip in them, also where the system's Python comes without.

Standard library only: it runs before anything is installed, from `bootstrap.py` and from a driver's install script.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from computemesh.exceptions import ConfigurationError


def python_of(environment: Path) -> Path:
    """Return an environment's interpreter."""
    return environment / "Scripts" / "python.exe" if os.name == "nt" else environment / "bin" / "python"


def has_pip(python: Path) -> bool:
    """Return whether an interpreter is there and has pip."""
    return python.exists() and _quietly(str(python), "-m", "pip", "--version")


def make_environment(folder: Path, say: Callable[[str], None] = lambda text: None) -> Path:
    """Make a virtual environment with pip, by the first way that works here, and return its interpreter.

    `say` is told of what takes a while.

    Raises:
        ConfigurationError: no pip can be found.
    """
    python = python_of(folder)
    shutil.rmtree(folder, ignore_errors=True)
    try:
        import ensurepip  # noqa: F401 - Debian takes it out of Python

        if _quietly(sys.executable, "-m", "venv", str(folder)) and has_pip(python):
            return python
        shutil.rmtree(folder, ignore_errors=True)
    except ImportError:
        pass
    if not _quietly(sys.executable, "-m", "venv", "--without-pip", str(folder)):
        raise ConfigurationError(f"{sys.executable} cannot make a virtual environment in {folder}")
    if _pip_of_system(python) or _pip_of_debian(python, say):
        return python
    raise ConfigurationError(
        "This Python brings no pip (Debian takes it out), and none could be found on this machine.\n"
        "Install it once, for example with: sudo apt-get install python3-venv"
    )


def _quietly(*command: str, folder: str | None = None) -> bool:
    return subprocess.call(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0


def _pip_of_system(python: Path) -> bool:
    """Let a pip that is already on this machine install itself into the environment."""
    candidates = [[sys.executable, "-m", "pip"], *([found] for found in map(shutil.which, ("pip3", "pip")) if found)]
    return any(
        _quietly(*pip, "--python", str(python), "install", "--quiet", "pip") and has_pip(python) for pip in candidates
    )


def _pip_of_debian(python: Path, say: Callable[[str], None]) -> bool:
    """Download Debian's pip wheel as an ordinary user: apt with state folders of our own, dpkg-deb to unpack it."""
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        return False
    say("This Python brings no pip: fetching Debian's pip package, without installing it")
    with tempfile.TemporaryDirectory() as folder:
        for part in ("lists/partial", "cache/archives/partial"):
            Path(folder, part).mkdir(parents=True)
        own = ["-o", f"Dir::State::lists={folder}/lists", "-o", f"Dir::Cache={folder}/cache"]
        own += ["-o", "APT::Sandbox::User=root"]
        if not _quietly("apt-get", "download", "python3-pip-whl", folder=folder):
            _quietly("apt-get", *own, "update", folder=folder)
            _quietly("apt-get", *own, "download", "python3-pip-whl", folder=folder)
        for package in Path(folder).glob("python3-pip-whl_*.deb"):
            _quietly("dpkg-deb", "-x", str(package), f"{folder}/unpacked")
        for wheel in Path(folder).glob("unpacked/usr/share/python-wheels/pip-*.whl"):
            # A wheel is a zip archive, and Python runs a module from one.
            return _quietly(str(python), f"{wheel}/pip", "install", "--quiet", "--no-index", str(wheel))
    return False
