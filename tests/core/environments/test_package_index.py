"""Builds from this machine's real package index."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace

import pytest

from computemesh._version import __version__
from computemesh.environments.builder import EnvironmentBuilder
from computemesh.environments.distributions import get_python_version
from computemesh.environments.interpreters import find_interpreter
from computemesh.testing.environments import UnconfinedRunner, base_python, capture_subset
from tests.core.environments.conftest import evaluate

pytestmark = pytest.mark.packaging


async def build(directory, captured):
    async def fetch(user, package, destination):
        shutil.copy(captured.wheels[package.sha256], destination)

    builder = EnvironmentBuilder(directory, UnconfinedRunner(), fetch)
    # Another fingerprint keeps the builder from using the interpreter that runs the tests.
    packages = [replace(package, fingerprint="0") if package.wheel else package for package in captured.spec.packages]
    prepared = await builder.prepare("ada", "one", replace(captured.spec, packages=tuple(packages)), print)
    await builder.close()
    assert prepared.built
    return prepared


async def test_notebook_environment_is_reproduced(tmp_path):
    prepared = await build(tmp_path, capture_subset("computemesh", "numpy"))
    assert evaluate(prepared, "dask.array", "ones(10, chunks=5).sum().compute()") == "10.0"
    assert evaluate(prepared, "computemesh.kernel", "__file__").startswith(str(tmp_path))


async def test_other_python_version(tmp_path):
    versions = [name for name in ("3.12", "3.13", "3.11") if name != get_python_version() and find_interpreter(name)]
    if not versions:
        pytest.skip("this machine has only one supported Python version")
    captured = capture_subset("computemesh")
    prepared = await build(tmp_path, replace(captured, spec=replace(captured.spec, python=versions[0])))
    assert evaluate(prepared, "platform", "python_version()").startswith(f"{versions[0]}.")
    assert evaluate(prepared, "computemesh", "__version__") == __version__


def test_base_python_has_no_extras():
    script = "import computemesh, distributed, importlib.util as u; print(u.find_spec('pandas'), computemesh.__file__)"
    output = subprocess.check_output([base_python(), "-I", "-c", script], text=True)
    assert output.startswith(f"None {base_python().parent.parent}")
