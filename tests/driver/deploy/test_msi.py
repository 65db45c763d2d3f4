"""Contents of the Windows installer, inspected with msitools."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from computemesh.driver.deploy.installer import Wheel, format_wheel_name
from computemesh.driver.deploy.msi import build_msi

pytestmark = pytest.mark.packaging


WHEEL = Wheel(format_wheel_name("1.2.3"), b"a wheel")


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("msi") / "computemesh.msi"
    build_msi(file, WHEEL, "driver.example:8790", "sha256:abc", "3.11")
    return file


def read_table(package: Path, name: str) -> dict[str, list[str]]:
    """Return a table's rows by their first column."""
    result = subprocess.run(["msiinfo", "export", package, name], capture_output=True, text=True, check=True)
    rows = [line.split("\t") for line in result.stdout.splitlines()[3:]]
    return {row[0]: row[1:] for row in rows}


def test_installs_per_user(package):
    files = {row[1].rpartition("|")[2] for row in read_table(package, "File").values()}
    assert files == {WHEEL.name, "install.cmd"}
    assert read_table(package, "Directory")["INSTALLDIR"][0] == "LocalAppDataFolder"
    assert read_table(package, "Property")["ProductVersion"] == ["1.2.3"]


def test_custom_action_order(package):
    order = {action: int(row[1]) for action, row in read_table(package, "InstallExecuteSequence").items()}
    assert order["FindShell"] < order["Leave"] < order["RemoveFiles"]
    assert order["InstallFiles"] < order["Join"] < order["InstallFinalize"]
    actions = read_table(package, "CustomAction")
    # Custom action type 50 runs the executable named by a property. The other values are flags.
    deferred, ignored = 1024, 64
    assert int(actions["Join"][0]) == 50 + deferred
    assert int(actions["Leave"][0]) == 50 + deferred + ignored
    assert actions["Join"][2] == '/c ""[INSTALLDIR]install.cmd" "[TOKEN]""'
    assert read_table(package, "Property")["MsiHiddenProperties"] == ["TOKEN"]


def test_script_joins_mesh(package, tmp_path):
    subprocess.run(["msiextract", "-C", tmp_path, package], capture_output=True, check=True)
    (script,) = tmp_path.rglob("install.cmd")
    assert (script.parent / WHEEL.name).read_bytes() == WHEEL.data
    assert b"join driver.example:8790 --ca sha256:abc --token %1 --install-service\r\n" in script.read_bytes()
