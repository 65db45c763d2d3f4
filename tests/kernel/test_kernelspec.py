"""Installation of the kernelspec and its logos."""

import json
import struct
from pathlib import Path

import pytest

from computemesh.kernel import cli

SPEC = Path(cli.__file__).with_name("kernelspec")


def test_install_copies_logos(tmp_path, monkeypatch):
    monkeypatch.setattr(cli, "_get_kernels_directory", lambda user: tmp_path)
    directory = cli.install_kernelspec(user=True, executable="/usr/bin/some-python")
    spec = json.loads((directory / "kernel.json").read_text())
    assert spec["argv"][0] == "/usr/bin/some-python"
    for logo in cli.LOGOS:
        assert (directory / logo).read_bytes() == (SPEC / logo).read_bytes()


def test_generated_spec_matches_packaged():
    packaged = json.loads((SPEC / "kernel.json").read_text())
    generated = cli.build_kernelspec("python")
    assert generated == packaged


@pytest.mark.parametrize("size", [32, 64])
def test_logo_size(size):
    data = (SPEC / f"logo-{size}x{size}.png").read_bytes()
    assert data.startswith(b"\x89PNG")
    assert struct.unpack(">II", data[16:24]) == (size, size)
