"""Brings CRIU to a machine whose own packages have none, or one that is too old for its kernel.

Debian's newest packages are unpacked into a folder beside the system, with the libraries that they need: nothing of
the system's own is changed, and to remove the folder is to uninstall it.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from computemesh.node_agent.migration import MigrationError

SUITE = "forky"
"""Of Debian: the oldest whose CRIU can save a process with a socket on kernels since 6.16."""
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
SKIPPED_PACKAGES = ("python3", "libpython3", "perl", "libperl", "gcc-", "media-types", "tzdata", "netbase")
"""Packages that Debian installs along with it and that it can do without."""
COMMAND_TIMEOUT = 300.0


def get_install_directory() -> Path:
    """Return the folder where CRIU is unpacked: one for all agents as root, else this user's."""
    if os.geteuid() == 0:
        return Path("/var/cache/computemesh/criu")
    import platformdirs

    return platformdirs.user_cache_path("computemesh", appauthor=False) / "criu"


def install(directory: Path | None = None, echo: Callable[[str], None] = lambda text: None) -> Path:
    """Unpack CRIU into `folder`, replacing what is there, and return the program.

    Raises:
        MigrationError: this system's packages cannot bring it; the text says what can.
    """
    for program in ("apt-get", "dpkg", "dpkg-deb"):
        if shutil.which(program) is None:
            raise MigrationError(
                f"CRIU is installed by itself on Debian only, and there is no {program} here. Install your system's "
                "package: `dnf install criu` (Fedora 43 and later), `apt install criu` (Ubuntu 26.04 and later)"
            )
    if not KEYRING.exists():
        raise MigrationError(
            f"CRIU comes from Debian's packages, and the key to check them, {KEYRING}, is not here: "
            "`sudo apt install debian-archive-keyring` brings it, on Ubuntu too"
        )
    target = directory or get_install_directory()
    target.parent.mkdir(parents=True, exist_ok=True)
    mirror = _find_mirror()
    echo(f"Fetching CRIU from {mirror} ({SUITE}) into {target}")
    with tempfile.TemporaryDirectory(prefix=".criu-", dir=target.parent) as temporary:
        staging = Path(temporary, "made")
        for package in _download_packages(Path(temporary, "apt"), mirror):
            if not package.name.startswith(SKIPPED_PACKAGES):
                _run("dpkg-deb", "-x", str(package), str(staging))
        _write_wrapper(staging, target)
        staging.chmod(0o755)
        shutil.rmtree(target, ignore_errors=True)
        staging.rename(target)
    return target / "criu"


def _find_mirror() -> str:
    """Return from where this machine takes its own Debian packages."""
    uris = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages").split()
    mirrors = [uri for uri in uris if uri.rstrip("/").endswith("/debian")]
    return mirrors[0] if mirrors else "http://deb.debian.org/debian/"


def _download_packages(state: Path, mirror: str) -> list[Path]:
    """Return the packages of CRIU and all that it needs, checked by apt and downloaded below `state`."""
    for part in ("lists/partial", "cache/archives/partial"):
        (state / part).mkdir(parents=True)
    architecture = _run("dpkg", "--print-architecture").strip()
    # Apt takes this for an empty machine, so it brings every library.
    (state / "status").touch()
    sources = state / "sources.list"
    sources.write_text(f"deb [arch={architecture} signed-by={KEYRING}] {mirror} {SUITE} main\n", "utf-8")
    options = {
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::State::lists": state / "lists",
        "Dir::Cache": state / "cache",
        "Dir::Etc::sourcelist": sources,
        "Dir::Etc::sourceparts": "-",
        "Dir::Etc::preferences": "-",
        "Dir::Etc::preferencesparts": "-",
        "Dir::Etc::parts": "-",
        "APT::Architecture": architecture,
        "APT::Architectures": architecture,
        "APT::Install-Recommends": "false",
        "APT::Sandbox::User": "root" if os.geteuid() == 0 else "_apt",
        "Acquire::Languages": "none",
        "Acquire::Retries": 3,
        "Debug::NoLocking": "true",
    }
    apt_get = [
        "apt-get",
        "-qq",
        *(argument for name, value in options.items() for argument in ("-o", f"{name}={value}")),
    ]
    _run(*apt_get, "update")
    _run(*apt_get, "--yes", "--download-only", "install", "criu", "python3-pycriu-")
    return sorted((state / "cache" / "archives").glob("*.deb"))


def _write_wrapper(staging: Path, target: Path) -> None:
    """Write the command that runs the unpacked program with its own libraries, once it lies at `target`."""
    loader = next(staging.glob("usr/lib/*/ld-linux*.so.*"), None)
    if loader is None or not (staging / "usr/sbin/criu").exists():
        raise MigrationError(f"Debian's package of CRIU in {SUITE} is not what it was: tell the authors of ComputeMesh")
    (staging / "usr/lib/criu").mkdir(parents=True, exist_ok=True)  # where it looks for plugins; without it a dump fails
    final_loader = target / loader.relative_to(staging)
    wrapper = staging / "criu"
    wrapper.write_text(
        f'#!/bin/sh\nexec "{final_loader}" --library-path "{final_loader.parent}" "{target}/usr/sbin/criu" '
        f'--libdir "{target}/usr/lib/criu" "$@"\n',
        "utf-8",
    )
    wrapper.chmod(0o755)


def _run(*command: str) -> str:
    try:
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT,
            check=False,
            env={**os.environ, "LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive"},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise MigrationError(f"CRIU could not be fetched: {error}") from None
    if result.returncode:
        lines = (result.stderr or result.stdout).strip().splitlines() or [f"exit code {result.returncode}"]
        raise MigrationError(f"CRIU could not be fetched: {command[0]}: {lines[-1]}")
    return result.stdout
