"""A machine gets ComputeMesh from its driver, changes its version with it, goes back when that fails, and is rid of it.

All of it is real but for the network and the service manager: pip installs from a folder (`packages`), and a script of
ten lines does what `systemctl` is told.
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
from tests.system.packages import EXTRA, OWN, as_version, make_index

pytestmark = pytest.mark.packaging


SYSTEMCTL = """#!/bin/sh
here=$(dirname "$0")
unit=$(ls "$HOME/.config/systemd/user/"*.service /etc/systemd/system/computemesh-agent.service 2>/dev/null)
case "$*" in
*enable*) sh -c "exec $(sed -n 's/^ExecStart=//p' "$unit")" >> "$here/service.log" 2>&1 & echo $! > "$here/pid" ;;
*disable*)
    [ -e "$here/pid" ] || exit 1
    pid=$(cat "$here/pid")
    rm "$here/pid"  # once it is gone, the number may be another's
    kill "$pid" && tail -s 0.1 --pid="$pid" -f /dev/null ;;
esac
"""
NEXT = "0.2.0"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path) as found:
        yield found


ITS_OWN_UNITS = 'mount --bind "$UNITS" /etc/systemd/system && exec sh -c "$1"'
"""What root installs there is this machine's alone: the one that runs the tests may have a service of ComputeMesh."""


class Machine:
    """One without ComputeMesh, on which services run."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.home = folder, folder / "home"
        (folder / "units").mkdir(parents=True)
        (folder / "bin").mkdir()
        (folder / "bin" / "systemctl").write_text(SYSTEMCTL)
        (folder / "bin" / "systemctl").chmod(0o755)
        self.environment = {
            **os.environ,
            **make_index(folder / "index"),
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "HOME": str(folder),
            "UNITS": str(folder / "units"),
            "COMPUTEMESH_HOME": str(self.home),
            "COMPUTEMESH_INSTALLATION": str(folder / "installation"),
            "DASK_COMPUTEMESH__AGENT__TASK_LIMITS__READ": repr(OWN),
        }

    def run(self, command: str) -> str:
        alone = ["unshare", "--mount", "sh", "-c", ITS_OWN_UNITS, "sh"] if os.geteuid() == 0 else ["sh", "-c"]
        ran = subprocess.run(
            [*alone, command],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert ran.returncode == 0, ran.stderr
        return ran.stdout + ran.stderr

    def mesh(self, *arguments: str) -> str:
        return self.run(" ".join([str(self.folder / "installation" / "bin" / "mesh"), *arguments]))

    def environments(self) -> list[Path]:
        return [marked.parent for marked in self.folder.glob("installation/*/computemesh-is-complete")]

    def left(self) -> list[str]:
        own = {"index", "bin", "units", ".cache", ".rustup"}  # the last two are pip's: it asks for Rust's version
        found = [*self.folder.iterdir(), *self.folder.glob("units/*"), *self.folder.glob(".config/**/*")]
        systemd = self.folder / ".config/systemd/user"  # Other services share this directory and its parents.
        return [path.name for path in found if path.name not in own and not systemd.is_relative_to(path)]


def offered(cluster: MeshHarness) -> dict[str, bytes]:
    """Fetch the driver's wheel as anybody can, and return its files."""
    anybody = ssl.create_default_context()
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    name = f"computemesh-{__version__}-py3-none-any.whl"
    with urllib.request.urlopen(f"https://{cluster.address}/install/{name}", context=anybody) as response:
        archive = zipfile.ZipFile(io.BytesIO(response.read()))
    return {name: archive.read(name) for name in archive.namelist()}


def unzip_into(folder: Path, wheel: Path | io.BytesIO) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)


def restart(cluster: MeshHarness, version: str, files: dict[str, bytes]) -> None:
    """Start the driver anew as another version, from that version's files."""
    cluster.stop("driver")
    unzip_into(cluster.directory / version, io.BytesIO(pack_wheel(files).data))
    cluster.start_driver(PYTHONPATH=str(cluster.directory / version), PYTHONSAFEPATH="1")
    cluster.wait_for_nodes("desk")


@pytest.mark.timeout(400)
def test_a_machine_is_installed_upgraded_goes_back_from_what_does_not_start_and_is_left_clean(cluster, tmp_path):
    cluster.start_driver()
    machine = Machine(tmp_path / "desk")
    command = cluster.token(name="desk")["install"]
    machine.run(f"{command} --dedicated --threads 1 --memory 1GB")
    try:
        cluster.wait_for_nodes("desk")
        ours = offered(cluster)
        (first,) = machine.environments()
        # What is installed puts together the very wheel that it came from, so this node could be a driver.
        again = "from computemesh.driver.deploy.installer import own_wheel; print(own_wheel().digest[:8])"
        assert machine.run(f"{first}/bin/python -c '{again}'").strip() == first.name.partition("-")[2]
        # Somebody has installed what tasks need there.
        unzip_into(next(first.glob("lib/*/site-packages")), machine.folder / "index" / f"{EXTRA}-1.0-py3-none-any.whl")

        # The driver is upgraded first, and its nodes go on under it.
        restart(cluster, NEXT, as_version(ours, NEXT))
        assert cluster.node("desk")["info"]["computemesh"] == __version__
        done = run_cli("upgrade", "--home", str(cluster.home), timeout=240)
        assert done.returncode == 0, done.stdout + done.stderr
        assert cluster.node("desk")["info"]["computemesh"] == NEXT
        assert cluster.node("desk")["worker"], "it was said to serve again"
        assert NEXT in machine.mesh("--version")
        assert list(machine.folder.glob(f"installation/{NEXT}-*/lib/*/site-packages/{EXTRA}-1.0.dist-info"))

        # Back to the version before, of which something is broken by now that only an agent's start shows.
        assert first in machine.environments()
        (module,) = first.glob("lib/*/site-packages/computemesh/node_agent/agent.py")
        module.write_text("raise RuntimeError('broken since then')\n")
        restart(cluster, __version__, ours)
        done = run_cli("upgrade", "--home", str(cluster.home), timeout=240)
        assert done.returncode == 1, done.stdout
        (failed,) = cluster.events("upgrade-failed")
        assert f"{__version__} is not welcome, {NEXT} runs again" in failed["text"]
        assert "RuntimeError: broken since then" in failed["text"]
        cluster.wait_for_nodes("desk")
        assert cluster.node("desk")["info"]["computemesh"] == NEXT
        assert first not in machine.environments()
    finally:
        said = machine.mesh("leave", "--uninstall")
    assert "gone from this machine" in said
    assert machine.left() == []
    wait_for(lambda: cluster.events("node-left"), "its goodbye")
