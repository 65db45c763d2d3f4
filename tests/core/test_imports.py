"""Imports are fast, and the wheel lists every package. import-linter checks the layers."""

import subprocess
import sys
import tomllib

import pytest

from tests.directories import REPOSITORY


def test_every_package_is_listed():
    settings = tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]
    packages = {
        ".".join([name, *file.parent.relative_to(REPOSITORY / directory).parts])
        for name, directory in settings["package-dir"].items()
        for file in (REPOSITORY / directory).rglob("__init__.py")
    }
    assert set(settings["packages"]) == packages


def test_import_is_lightweight():
    code = (
        "import sys, computemesh; heavy = {'distributed', 'dask', 'IPython', 'numpy', 'tornado', 'cryptography'};"
        "print(sorted(heavy & set(sys.modules)))"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"


def test_help_is_complete_and_lightweight():
    code = (
        "import sys\nfrom click.testing import CliRunner\nfrom computemesh.cli import mesh\n"
        "print(CliRunner().invoke(mesh, ['--help']).output)\n"
        "heavy = {'distributed', 'IPython', 'numpy', 'tornado', 'cryptography', 'rich'}\n"
        "print('HEAVY', sorted(heavy & set(sys.modules)))"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    for command in ("up", "join", "login", "token", "nodes", "node", "events", "why", "cordon", "drain", "lab"):
        assert f"\n  {command} " in result.stdout, command
    assert "HEAVY []" in result.stdout


def test_unknown_attribute():
    import computemesh

    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        _ = computemesh.nonsense
