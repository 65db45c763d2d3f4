"""A simulated host with the migration service installed, in a private mount namespace.

``python -m tests.node_agent.migration.unprivileged_host DIRECTORY USER [KEY]`` installs and runs the service.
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

from computemesh.environments.distributions import FINGERPRINT_FILE, find_distributions
from computemesh.environments.repack import list_project_files
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.criu import runner
from computemesh.node_agent.migration.helper import install, settings
from computemesh.node_agent.platforms.linux.namespaces import MS_BIND, MS_RDONLY, MS_REC, MS_REMOUNT, mount
from computemesh.testing import wait_for
from computemesh.testing.network import unavailable_reason, unshare_mounts

SHARED = Path("/home/shared")
"""A world-writable directory."""
SOURCE, PACKAGES = Path("/home/python/source"), Path("/home/python/packages")
"""This machine's ComputeMesh and its dependencies. The service refuses paths below /tmp, where a clone may be."""
REPOSITORY = Path(__file__).parents[3]
TIMEOUT = 90
PRIVATE_PATHS = ("/home", "/var/lib", "/usr/local/lib")
"""Paths that are replaced by directories of the test."""


@dataclass(frozen=True)
class Machine:
    """A running host: the process and the log of its service."""

    process: subprocess.Popen[bytes]
    log: Path

    def python(self, user: int) -> list[str]:
        """Return the command that runs this machine's Python as `user`."""
        switch_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--inh-caps=-all"]
        python = [
            "env",
            "-u",
            settings.PRIVATE_DIRECTORY_VARIABLE,
            f"PYTHONPATH={SOURCE}:{PACKAGES}",
            os.path.realpath(sys.executable),
        ]
        return ["nsenter", f"--mount=/proc/{self.process.pid}/ns/mnt", "--wd=/", *switch_user, *python]


@contextmanager
def start_host(directory: Path, user: int, *key: str) -> Iterator[Machine]:
    """Start a host with migration enabled for `user`, or skip the test if that is impossible."""
    try:
        reason = unavailable_reason() or (runner.find_executable() and "")
    except MigrationError as error:
        reason = str(error)
    if reason:
        pytest.skip(reason)
    program = [sys.executable, "-m", "tests.node_agent.migration.unprivileged_host", str(directory), str(user), *key]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(program, stdout=log, stderr=log, cwd=REPOSITORY)
    machine = Machine(process, directory / "log")
    try:
        service = Path(f"/proc/{process.pid}/root{settings.RUNTIME_DIRECTORY}/socket")
        wait_for(lambda: process.poll() is not None or service.exists(), "the migration service's socket")
        assert process.poll() is None, machine.log.read_text()
        yield machine
        process.terminate()
        # A test may have killed the host.
        assert process.wait(TIMEOUT) in (0, -signal.SIGKILL), machine.log.read_text()
    finally:
        process.kill()
        process.wait()


def copy_source(target: Path) -> None:
    """Copy the package and the tests into the layout of an installation."""
    packages = tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["package-dir"]
    for package, directory in {**packages, "tests": "tests"}.items():
        shutil.copytree(REPOSITORY / directory, target / package.replace(".", "/"), dirs_exist_ok=True)
    # With the fingerprint, agents accept this copy for the notebook's ComputeMesh, even if the clone is hidden.
    installed = find_distributions([sysconfig.get_path("purelib")])["computemesh"]
    metadata = shutil.copytree(installed.path, target / installed.path.name, ignore=lambda *_: ["direct_url.json"])
    (metadata / FINGERPRINT_FILE).write_text(installed.compute_fingerprint(list_project_files(installed).values()))


def expose(descriptor: int, path: Path) -> None:
    """Make an open directory reachable at `path` for all users. Private parents are replaced by empty ones."""
    for parent in reversed(path.parents):
        if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
            mount("tmpfs", str(parent), "tmpfs", options="mode=755")
    if not path.exists():
        path.mkdir(parents=True)
        mount(f"/proc/self/fd/{descriptor}", str(path), flags=MS_BIND)


def main() -> None:
    """Set up the mounts, install the service and execute it."""
    directory, user, key = Path(sys.argv[1]), sys.argv[2], "".join(sys.argv[3:])
    os.environ.pop(settings.PRIVATE_DIRECTORY_VARIABLE, None)
    unshare_mounts()
    copy_source(directory / SOURCE.relative_to("/"))
    base = Path(sys.base_prefix).resolve()
    needed = {base: base, PACKAGES: Path(sysconfig.get_path("purelib")), REPOSITORY: REPOSITORY}
    descriptors = {path: os.open(source, os.O_PATH) for path, source in needed.items()}
    for path in PRIVATE_PATHS:
        backing = directory / path[1:]
        backing.mkdir(parents=True, exist_ok=True)
        mount(str(backing), path, flags=MS_BIND)
    mount("tmpfs", "/run", "tmpfs", options="mode=755")
    for path, descriptor in descriptors.items():
        expose(descriptor, path)
    home = Path("/home", user)
    home.mkdir(mode=0o700)
    os.chown(home, int(user), int(user))
    SHARED.mkdir()
    SHARED.chmod(0o777)
    install.install_service([user], key, lambda text: print(text, file=sys.stderr), lambda _command: (1, "no systemd"))
    for path in ("/tmp", "/var/tmp"):
        mount("tmpfs", path, "tmpfs")
    # Apply the restrictions of the systemd unit.
    for path in ("/usr", "/etc"):
        mount(path, path, flags=MS_BIND | MS_REC)
        mount("", path, flags=MS_BIND | MS_REMOUNT | MS_RDONLY)
    capabilities = ",".join(["-all", *(f"+{name.lower()}" for name in install.CAPABILITIES if name != "SYS_RESOURCE")])
    python = install.find_safe_python()
    os.execvp("setpriv", ["setpriv", f"--bounding-set={capabilities}", python, "-I", str(settings.INSTALL_DIRECTORY)])


if __name__ == "__main__":
    main()
