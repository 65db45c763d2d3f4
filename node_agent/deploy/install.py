"""Install ComputeMesh versions side by side, each in its own virtual environment.

An installation directory contains::

    0.1.0-1f2e3d4c/    an environment, named after the version and the wheel's hash
    bin/mesh           a launcher for the active environment, also used by the service
    bin/pip            the same for pip; packages installed with it carry over to the next version

Switching versions replaces the launcher atomically. The driver's install script runs this module directly from the
wheel, before any dependency is installed. It must therefore not import third-party packages, even indirectly.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from computemesh.environments.venv import create_environment, get_interpreter
from computemesh.exceptions import ComputeMeshError, ConfigurationError

DIRECTORY_VARIABLE = "COMPUTEMESH_INSTALLATION"
"""Overrides the installation directory. No symlink to ``mesh`` is created in that case."""
POSIX = os.name != "nt"
COMPLETE_MARKER = "computemesh-is-complete"
"""File that marks a fully installed environment."""
ACTIVE_FILE = "active"
"""File that contains the name of the active environment."""


@dataclass(frozen=True, slots=True)
class Installation:
    """A directory of environments, with launchers for the active one."""

    directory: Path

    @property
    def command(self) -> Path:
        """The path of the ``mesh`` launcher."""
        return self.directory / "bin" / ("mesh" if POSIX else "mesh.cmd")

    def add(self, wheel: Path, log: Callable[[str], None] = lambda text: None) -> Path:
        """Install `wheel` into its own environment, and return the environment's path.

        Dependencies come from this machine's package index.

        Raises
        ------
        ConfigurationError
            If the installation fails or ``mesh`` does not start. A newly created environment is removed.
        """
        version = wheel.name.split("-")[1]
        environment = self.directory / f"{version}-{hashlib.sha256(wheel.read_bytes()).hexdigest()[:8]}"
        is_new = environment not in self.environments()
        pip = [str(get_interpreter(environment)), "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
        try:
            if is_new:
                log(f"Installing ComputeMesh {version} into {environment}. This takes a minute or two.")
                create_environment(environment, log)
                _run([*pip, str(wheel)], "pip could not install ComputeMesh")
            if extras := self._find_extra_packages(environment):
                _run([*pip, "--no-deps", *extras], "pip could not reinstall the previous version's extra packages")
            _run([str(get_executable(environment, "mesh")), "--version"], "The installed `mesh` command does not start")
            (environment / COMPLETE_MARKER).touch()
        except BaseException:
            if is_new:
                shutil.rmtree(environment, ignore_errors=True)
            raise
        return environment

    def environments(self) -> list[Path]:
        """Return the fully installed environments."""
        return [marker.parent for marker in self.directory.glob(f"*/{COMPLETE_MARKER}")]

    def activate(self, environment: Path) -> None:
        """Point the launchers to `environment`."""
        self.command.parent.mkdir(parents=True, exist_ok=True)
        for name in ("pip", "mesh"):
            temporary = self.command.with_name(f".{name}.tmp")
            temporary.write_text(render_launcher(get_executable(environment, name)), "utf-8")
            temporary.chmod(0o755)
            temporary.replace(self.command.with_stem(name))
        (self.directory / ACTIVE_FILE).write_text(environment.name, "utf-8")

    def _find_extra_packages(self, environment: Path) -> list[str]:
        """Return pip requirements for the packages that the active environment has and `environment` lacks."""
        try:
            active = self.directory / (self.directory / ACTIVE_FILE).read_text("utf-8")
            return [] if active == environment else find_missing(pip_freeze(active), pip_freeze(environment))
        except (OSError, ConfigurationError):
            # A missing or broken active environment must not prevent a reinstall.
            return []

    def prune(self, *keep: Path) -> None:
        """Remove all environments except `keep`."""
        for environment in self.environments():
            if environment not in keep:
                shutil.rmtree(environment, ignore_errors=True)

    def create_symlink(self, directory: Path) -> bool:
        """Link to the ``mesh`` launcher from `directory`. Return False if another program has that name there."""
        link = directory / "mesh"
        if not os.path.lexists(link):
            directory.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self.command)
        return link.is_symlink() and link.readlink() == self.command

    def remove(self, bin_directory: Path | None) -> None:
        """Remove the installation and its symlink in `bin_directory`, even if this process runs from it."""
        if bin_directory is not None:
            link = bin_directory / "mesh"
            if link.is_symlink() and link.readlink() == self.command:
                link.unlink()
        if POSIX:
            shutil.rmtree(self.directory)
            return
        # Windows cannot delete a running program, so the base interpreter does it after this process exits.
        code = "import shutil, sys, time; time.sleep(5); shutil.rmtree(sys.argv[1], ignore_errors=True)"
        base: str = getattr(sys, "_base_executable", sys.executable)
        subprocess.Popen([base, "-c", code, str(self.directory)], cwd=Path(base).parent)


def render_launcher(program: Path) -> str:
    """Return a script that runs `program` with the script's arguments."""
    return f'#!/bin/sh\nexec {shlex.quote(str(program))} "$@"\n' if POSIX else f'@"{program}" %*\r\n'


