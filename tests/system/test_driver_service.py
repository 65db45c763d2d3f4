"""The driver's unit, with a real driver. A script stands in for ``systemctl``, and does not restart the driver."""

import os
import subprocess
import sys

import pytest

from computemesh.driver.cli.service import render_unit
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.utils.services import DRIVER_UNIT

pytestmark = pytest.mark.packaging

SYSTEMCTL = f"""#!/bin/sh
cd "$HOME"
case "$*" in
*enable*)
    command=$(sed -n 's/^ExecStart=//p' {DRIVER_UNIT})
    (sh -c "$command"; echo $? > status) < /dev/null > log 2>&1 & ;;
*show*) [ -e status ] || echo ActiveState=active NRestarts=0 ;;
esac
"""
# The units of the host must stay untouched, also if the tests run as root.
MESH = """import pathlib
from computemesh.cli import main
from computemesh.utils import services
services.SYSTEM_UNITS = pathlib.Path.home()
main()
"""


@pytest.mark.parametrize("user", ["root", ""])
def test_unit_is_valid(tmp_path, user):
    (unit := tmp_path / DRIVER_UNIT).write_text(render_unit(tmp_path / "50% $home", user))
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=True)
    assert DRIVER_UNIT not in result.stderr


def test_install_and_down(tmp_path):
    (tmp_path / ".config" / "systemd").mkdir(parents=True)
    (tmp_path / ".config" / "systemd" / "user").symlink_to(tmp_path)
    for name, script in (("systemctl", SYSTEMCTL), ("loginctl", "#!/bin/sh\n")):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)

    def run(*arguments):
        environment = {**os.environ, "HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
        command = [sys.executable, "-c", MESH, *arguments]
        return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout

    with MeshHarness() as mesh:
        ports = "--port", str(mesh.port), "--scheduler-port", str(mesh.scheduler_port)
        try:
            assert "is running" in run(
                "up", "--install-service", "--home", str(mesh.home), "--host", "127.0.0.1", *ports
            )
            assert mesh.api.get("/v1/tokens") == []
            assert run("service", "status", "--driver") == "running\n"
        finally:
            down = run_cli("down", "--yes", "--home", str(mesh.home))
        assert down.returncode == 0, down.stderr
        assert wait_for(lambda: (tmp_path / "status").exists() and (tmp_path / "status").read_text()) == "0\n"
        assert "Removed" in run("service", "uninstall", "--driver")
        assert not (tmp_path / DRIVER_UNIT).exists()
