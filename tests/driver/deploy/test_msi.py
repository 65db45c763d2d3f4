"""The Windows package, as `msiinfo` reads it; Windows itself is not here."""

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


def table(package: Path, name: str) -> dict[str, list[str]]:
    """Return a table's rows by their first column."""
    ran = subprocess.run(["msiinfo", "export", package, name], capture_output=True, text=True, check=True)
    rows = [line.split("\t") for line in ran.stdout.splitlines()[3:]]
    return {row[0]: row[1:] for row in rows}


def test_it_brings_wheel_and_script_into_the_users_own_folder(package):
    files = {row[1].rpartition("|")[2] for row in table(package, "File").values()}
    assert files == {WHEEL.name, "install.cmd"}
    assert table(package, "Directory")["INSTALLDIR"][0] == "LocalAppDataFolder"
    assert table(package, "Property")["ProductVersion"] == ["1.2.3"]


def test_it_joins_once_its_files_are_there_and_leaves_before_they_go(package):
    order = {action: int(row[1]) for action, row in table(package, "InstallExecuteSequence").items()}
    assert order["FindShell"] < order["Leave"] < order["RemoveFiles"]
    assert order["InstallFiles"] < order["Join"] < order["InstallFinalize"]
    actions = table(package, "CustomAction")
    # Windows Installer's types: 50 runs a program that a property names, 1024 among the other changes.
    deferred, ignored = 1024, 64
    assert int(actions["Join"][0]) == 50 + deferred
    assert int(actions["Leave"][0]) == 50 + deferred + ignored
    assert actions["Join"][2] == '/c ""[INSTALLDIR]install.cmd" "[TOKEN]""'
    assert table(package, "Property")["MsiHiddenProperties"] == ["TOKEN"]


def test_its_script_does_what_the_install_script_does_elsewhere(package, tmp_path):
    subprocess.run(["msiextract", "-C", tmp_path, package], capture_output=True, check=True)
    (script,) = tmp_path.rglob("install.cmd")
    assert (script.parent / WHEEL.name).read_bytes() == WHEEL.data
    assert b"join driver.example:8790 --ca sha256:abc --token %1 --install-service\r\n" in script.read_bytes()
