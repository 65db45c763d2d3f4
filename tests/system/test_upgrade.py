"""Install a node from its driver, upgrade it, roll back a failed upgrade, and uninstall it.

Only the package index (see `packages`) and `systemctl` are simulated.
"""

from __future__ import annotations

import io
import os
import ssl
import subprocess
import urllib.request
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from computemesh import __version__
from computemesh.driver.deploy.installer import pack_wheel
from computemesh.testing import MeshHarness, run_cli, wait_for
from tests.system.conftest import new_cluster
from tests.system.packages import EXTRA_PACKAGE, SITE_PACKAGES, make_index, with_version

pytestmark = pytest.mark.packaging


SYSTEMCTL = """#!/bin/sh
here=$(dirname "$0")
unit=$(ls "$HOME/.config/systemd/user/"*.service /etc/systemd/system/computemesh-agent.service 2>/dev/null)
case "$*" in
*enable*) sh -c "exec $(sed -n 's/^ExecStart=//p' "$unit")" >> "$here/service.log" 2>&1 & echo $! > "$here/pid" ;;
*disable*)
    [ -e "$here/pid" ] || exit 1
    pid=$(cat "$here/pid")
    rm "$here/pid"  # The PID may be reused.
    kill "$pid" && tail -s 0.1 --pid="$pid" -f /dev/null ;;
esac
"""
NEXT_VERSION = "0.2.0"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path) as cluster:
        yield cluster


PRIVATE_UNITS_SCRIPT = 'mount --bind "$UNITS" /etc/systemd/system && exec sh -c "$1"'
"""Hides the host's systemd units, which may include a real ComputeMesh service."""


class Machine:
    """A machine with a service manager and without ComputeMesh."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.home = directory, directory / "home"
        (directory / "units").mkdir(parents=True)
        (directory / "bin").mkdir()
        (directory / "bin" / "systemctl").write_text(SYSTEMCTL)
        (directory / "bin" / "systemctl").chmod(0o755)
        self.environment = {
            **os.environ,
            **make_index(directory / "index"),
            "PATH": f"{directory / 'bin'}:{os.environ['PATH']}",
            "HOME": str(directory),
            "UNITS": str(directory / "units"),
            "COMPUTEMESH_HOME": str(self.home),
            "COMPUTEMESH_INSTALLATION": str(directory / "installation"),
            "DASK_COMPUTEMESH__AGENT__TASK_LIMITS__READ": repr(SITE_PACKAGES),
        }

    def run(self, command: str) -> str:
        shell = ["unshare", "--mount", "sh", "-c", PRIVATE_UNITS_SCRIPT, "sh"] if os.geteuid() == 0 else ["sh", "-c"]
        result = subprocess.run(
            [*shell, command],
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def mesh(self, *arguments: str) -> str:
        return self.run(" ".join([str(self.directory / "installation" / "bin" / "mesh"), *arguments]))

    def environments(self) -> list[Path]:
        return [marker.parent for marker in self.directory.glob("installation/*/computemesh-is-complete")]

    def leftover_files(self) -> list[str]:
        ignored = {"index", "bin", "units", ".cache", ".rustup"}  # pip creates the last two.
        paths = [*self.directory.iterdir(), *self.directory.glob("units/*"), *self.directory.glob(".config/**/*")]
        systemd = self.directory / ".config/systemd/user"  # Other services share this directory and its parents.
        return [path.name for path in paths if path.name not in ignored and not systemd.is_relative_to(path)]


def download_wheel(cluster: MeshHarness) -> dict[str, bytes]:
    """Download the driver's wheel without credentials and return its files."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    name = f"computemesh-{__version__}-py3-none-any.whl"
    with urllib.request.urlopen(f"https://{cluster.address}/install/{name}", context=context) as response:
        archive = zipfile.ZipFile(io.BytesIO(response.read()))
    return {name: archive.read(name) for name in archive.namelist()}


def unzip_into(directory: Path, wheel: Path | io.BytesIO) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory)


def restart_driver(cluster: MeshHarness, version: str, files: dict[str, bytes]) -> None:
    """Restart the driver from the wheel contents of another version."""
    cluster.stop("driver")
    unzip_into(cluster.directory / version, io.BytesIO(pack_wheel(files).data))
    cluster.start_driver(PYTHONPATH=str(cluster.directory / version), PYTHONSAFEPATH="1")
    cluster.wait_for_nodes("desk")


@pytest.mark.timeout(400)
def test_install_upgrade_rollback_uninstall(cluster, tmp_path):
    cluster.start_driver()
    machine = Machine(tmp_path / "desk")
    command = cluster.token(name="desk")["install"]
    machine.run(f"{command} --dedicated --threads 1 --memory 1GB")
    try:
        cluster.wait_for_nodes("desk")
        files = download_wheel(cluster)
        (first,) = machine.environments()
        # An installation reproduces the wheel that it came from, so this node could act as a driver.
        script = "from computemesh.driver.deploy.installer import build_wheel; print(build_wheel().digest[:8])"
        assert machine.run(f"{first}/bin/python -c '{script}'").strip() == first.name.partition("-")[2]
        # Packages that were installed for tasks must survive the upgrade.
        unzip_into(
            next(first.glob("lib/*/site-packages")),
            machine.directory / "index" / f"{EXTRA_PACKAGE}-1.0-py3-none-any.whl",
        )

        # The driver is upgraded first. Nodes with the previous version keep working.
        restart_driver(cluster, NEXT_VERSION, with_version(files, NEXT_VERSION))
        assert cluster.node("desk")["info"]["computemesh"] == __version__
        result = run_cli("upgrade", "--home", str(cluster.home), timeout=240)
        assert result.returncode == 0, result.stdout + result.stderr
        assert cluster.node("desk")["info"]["computemesh"] == NEXT_VERSION
        assert cluster.is_schedulable("desk"), "the node must accept work after the upgrade"
        assert NEXT_VERSION in machine.mesh("--version")
        assert list(
            machine.directory.glob(f"installation/{NEXT_VERSION}-*/lib/*/site-packages/{EXTRA_PACKAGE}-1.0.dist-info")
        )

        # Downgrade to an installation whose agent fails at startup.
        assert first in machine.environments()
        (module,) = first.glob("lib/*/site-packages/computemesh/node_agent/agent.py")
        module.write_text("raise RuntimeError('corrupt installation')\n")
        restart_driver(cluster, __version__, files)
        result = run_cli("upgrade", "--home", str(cluster.home), timeout=240)
        assert result.returncode == 1, result.stdout
        (failed,) = cluster.events("upgrade-failed")
        assert f"rolled back from {__version__} to {NEXT_VERSION}" in failed["text"]
        assert "RuntimeError: corrupt installation" in failed["text"]
        cluster.wait_for_nodes("desk")
        assert cluster.node("desk")["info"]["computemesh"] == NEXT_VERSION
        assert first not in machine.environments()
    finally:
        output = machine.mesh("leave", "--uninstall")
    assert "Removed the ComputeMesh agent from this machine" in output
    assert machine.leftover_files() == []
    wait_for(lambda: cluster.events("node-left"), "the node to leave")