def get_executable(environment: Path, name: str) -> Path:
    """Return the path of a console script in `environment`."""
    return environment / "bin" / name if POSIX else environment / "Scripts" / f"{name}.exe"


def pip_freeze(environment: Path) -> list[str]:
    """Return the requirements that ``pip freeze`` lists, without ComputeMesh and editable installs."""
    pip = [str(get_interpreter(environment)), "-m", "pip"]
    output = _run([*pip, "freeze", "--local", "--exclude", "computemesh"], "pip freeze failed")
    return [line for line in output.splitlines() if line and not line.startswith(("#", "-e"))]


def find_missing(old: Iterable[str], new: Iterable[str]) -> list[str]:
    """Return the ``pip freeze`` lines in `old` whose packages are not in `new` in any version."""

    def package_name(line: str) -> str:
        return re.sub("[-_.]+", "-", re.split("==| @ ", line)[0]).lower()

    installed = {package_name(line) for line in new}
    return [line for line in old if package_name(line) not in installed]


def _run(command: list[str], error_prefix: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        last_lines = [line for line in (result.stderr or result.stdout).splitlines() if line.strip()][-3:]
        raise ConfigurationError(f"{error_prefix}: {' '.join(last_lines) or f'exit code {result.returncode}'}")
    return result.stdout


def current_installation() -> Installation | None:
    """Return the installation that this process runs from, or None if ComputeMesh was installed manually."""
    environment = Path(sys.prefix)
    installation = Installation(environment.parent)
    return installation if (environment / COMPLETE_MARKER).exists() and installation.command.exists() else None


def get_install_paths(environ: Mapping[str, str], root: bool) -> tuple[Path, Path | None]:
    """Return the installation directory, and the directory for the ``mesh`` symlink if one is needed."""
    if environ.get(DIRECTORY_VARIABLE):
        return Path(environ[DIRECTORY_VARIABLE]).absolute(), None
    if not POSIX:
        return Path(environ["LOCALAPPDATA"], "Programs", "ComputeMesh"), None
    if root:
        # Must be readable by other users, because a root agent's worker drops its privileges.
        return Path("/opt/computemesh"), Path("/usr/local/bin")
    home = Path(environ["HOME"])
    return Path(environ.get("XDG_DATA_HOME") or home / ".local/share") / "computemesh", home / ".local/bin"


def is_root() -> bool:
    """Return whether this process runs as root. Always False on Windows."""
    return sys.platform != "win32" and os.geteuid() == 0


def main() -> None:
    """Install and activate a wheel, and print the launcher's path. Usage: ``[--stage [--dedicated]] WHEEL``.

    ``--stage`` prepares an upgrade. It adds an environment to the current installation without activating it, and
    prints its path. It runs at the priority of tasks, which depends on ``--dedicated``.
    """

    def log(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    *options, wheel = sys.argv[1:]
    current = current_installation()
    directory, bin_directory = get_install_paths(os.environ, is_root())
    installation = Installation(directory)
    try:
        if "--stage" in options and current is not None:
            from computemesh.node_agent.platforms.processes import lower_own_priority

            lower_own_priority(dedicated="--dedicated" in options)
            print(current.add(Path(wheel)))
            return
        environment = installation.add(Path(wheel), log)
        installation.activate(environment)
        if bin_directory is not None:
            if not installation.create_symlink(bin_directory):
                log(f"{bin_directory / 'mesh'} is another program. Run ComputeMesh as {installation.command}.")
            elif str(bin_directory) not in os.environ.get("PATH", "").split(os.pathsep):
                log(f"Add {bin_directory} to your PATH to use the `mesh` command.")
    except (ComputeMeshError, OSError) as error:
        sys.exit(f"Error: {error}")
    print(installation.command)


if __name__ == "__main__":
    main()
