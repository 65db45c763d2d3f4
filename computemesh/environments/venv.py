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


def get_interpreter(environment: Path) -> Path:
    """Return an environment's interpreter."""
    return environment / "Scripts" / "python.exe" if os.name == "nt" else environment / "bin" / "python"


def has_pip(python: Path) -> bool:
    """Return whether an interpreter is there and has pip."""
    return python.exists() and _run_quietly(str(python), "-m", "pip", "--version")


def create_environment(directory: Path, log: Callable[[str], None] = lambda text: None) -> Path:
    """Make a virtual environment with pip, by the first way that works here, and return its interpreter.

    `say` is told of what takes a while.

    Raises:
        ConfigurationError: no pip can be found.
    """
    python = get_interpreter(directory)
    shutil.rmtree(directory, ignore_errors=True)
    try:
        import ensurepip  # noqa: F401 - Debian takes it out of Python

        if _run_quietly(sys.executable, "-m", "venv", str(directory)) and has_pip(python):
            return python
        shutil.rmtree(directory, ignore_errors=True)
    except ImportError:
        pass
    if not _run_quietly(sys.executable, "-m", "venv", "--without-pip", str(directory)):
        raise ConfigurationError(f"{sys.executable} cannot make a virtual environment in {directory}")
    if _install_system_pip(python) or _install_debian_pip(python, log):
        return python
    raise ConfigurationError(
        "This Python brings no pip (Debian takes it out), and none could be found on this machine.\n"
        "Install it once, for example with: sudo apt-get install python3-venv"
    )


def _run_quietly(*command: str, directory: str | None = None) -> bool:
    return subprocess.call(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0


def _install_system_pip(python: Path) -> bool:
    """Let a pip that is already on this machine install itself into the environment."""
    candidates = [[sys.executable, "-m", "pip"], *([path] for path in map(shutil.which, ("pip3", "pip")) if path)]
    return any(
        _run_quietly(*pip, "--python", str(python), "install", "--quiet", "pip") and has_pip(python)
        for pip in candidates
    )


def _install_debian_pip(python: Path, log: Callable[[str], None]) -> bool:
    """Download Debian's pip wheel as an ordinary user: apt with state folders of our own, dpkg-deb to unpack it."""
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        return False
    log("This Python brings no pip: fetching Debian's pip package, without installing it")
    with tempfile.TemporaryDirectory() as directory:
        for part in ("lists/partial", "cache/archives/partial"):
            Path(directory, part).mkdir(parents=True)
        apt_options = ["-o", f"Dir::State::lists={directory}/lists", "-o", f"Dir::Cache={directory}/cache"]
        apt_options += ["-o", "APT::Sandbox::User=root"]
        if not _run_quietly("apt-get", "download", "python3-pip-whl", directory=directory):
            _run_quietly("apt-get", *apt_options, "update", directory=directory)
            _run_quietly("apt-get", *apt_options, "download", "python3-pip-whl", directory=directory)
        for package in Path(directory).glob("python3-pip-whl_*.deb"):
            _run_quietly("dpkg-deb", "-x", str(package), f"{directory}/unpacked")
        for wheel in Path(directory).glob("unpacked/usr/share/python-wheels/pip-*.whl"):
            # A wheel is a zip archive, and Python runs a module from one.
            return _run_quietly(str(python), f"{wheel}/pip", "install", "--quiet", "--no-index", str(wheel))
    return False
