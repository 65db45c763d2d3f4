"""The install script runs nothing that was not checked, and says what is missing."""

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

WHEEL = Wheel(format_wheel_name("9.9.9"), b"what the driver runs")


def offer_in(folder: Path, make=lambda: WHEEL) -> InstallerService:
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(folder / "driver", now)
    identity, _ = ensure_identity(authority, folder / "driver", Role.DRIVER, "driver", "10.0.0.5:8790", [], now)
    return InstallerService(identity, authority.pin, 20, make)


def run(folder: Path, *changes: tuple[str, str], path: str = os.environ["PATH"]) -> subprocess.CompletedProcess:
    """Run the script with some of its text changed; its "wheel" lies in `folder`."""
    script = asyncio.run(offer_in(folder).script("10.0.0.5:8790"))
    for old, new in (("url=https://10.0.0.5:8790/install", f"url=file://{folder}"), *changes):
        assert old in script
        script = script.replace(old, new, 1)
    environment = {**os.environ, "PATH": path, "COMPUTEMESH_INSTALLATION": str(folder / "installation")}
    command = [shutil.which("sh"), "-s", "--", "--token", "x.y"]
    return subprocess.run(command, input=script, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.packaging
def test_a_wheel_that_is_not_the_drivers_is_not_run(tmp_path):
    (tmp_path / WHEEL.name).write_bytes(b"what somebody in between likes better")
    done = run(tmp_path)
    assert done.returncode == 1
    assert "Checksum mismatch for" in done.stderr
    assert "Nothing was installed" in done.stderr
    assert not (tmp_path / "installation").exists()


@pytest.mark.packaging
def test_a_wheel_that_is_right_is_run(tmp_path):
    (tmp_path / WHEEL.name).write_bytes(WHEEL.data)
    done = run(tmp_path)
    assert "No module named" in done.stderr, "Python was given the wheel, which holds no module here"


def test_a_machine_without_the_meshs_python_is_told_which_it_needs(tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "python3").write_text("#!/bin/sh\necho 3.9\n")
    (programs / "python3").chmod(0o755)
    done = run(tmp_path, path=str(programs))
    assert done.returncode == 1
    wanted = local_versions().python
    assert f"The mesh requires Python {wanted}, which is not on the PATH, python3 is 3.9" in done.stderr
    assert f"apt install python{wanted}" in done.stderr


def test_half_a_script_does_nothing(tmp_path):
    done = run(tmp_path, ('\nmain "$@"', "\n"))
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_a_driver_that_cannot_build_itself_says_so_where_the_script_runs(tmp_path):
    def fails() -> Wheel:
        raise ConfigurationError("no setuptools; it's missing")

    script = asyncio.run(offer_in(tmp_path, fails).script("10.0.0.5:8790"))
    done = subprocess.run(["sh"], input=script, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "Error: no setuptools; it's missing\n")


@pytest.mark.parametrize("host", ["", "driver;reboot", "$(reboot)", "driver:8790\nreboot", "a b"])
def test_no_word_of_a_request_is_run(tmp_path, host):
    with pytest.raises(RequestRejectedError, match="Invalid Host header"):
        asyncio.run(offer_in(tmp_path).script(host))


def test_the_command_pins_the_drivers_key_and_keeps_the_token_out_of_the_address(tmp_path):
    command = offer_in(tmp_path).command("abc.secret")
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
