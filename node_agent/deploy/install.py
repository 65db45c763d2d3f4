"""What a driver's install script makes on a machine: environments beside one another, and the command that starts one.

    <folder>/0.1.0-1f2e3d4c/    an environment, named for its version and its wheel
    <folder>/bin/mesh           starts the chosen environment's `mesh`; the service runs it too
    <folder>/bin/pip            likewise, for packages that tasks need; the next version gets them too

Whoever starts `mesh` gets the old version or the new one, never half of each: the command is one file, replaced whole.
``python -m computemesh.node_agent.deploy.install WHEEL`` makes one; it runs from within the wheel, before anything is
installed, so that this module and what it imports stand on the standard library alone.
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
"""Names another folder to install into; nothing is linked from elsewhere then."""
POSIX = os.name != "nt"
COMPLETE_MARKER = "computemesh-is-complete"
"""File in an environment that was made to its end."""
ACTIVE_FILE = "chosen"
"""File that names the environment whose version is started."""


@dataclass(frozen=True, slots=True)
class Installation:
    """One installation."""

    directory: Path

    @property
    def command(self) -> Path:
        """What starts the chosen version."""
        return self.directory / "bin" / ("mesh" if POSIX else "mesh.cmd")

    def add(self, wheel: Path, say: Callable[[str], None] = lambda text: None) -> Path:
        """Make an environment with `wheel` and what it needs, from this machine's package index; return its folder.

        Raises:
            ConfigurationError: it cannot be made or does not start; nothing of it is left.
        """
        version = wheel.name.split("-")[1]
        environment = self.directory / f"{version}-{hashlib.sha256(wheel.read_bytes()).hexdigest()[:8]}"
        is_new = environment not in self.environments()
        pip = [str(get_interpreter(environment)), "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
        try:
            if is_new:
                say(f"Installing ComputeMesh {version} into {environment} (a minute or two)")
                create_environment(environment, say)
                _run([*pip, str(wheel)], "pip could not install it")
            if extras := self._find_extra_packages(environment):
                _run([*pip, "--no-deps", *extras], "what tasks need could not be installed again")
            _run([str(get_executable(environment, "mesh")), "--version"], "it does not start")
            (environment / COMPLETE_MARKER).touch()
        except BaseException:
            if is_new:
                shutil.rmtree(environment, ignore_errors=True)
            raise
        return environment

    def environments(self) -> list[Path]:
        """Return the folders of all that were made to their end."""
        return [marker.parent for marker in self.directory.glob(f"*/{COMPLETE_MARKER}")]

    def activate(self, environment: Path) -> None:
        """Have the command start this environment's version from now on."""
        self.command.parent.mkdir(parents=True, exist_ok=True)
        for name in ("pip", "mesh"):
            temporary = self.command.with_name(f".{name}-draft")
            temporary.write_text(render_launcher(get_executable(environment, name)), "utf-8")
            temporary.chmod(0o755)
            temporary.replace(self.command.with_stem(name))
        (self.directory / ACTIVE_FILE).write_text(environment.name, "utf-8")

    def _find_extra_packages(self, environment: Path) -> list[str]:
        """Return what the chosen environment has and this one lacks, as `pip install` takes it."""
        try:
            active = self.directory / (self.directory / ACTIVE_FILE).read_text("utf-8")
            return [] if active == environment else find_missing(pip_freeze(active), pip_freeze(environment))
        except (OSError, ConfigurationError):
            # There is none, or it is broken: that may be why somebody installs anew.
            return []

    def prune(self, *keep: Path) -> None:
        """Remove all other environments."""
        for environment in self.environments():
            if environment not in keep:
                shutil.rmtree(environment, ignore_errors=True)

    def create_symlink(self, directory: Path) -> bool:
        """Let `mesh` be found in `folder`; return whether it is ours there."""
        link = directory / "mesh"
        if not os.path.lexists(link):
            directory.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self.command)
        return link.is_symlink() and link.readlink() == self.command

    def remove(self, bin_directory: Path | None) -> None:
        """Remove all of it, this process's own environment included."""
        if bin_directory is not None:
            link = bin_directory / "mesh"
            if link.is_symlink() and link.readlink() == self.command:
                link.unlink()
        if POSIX:
            shutil.rmtree(self.directory)
            return
        # Windows removes no program that runs: another Python does it as soon as this one has ended.
        code = "import shutil, sys, time; time.sleep(5); shutil.rmtree(sys.argv[1], ignore_errors=True)"
        base: str = getattr(sys, "_base_executable", sys.executable)
        subprocess.Popen([base, "-c", code, str(self.directory)], cwd=Path(base).parent)


