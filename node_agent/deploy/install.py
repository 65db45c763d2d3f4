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

FOLDER_VARIABLE = "COMPUTEMESH_INSTALLATION"
"""Names another folder to install into; nothing is linked from elsewhere then."""
POSIX = os.name != "nt"
COMPLETE = "computemesh-is-complete"
"""File in an environment that was made to its end."""
CHOSEN = "chosen"
"""File that names the environment whose version is started."""


@dataclass(frozen=True, slots=True)
class Installation:
    """One installation."""

    folder: Path

    @property
    def command(self) -> Path:
        """What starts the chosen version."""
        return self.folder / "bin" / ("mesh" if POSIX else "mesh.cmd")

    def add(self, wheel: Path, say: Callable[[str], None] = lambda text: None) -> Path:
        """Make an environment with `wheel` and what it needs, from this machine's package index; return its folder.

        Raises:
            ConfigurationError: it cannot be made or does not start; nothing of it is left.
        """
        version = wheel.name.split("-")[1]
        environment = self.folder / f"{version}-{hashlib.sha256(wheel.read_bytes()).hexdigest()[:8]}"
        new = environment not in self.environments()
        pip = [str(get_interpreter(environment)), "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
        try:
            if new:
                say(f"Installing ComputeMesh {version} into {environment} (a minute or two)")
                create_environment(environment, say)
                _run([*pip, str(wheel)], "pip could not install it")
            if further := self._further_than(environment):
                _run([*pip, "--no-deps", *further], "what tasks need could not be installed again")
            _run([str(program_of(environment, "mesh")), "--version"], "it does not start")
            (environment / COMPLETE).touch()
        except BaseException:
            if new:
                shutil.rmtree(environment, ignore_errors=True)
            raise
        return environment

    def environments(self) -> list[Path]:
        """Return the folders of all that were made to their end."""
        return [marked.parent for marked in self.folder.glob(f"*/{COMPLETE}")]

    def choose(self, environment: Path) -> None:
        """Have the command start this environment's version from now on."""
        self.command.parent.mkdir(parents=True, exist_ok=True)
        for name in ("pip", "mesh"):
            draft = self.command.with_name(f".{name}-draft")
            draft.write_text(launcher(program_of(environment, name)), "utf-8")
            draft.chmod(0o755)
            draft.replace(self.command.with_stem(name))
        (self.folder / CHOSEN).write_text(environment.name, "utf-8")

    def _further_than(self, environment: Path) -> list[str]:
        """Return what the chosen environment has and this one lacks, as `pip install` takes it."""
        try:
            chosen = self.folder / (self.folder / CHOSEN).read_text("utf-8")
            return [] if chosen == environment else missing(frozen(chosen), frozen(environment))
        except (OSError, ConfigurationError):
            # There is none, or it is broken: that may be why somebody installs anew.
            return []

    def keep_only(self, *kept: Path) -> None:
        """Remove all other environments."""
        for environment in self.environments():
            if environment not in kept:
                shutil.rmtree(environment, ignore_errors=True)

    def link_from(self, folder: Path) -> bool:
        """Let `mesh` be found in `folder`; return whether it is ours there."""
        link = folder / "mesh"
        if not os.path.lexists(link):
            folder.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self.command)
        return link.is_symlink() and link.readlink() == self.command

    def remove(self, linked_from: Path | None) -> None:
        """Remove all of it, this process's own environment included."""
        if linked_from is not None:
            link = linked_from / "mesh"
            if link.is_symlink() and link.readlink() == self.command:
                link.unlink()
        if POSIX:
            shutil.rmtree(self.folder)
            return
        # Windows removes no program that runs: another Python does it as soon as this one has ended.
        code = "import shutil, sys, time; time.sleep(5); shutil.rmtree(sys.argv[1], ignore_errors=True)"
        base: str = getattr(sys, "_base_executable", sys.executable)
        subprocess.Popen([base, "-c", code, str(self.folder)], cwd=Path(base).parent)


def launcher(program: Path) -> str:
    """Return the text of a command that starts `program` in its place."""
    return f'#!/bin/sh\nexec {shlex.quote(str(program))} "$@"\n' if POSIX else f'@"{program}" %*\r\n'


def program_of(environment: Path, name: str) -> Path:
    """Return a program that an environment has."""
    return environment / "bin" / name if POSIX else environment / "Scripts" / f"{name}.exe"


def frozen(environment: Path) -> list[str]:
    """Return what is installed in an environment as `pip freeze` says it, without ComputeMesh."""
    pip = [str(get_interpreter(environment)), "-m", "pip"]
    said = _run([*pip, "freeze", "--local", "--exclude", "computemesh"], "pip does not answer")
    return [line for line in said.splitlines() if line and not line.startswith(("#", "-e"))]


def missing(before: Iterable[str], now: Iterable[str]) -> list[str]:
    """Return the lines of one `pip freeze` whose packages the other lacks."""

    def name(line: str) -> str:
        return re.sub("[-_.]+", "-", re.split("==| @ ", line)[0]).lower()

    there = {name(line) for line in now}
    return [line for line in before if name(line) not in there]


def _run(command: list[str], failed: str) -> str:
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        last = [line for line in (ran.stderr or ran.stdout).splitlines() if line.strip()][-3:]
        raise ConfigurationError(f"{failed}: {' '.join(last) or f'code {ran.returncode}'}")
    return ran.stdout


def own_installation() -> Installation | None:
    """Return the installation that this process runs from; None when somebody else made its environment."""
    environment = Path(sys.prefix)
    found = Installation(environment.parent)
    return found if (environment / COMPLETE).exists() and found.command.exists() else None


def places(environ: Mapping[str, str], root: bool) -> tuple[Path, Path | None]:
    """Return where to install for this user, and the folder of commands to link `mesh` from."""
    if environ.get(FOLDER_VARIABLE):
        return Path(environ[FOLDER_VARIABLE]).absolute(), None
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
    own = own_installation()
    folder, commands = places(os.environ, is_root())
    installation = Installation(folder)
    try:
        if "--beside" in options and own is not None:
            from computemesh.node_agent.platforms.processes import step_back

            step_back(dedicated="--dedicated" in options)
            print(own.add(Path(wheel)))
            return
        environment = installation.add(Path(wheel), say)
        installation.choose(environment)
        if commands is not None:
            if not installation.link_from(commands):
                say(f"{commands / 'mesh'} is another program: this one is {installation.command}")
            elif str(commands) not in os.environ.get("PATH", "").split(os.pathsep):
                say(f"{commands} is not on your PATH yet: it holds the command `mesh`")
    except (ComputeMeshError, OSError) as error:
        sys.exit(f"Error: {error}")
    print(installation.command)


if __name__ == "__main__":
    main()
