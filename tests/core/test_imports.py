"""Imports are fast and acyclic, and the wheel lists every package. import-linter checks the layers."""

import subprocess
import sys
import tomllib
from graphlib import TopologicalSorter

import grimp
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


def test_no_import_cycles():
    """The graph includes imports inside functions. Imports under ``TYPE_CHECKING`` never run."""
    graph = grimp.build_graph("computemesh", exclude_type_checking_imports=True, cache_dir=None)
    assert "computemesh.driver.core" in graph.modules, "The symbolic links in computemesh/ are missing."
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError, which lists the modules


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
        "heavy = {'distributed', 'IPython', 'numpy', 'tornado', 'cryptography', 'rich', 'sqlalchemy', 'msgspec'}\n"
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
