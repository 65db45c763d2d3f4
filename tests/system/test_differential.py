"""Each notebook gives the same values and the same files on a mesh as on a `LocalCluster`."""

from __future__ import annotations

import hashlib
import inspect
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import uv

from computemesh.testing.environments import capture_subset, install_environment
from tests.system import scenarios
from tests.system.conftest import REPOSITORY
from tests.system.kernels import Kernel, start_kernel, start_mesh

pytestmark = pytest.mark.timeout(900)

TORCH = "torch==2.13.0"
TORCH_SCENARIO = "pytorch_data_loader"
SCENARIOS = [name for name, _ in inspect.getmembers(scenarios, inspect.isfunction) if name != TORCH_SCENARIO]
PACKAGES = ("computemesh", "ipykernel", "matplotlib", "pandas", "pyarrow", "scikit-learn", "zarr")


class Comparison:
    def __init__(self, project: Path, local: Kernel, mesh: Kernel) -> None:
        self._project, self._local, self._mesh = project, local, mesh
        local.run(scenarios.SETUP)
        assert "Client() uses your cluster on the mesh" in mesh.run(scenarios.SETUP).text
        assert mesh.value("client.submit(os.getenv, 'COMPUTEMESH_NODE').result()") in ("desk", "rack")

    def check(self, name: str) -> None:
        cell = textwrap.dedent(inspect.getsource(getattr(scenarios, name)).partition("\n")[2])
        assert self._run(self._mesh, cell) == self._run(self._local, cell)

    def _run(self, kernel: Kernel, cell: str) -> tuple[str, dict[str, str]]:
        for entry in self._project.iterdir():
            shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
        value = kernel.run(cell).value
        files = (path for path in self._project.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
        return value, {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@contextmanager
def compare(directories: pytest.TempPathFactory, python: Path | None, **variables: str) -> Iterator[Comparison]:
    project = directories.mktemp("project")
    with (
        start_mesh(directories.mktemp("mesh"), "desk", "rack", bare=python is not None) as harness,
        # Dask's worker processes are daemonic by default, and could not start those of a data loader.
        start_kernel(project, None, python, DASK_DISTRIBUTED__WORKER__DAEMON="False") as local,
        start_kernel(project, harness.get_home("alice"), python, **variables) as mesh,
    ):
        yield Comparison(project, local, mesh)


@pytest.fixture(scope="class")
def comparison(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Comparison]:
    python = install_environment(capture_subset(*PACKAGES), tmp_path_factory.mktemp("venv"))
    install = ["pip", "install", "--quiet", "--compile-bytecode", "-p", python, "--group", "scenarios"]
    subprocess.run([uv.find_uv_bin(), *install, "--constraints", "requirements.lock"], cwd=REPOSITORY, check=True)
    with compare(tmp_path_factory, python) as comparison:
        yield comparison


@pytest.mark.workspace
class TestBareNodes:
    @pytest.mark.parametrize("name", SCENARIOS)
    def test_scenario(self, comparison, name):
        comparison.check(name)


@pytest.mark.workspace
def test_pytorch(tmp_path_factory):
    python = install_environment(capture_subset(*PACKAGES), tmp_path_factory.mktemp("venv"))
    subprocess.run([sys.executable, "-m", "pip", "--python", python, "install", "--quiet", TORCH], check=True)
    # The nodes may have no access to PyTorch's own index.
    with compare(tmp_path_factory, python, DASK_COMPUTEMESH__ENVIRONMENTS__UPLOAD="['torch']") as comparison:
        comparison.check(TORCH_SCENARIO)


@pytest.mark.workspace
@pytest.mark.component
def test_common_scenarios(tmp_path_factory):
    with compare(tmp_path_factory, None) as comparison:
        for name in ("csv_glob", "parquet_round_trip", "zarr_read", "zarr_write", "images"):
            comparison.check(name)
