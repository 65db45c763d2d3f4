"""Verification and error reporting in the install script."""

from __future__ import annotations

import asyncio
import datetime
import os
import shutil
import subprocess
from importlib.metadata import version
from pathlib import Path

import pytest

from computemesh.driver.auth.ca import ensure_identity, open_authority
from computemesh.driver.deploy.installer import InstallerService, Wheel, format_wheel_name, pin_dask
from computemesh.exceptions import ConfigurationError, RequestRejectedError
from computemesh.net.api_client import local_versions
from computemesh.security.certificates import Role

WHEEL = Wheel(format_wheel_name("9.9.9"), b"genuine")


def make_installer(directory: Path, build=lambda: WHEEL) -> InstallerService:
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(directory / "driver", now)
    identity, _ = ensure_identity(authority, directory / "driver", Role.DRIVER, "driver", "10.0.0.5:8790", [], now)
    return InstallerService(identity, lambda: authority.pin, 20, build)


def run_script(
    directory: Path, *changes: tuple[str, str], path: str = os.environ["PATH"]
) -> subprocess.CompletedProcess:
    """Run the script with text replacements. It downloads the wheel from `directory`."""
    script = asyncio.run(make_installer(directory).script("10.0.0.5:8790"))
    for old, new in (("url=https://10.0.0.5:8790/install", f"url=file://{directory}"), *changes):
        assert old in script
        script = script.replace(old, new, 1)
    environment = {**os.environ, "PATH": path, "COMPUTEMESH_INSTALLATION": str(directory / "installation")}
    command = [shutil.which("sh"), "-s", "--", "--token", "x.y"]
    return subprocess.run(command, input=script, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.packaging
def test_tampered_wheel_is_rejected(tmp_path):
    (tmp_path / WHEEL.name).write_bytes(b"tampered")
    result = run_script(tmp_path)
    assert result.returncode == 1
    assert "Checksum mismatch for" in result.stderr
    assert "Nothing was installed" in result.stderr
    assert not (tmp_path / "installation").exists()


@pytest.mark.packaging
def test_verified_wheel_is_run(tmp_path):
    (tmp_path / WHEEL.name).write_bytes(WHEEL.data)
    result = run_script(tmp_path)
    assert "No module named" in result.stderr, "the dummy wheel was executed"


def test_missing_python(tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "python3").write_text("#!/bin/sh\necho 3.9\n")
    (programs / "python3").chmod(0o755)
    result = run_script(tmp_path, path=str(programs))
    assert result.returncode == 1
    required = local_versions().python
    assert f"The mesh requires Python {required}, which is not on the PATH, python3 is 3.9" in result.stderr
    assert f"apt install python{required}" in result.stderr


def test_truncated_script_does_nothing(tmp_path):
    result = run_script(tmp_path, ('\nmain "$@"', "\n"))
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_build_error_is_shown_by_script(tmp_path):
    def fail() -> Wheel:
        raise ConfigurationError("no setuptools; it's missing")

    script = asyncio.run(make_installer(tmp_path, fail).script("10.0.0.5:8790"))
    result = subprocess.run(["sh"], input=script, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (1, "Error: no setuptools; it's missing\n")


@pytest.mark.parametrize("host", ["", "driver;reboot", "$(reboot)", "driver:8790\nreboot", "a b"])
def test_host_header_injection(tmp_path, host):
    with pytest.raises(RequestRejectedError, match="Invalid Host header"):
        asyncio.run(make_installer(tmp_path).script(host))


def test_command_pins_key_and_hides_token(tmp_path):
    command = make_installer(tmp_path).command("abc.secret")
    fetch, _, rest = command.partition(" | ")
    assert "--pinnedpubkey sha256//" in fetch
    assert "secret" not in fetch
    assert rest == "sh -s -- --token abc.secret"


def test_wheel_pins_dask_to_driver_version():
    path = "computemesh-1.0.dist-info/METADATA"
    metadata = 'Requires-Dist: dask{}\nRequires-Dist: distributed{}\nRequires-Dist: dask[array]; extra == "demo"\n'
    files = pin_dask({path: metadata.format("<2099,>=2020", "<2099,>=2020").encode()})
    assert files[path].decode() == metadata.format(f"=={version('dask')}", f"=={version('distributed')}")
    assert pin_dask(files) == files
