"""Install CRIU on a system whose own package is missing or too old for its kernel.

Debian's packages of CRIU and its libraries are unpacked into a separate directory. System packages are not changed.
Deleting the directory uninstalls CRIU.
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
"""The oldest Debian release whose CRIU can dump sockets on Linux 6.16 and later."""
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
SKIPPED_PACKAGES = ("python3", "libpython3", "perl", "libperl", "gcc-", "media-types", "tzdata", "netbase")
"""Dependencies that the ``criu`` executable does not need."""
COMMAND_TIMEOUT = 300.0


def get_install_directory() -> Path:
    """Return the system-wide directory for root, and a cache directory for other users."""
    if os.geteuid() == 0:
        return Path("/var/cache/computemesh/criu")
    import platformdirs  # Not available in the migration service.

    return platformdirs.user_cache_path("computemesh", appauthor=False) / "criu"


def install(directory: Path | None = None, echo: Callable[[str], None] = lambda text: None) -> Path:
    """Unpack CRIU into `directory`, replacing its contents. Return the executable or raise `MigrationError`."""
    for program in ("apt-get", "dpkg", "dpkg-deb"):
        if shutil.which(program) is None:
            raise MigrationError(
                f"cannot install CRIU automatically, because {program} is missing. Install your distribution's "
                "package: `dnf install criu` (Fedora 43 and later), `apt install criu` (Ubuntu 26.04 and later)"
            )
    if not KEYRING.exists():
        raise MigrationError(f"cannot verify CRIU without {KEYRING}. Run `sudo apt install debian-archive-keyring`")
    target = directory or get_install_directory()
    target.parent.mkdir(parents=True, exist_ok=True)
    mirror = _find_mirror()
    echo(f"Fetching CRIU from {mirror} ({SUITE}) into {target}")  # `echo` prints a message for the user.
    with tempfile.TemporaryDirectory(prefix=".criu-", dir=target.parent) as temporary:
        staging = Path(temporary, "staging")
        for package in _download_packages(Path(temporary, "apt"), mirror):
            if not package.name.startswith(SKIPPED_PACKAGES):
                _run("dpkg-deb", "-x", str(package), str(staging))
        _write_wrapper(staging, target)
        staging.chmod(0o755)
        shutil.rmtree(target, ignore_errors=True)
        staging.rename(target)
    return target / "criu"


def _find_mirror() -> str:
    uris = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages").split()
    return next((uri for uri in uris if uri.rstrip("/").endswith("/debian")), "http://deb.debian.org/debian/")


def _download_packages(state: Path, mirror: str) -> list[Path]:
    """Download and verify CRIU and its dependencies, using `state` as a private apt directory."""
    for part in ("lists/partial", "cache/archives/partial"):
        (state / part).mkdir(parents=True)
    architecture = _run("dpkg", "--print-architecture").strip()
    # With an empty package database, apt downloads every dependency.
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
    apt_get = ["apt-get", "-qq", *(arg for name, value in options.items() for arg in ("-o", f"{name}={value}"))]
    _run(*apt_get, "update")
    _run(*apt_get, "--yes", "--download-only", "install", "criu", "python3-pycriu-")  # "-" excludes a package
    return sorted((state / "cache" / "archives").glob("*.deb"))


def _write_wrapper(staging: Path, target: Path) -> None:
    """Write a script that runs CRIU with the bundled libraries once `staging` is renamed to `target`."""
    loader = next(staging.glob("usr/lib/*/ld-linux*.so.*"), None)
    if loader is None or not (staging / "usr/sbin/criu").exists():
        raise MigrationError(f"the CRIU package of Debian {SUITE} has an unexpected layout. Report this to ComputeMesh")
    (staging / "usr/lib/criu").mkdir(parents=True, exist_ok=True)  # A dump fails without the plugin directory.
    final_loader = target / loader.relative_to(staging)
    wrapper = staging / "criu"
    wrapper.write_text(
        f'#!/bin/sh\nexec "{final_loader}" --library-path "{final_loader.parent}" "{target}/usr/sbin/criu" '
        f'--libdir "{target}/usr/lib/criu" "$@"\n',
        "utf-8",
    )
    wrapper.chmod(0o755)


def _run(*command: str) -> str:
    env = {**os.environ, "LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive"}
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False, env=env)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise MigrationError(f"cannot download CRIU: {error}") from None
    if result.returncode:
        lines = (result.stderr or result.stdout).strip().splitlines() or [f"exit code {result.returncode}"]
        raise MigrationError(f"cannot download CRIU: {command[0]}: {lines[-1]}")
    return result.stdout
