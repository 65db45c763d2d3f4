"""Imports are fast, and the wheel lists every package. import-linter checks the layers."""

import subprocess
import sys
import tomllib

import pytest

from tests.directories import REPOSITORY


def test_every_package_is_listed():
    settings = tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]
    packages = {
        ".".join([name, *file.parent.relative_to(REPOSITORY / folder).parts])
        for name, folder in settings["package-dir"].items()
        for file in (REPOSITORY / folder).rglob("__init__.py")
    }
    assert set(settings["packages"]) == packages


def test_importing_the_face_loads_nothing_heavy():
    code = (
        "import sys, computemesh; heavy = {'distributed', 'dask', 'IPython', 'numpy', 'tornado', 'cryptography'};"
        "print(sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_help_lists_every_rooms_commands_and_loads_nothing_heavy():
    code = (
        "import sys\nfrom click.testing import CliRunner\nfrom computemesh.cli import mesh\n"
        "print(CliRunner().invoke(mesh, ['--help']).output)\n"
        "heavy = {'distributed', 'IPython', 'numpy', 'tornado', 'cryptography', 'rich'}\n"
        "print('HEAVY', sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    for command in ("up", "join", "login", "token", "nodes", "node", "events", "why", "cordon", "drain", "lab"):
        assert f"\n  {command} " in done.stdout, command
    assert "HEAVY []" in done.stdout


def test_an_unknown_name_is_an_ordinary_attribute_error():
    import computemesh

    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        _ = computemesh.nonsense
