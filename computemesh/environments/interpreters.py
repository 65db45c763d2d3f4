"""Find the Python installations of this machine, and check what the running interpreter provides."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from computemesh.environments.compatibility import checksums_match
from computemesh.environments.distributions import Distribution, find_distributions, get_python_version
from computemesh.environments.pytorch import PyTorchBuild, get_pinned_version
from computemesh.environments.repack import list_project_files
from computemesh.models.environment import Package

_INSTALLATIONS = (
    ".local/share/uv/python/cpython-*/bin",
    ".pyenv/versions/*/bin",
    "*conda*/bin",
    "*conda*/envs/*/bin",
    "*forge*/bin",
    "*forge*/envs/*/bin",
    "micromamba/envs/*/bin",
    "AppData/Local/Programs/Python/*",
    "AppData/Roaming/uv/python/cpython-*",
)
"""Directories of interpreters that are usually not on PATH, relative to the home directory."""


@dataclass(frozen=True, slots=True)
class Interpreter:
    """A Python installation. A sandbox must be able to read `prefix`."""

    executable: str
    prefix: str


def find_interpreter(version: str) -> Interpreter | None:
    """Return an installation of a Python version such as ``3.12``. No candidate is executed."""
    if version == get_python_version():
        base = getattr(sys, "_base_executable", sys.executable)
        return Interpreter(os.path.realpath(base), os.path.realpath(sys.base_prefix))
    home = Path(os.path.expanduser("~"))  # noqa: PTH111 - Path.home raises for an unknown user
    for directory in _list_candidates(home):
        executable = Path(os.path.realpath(directory / get_executable_name(version)))
        prefix = executable.parent if sys.platform == "win32" else executable.parent.parent
        # The standard library distinguishes an installation from a launcher, such as a shim of pyenv.
        markers = (
            f"python{version.replace('.', '')}.dll",
            f"lib/python{version}/os.py",
            f"lib64/python{version}/os.py",
        )
        usable = os.access(executable, os.X_OK) and any(os.access(prefix / name, os.R_OK) for name in markers)
        if usable and not home.is_relative_to(prefix):  # A sandbox must not see the whole home directory.
            return Interpreter(str(executable), str(prefix))
    return None


def get_executable_name(version: str) -> str:
    """Return the file name of an installation's interpreter."""
    return "python.exe" if sys.platform == "win32" else f"python{version}"


def _list_candidates(home: Path) -> Iterator[Path]:
    yield from map(Path, [*os.get_exec_path(), "/usr/local/bin", "/usr/bin", "/opt/homebrew/bin"])
    for pattern in _INSTALLATIONS:
        yield from sorted(home.glob(pattern), reverse=True)


class HostEnvironment:
    """The packages of the running interpreter."""

    def __init__(self) -> None:
        self._distributions: dict[str, Distribution] = {}

    def scan(self) -> dict[str, Distribution]:
        """Return the installed distributions. Unchanged ones keep the metadata that was already read."""
        found = find_distributions([location for location in sys.path if location])
        known = self._distributions
        self._distributions = {name: known[name] if known.get(name) == item else item for name, item in found.items()}
        return self._distributions


def provides(installed: Distribution | None, package: Package, build: PyTorchBuild) -> bool:
    """Return whether an installed distribution can be used for `package`."""
    if installed is None:
        return False
    if package.wheel:
        try:
            fingerprint = installed.compute_fingerprint(list_project_files(installed).values())
        except OSError:
            return False
        return installed.version == package.version and fingerprint == package.fingerprint
    if build.backend == "auto" and installed.name == "torch" and "+cu" not in installed.version:
        return False
    version = get_pinned_version(Package(installed.name, installed.version), build)
    return (
        version == get_pinned_version(package, build)
        and not installed.is_direct
        and (not package.checksum or checksums_match(installed.checksum, package.checksum))
    )