def render_launcher(program: Path) -> str:
    """Return the text of a command that starts `program` in its place."""
    return f'#!/bin/sh\nexec {shlex.quote(str(program))} "$@"\n' if POSIX else f'@"{program}" %*\r\n'


def get_executable(environment: Path, name: str) -> Path:
    """Return a program that an environment has."""
    return environment / "bin" / name if POSIX else environment / "Scripts" / f"{name}.exe"


def pip_freeze(environment: Path) -> list[str]:
    """Return what is installed in an environment as `pip freeze` says it, without ComputeMesh."""
    pip = [str(get_interpreter(environment)), "-m", "pip"]
    output = _run([*pip, "freeze", "--local", "--exclude", "computemesh"], "pip does not answer")
    return [line for line in output.splitlines() if line and not line.startswith(("#", "-e"))]


def find_missing(old: Iterable[str], new: Iterable[str]) -> list[str]:
    """Return the lines of one `pip freeze` whose packages the other lacks."""

    def name(line: str) -> str:
        return re.sub("[-_.]+", "-", re.split("==| @ ", line)[0]).lower()

    installed = {name(line) for line in new}
    return [line for line in old if name(line) not in installed]


def _run(command: list[str], error_prefix: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        last = [line for line in (result.stderr or result.stdout).splitlines() if line.strip()][-3:]
        raise ConfigurationError(f"{error_prefix}: {' '.join(last) or f'code {result.returncode}'}")
    return result.stdout


def current_installation() -> Installation | None:
    """Return the installation that this process runs from; None when somebody else made its environment."""
    environment = Path(sys.prefix)
    installation = Installation(environment.parent)
    return installation if (environment / COMPLETE_MARKER).exists() and installation.command.exists() else None


def get_install_paths(environ: Mapping[str, str], root: bool) -> tuple[Path, Path | None]:
    """Return where to install for this user, and the folder of commands to link `mesh` from."""
    if environ.get(DIRECTORY_VARIABLE):
        return Path(environ[DIRECTORY_VARIABLE]).absolute(), None
    if not POSIX:
        return Path(environ["LOCALAPPDATA"], "Programs", "ComputeMesh"), None
    if root:
        # Where other users can read it: a worker may become one.
        return Path("/opt/computemesh"), Path("/usr/local/bin")
    home = Path(environ["HOME"])
    return Path(environ.get("XDG_DATA_HOME") or home / ".local/share") / "computemesh", home / ".local/bin"


def is_root() -> bool:
    """Return whether this process may do anything on the machine."""
    return sys.platform != "win32" and os.geteuid() == 0


def main() -> None:
    """Install the wheel that the command line names; print the command that was made.

    With ``--beside`` an installation gets a further environment, and its folder is printed; with as little priority as
    tasks have there, by ``--dedicated`` too.
    """

    def say(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    *options, wheel = sys.argv[1:]
    current = current_installation()
    directory, bin_directory = get_install_paths(os.environ, is_root())
    installation = Installation(directory)
    try:
        if "--beside" in options and current is not None:
            from computemesh.node_agent.platforms.processes import lower_own_priority

            lower_own_priority(dedicated="--dedicated" in options)
            print(current.add(Path(wheel)))
            return
        environment = installation.add(Path(wheel), say)
        installation.activate(environment)
        if bin_directory is not None:
            if not installation.create_symlink(bin_directory):
                say(f"{bin_directory / 'mesh'} is another program: this one is {installation.command}")
            elif str(bin_directory) not in os.environ.get("PATH", "").split(os.pathsep):
                say(f"{bin_directory} is not on your PATH yet: it holds the command `mesh`")
    except (ComputeMeshError, OSError) as error:
        sys.exit(f"Error: {error}")
    print(installation.command)


if __name__ == "__main__":
    main()
