"""A machine on which root has enabled the mover's service for ordinary users, with mounts of its own.

``python -m tests.node_agent.migration.unprivileged_host FOLDER USER [KEY]``
becomes that service. Nothing of it is seen outside.
"""

from __future__ import annotations

import os
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.criu import runner as criu
from computemesh.node_agent.migration.helper import install, settings
from computemesh.node_agent.platforms.linux.namespaces import BIND, READ_ONLY, RECURSIVE, REMOUNT, mount
from computemesh.testing import wait_for
from computemesh.testing.network import unavailable_reason, unshare_mounts

SHARED = Path("/home/shared")
"""Where everybody may write."""
SOURCE, PACKAGES = Path("/home/python/source"), Path("/home/python/packages")
"""This machine's ComputeMesh and its dependencies. The service refuses paths below /tmp, where a clone may be."""
REPOSITORY = Path(__file__).parents[3]
BOUND = 90
"""Seconds that anything here may take."""
OWN = ("/home", "/var/lib", "/usr/local/lib")
"""What this machine has for itself, in folders of the test's."""


@dataclass(frozen=True)
class Machine:
    """One that runs; `log` is its service's."""

    process: subprocess.Popen[bytes]
    log: Path

    def python(self, user: int) -> list[str]:
        """Return the command that runs this machine's Python as `user`."""
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--inh-caps=-all"]
        python = [
            "env",
            "-u",
            settings.PRIVATE_DIRECTORY_VARIABLE,
            f"PYTHONPATH={SOURCE}:{PACKAGES}",
            os.path.realpath(sys.executable),
        ]
        return ["nsenter", f"--mount=/proc/{self.process.pid}/ns/mnt", "--wd=/", *become, *python]


@contextmanager
def started(folder: Path, user: int, *key: str) -> Iterator[Machine]:
    """Start one for `user`, with a new key or that of others.

    Where that is impossible the test is skipped.
    """
    try:
        why = unavailable_reason() or (criu.find() and "")
    except MigrationError as error:
        why = str(error)
    if why:
        pytest.skip(why)
    program = [sys.executable, "-m", "tests.node_agent.migration.unprivileged_host", str(folder), str(user), *key]
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(program, stdout=log, stderr=log, cwd=REPOSITORY)
    machine = Machine(process, folder / "log")
    try:
        service = Path(f"/proc/{process.pid}/root{settings.RUNTIME_DIRECTORY}/socket")
        wait_for(lambda: process.poll() is not None or service.exists(), "the migration service's socket")
        assert process.poll() is None, machine.log.read_text()
        yield machine
        process.terminate()
        # A test may have taken it its power.
        assert process.wait(BOUND) in (0, -signal.SIGKILL), machine.log.read_text()
    finally:
        process.kill()
        process.wait()


def copy_source(target: Path) -> None:
    """Copy the package and the tests into the layout of an installation."""
    packages = tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["package-dir"]
    for package, folder in {**packages, "tests": "tests"}.items():
        shutil.copytree(REPOSITORY / folder, target / package.replace(".", "/"), dirs_exist_ok=True)


def expose(descriptor: int, place: Path) -> None:
    """Make an open directory reachable at `place` for all users. Private parents are replaced by empty ones."""
    for above in reversed(place.parents):
        if above.exists() and not above.stat().st_mode & stat.S_IXOTH:
            mount("tmpfs", str(above), "tmpfs", options="mode=755")
    if not place.exists():
        place.mkdir(parents=True)
        mount(f"/proc/self/fd/{descriptor}", str(place), flags=BIND)


def main() -> None:
    """Become the service."""
    folder, user, key = Path(sys.argv[1]), sys.argv[2], "".join(sys.argv[3:])
    os.environ.pop(settings.PRIVATE_DIRECTORY_VARIABLE, None)
    unshare_mounts()
    copy_source(folder / SOURCE.relative_to("/"))
    base = Path(sys.base_prefix).resolve()
    needed = {base: base, PACKAGES: Path(sysconfig.get_path("purelib")), REPOSITORY: REPOSITORY}
    descriptors = {place: os.open(source, os.O_PATH) for place, source in needed.items()}
    for place in OWN:
        own = folder / place[1:]
        own.mkdir(parents=True, exist_ok=True)
        mount(str(own), place, flags=BIND)
    mount("tmpfs", "/run", "tmpfs", options="mode=755")
    for place, descriptor in descriptors.items():
        expose(descriptor, place)
    home = Path("/home", user)
    home.mkdir(mode=0o700)
    os.chown(home, int(user), int(user))
    SHARED.mkdir()
    SHARED.chmod(0o777)
    install.install_service([user], key, lambda text: print(text, file=sys.stderr), lambda _command: (1, "no systemd"))
    for place in ("/tmp", "/var/tmp"):
        mount("tmpfs", place, "tmpfs")
    # As its unit has systemd run it.
    for place in ("/usr", "/etc"):
        mount(place, place, flags=BIND | RECURSIVE)
        mount("", place, flags=BIND | REMOUNT | READ_ONLY)
    rights = ",".join(["-all", *(f"+{name.lower()}" for name in install.CAPABILITIES if name != "SYS_RESOURCE")])
    python = install.find_safe_python()
    os.execvp("setpriv", ["setpriv", f"--bounding-set={rights}", python, "-I", str(settings.INSTALL_DIRECTORY)])


if __name__ == "__main__":
    main()
