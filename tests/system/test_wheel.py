"""Build the wheel and use it in clean environments outside the clone. Requires the package index."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import bootstrap
from tests.directories import REPOSITORY, make_accessible

pytestmark = pytest.mark.packaging

IMPORT_MODULES = """
import importlib, importlib.metadata, sys
import computemesh
import papermill  # It loads its engines on import, so it must be imported before them.

for name in sys.argv[1:]:
    assert importlib.import_module(name).__file__.startswith(sys.prefix), name
for name in computemesh.__all__:
    getattr(computemesh, name)
for entry_point in importlib.metadata.distribution("computemesh").entry_points:
    entry_point.load()
print("imported")
"""
RUN_TASKS = """
import sys
import computemesh as mesh

def locate():
    import computemesh
    return computemesh.__file__

with mesh.LocalMesh(n_nodes=1) as cluster:
    cluster.get_client()
    for executor in ("thread", "process"):
        assert mesh.task(locate, executor=executor).submit().result(90).startswith(sys.prefix)
"""


def run(*command: str | Path, cwd: Path) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def source_files(*directories: str) -> list[Path]:
    listing = run(
        "git", "-c", "safe.directory=*", "ls-files", "-co", "--exclude-standard", *directories, cwd=REPOSITORY
    )
    return [Path(name) for name in listing.splitlines() if (REPOSITORY / name).exists()]


def copy_clone(directory: Path, symlinks: bool = True) -> Path:
    """Copy the source tree. Without `symlinks`, links become text files, as in a Git checkout on Windows."""
    for path in source_files():
        source, target = REPOSITORY / path, directory / path
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_symlink() and not symlinks:
            target.write_text(str(source.readlink()))
        else:
            shutil.copy(source, target, follow_symlinks=False)
    return directory


def build(source: Path, kind: str = "wheel") -> Path:
    run(sys.executable, "-c", f"from setuptools import build_meta; build_meta.build_{kind}('dist')", cwd=source)
    (archive,) = (source / "dist").iterdir()
    return archive


def checksums(wheel: Path) -> dict[str, int]:
    with zipfile.ZipFile(wheel) as archive:
        return {file.filename: file.CRC for file in archive.infolist() if not file.filename.endswith("/RECORD")}


def install(requirement: str, directory: Path) -> Path:
    """Create an environment with only `requirement` and its locked dependencies. Return its root."""
    make_accessible(directory)
    venv = directory / "venv"
    bootstrap.create_venv(str(venv))
    options = ["--python", venv, "--constraints", "requirements.lock"]
    run(bootstrap.find_uv(), "pip", "install", *options, requirement, cwd=REPOSITORY)
    return venv


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(copy_clone(tmp_path_factory.mktemp("clone")))


def test_wheel_has_all_modules_and_data(wheel):
    expected = set()
    for path in source_files(*bootstrap.SOURCES):
        # The extension's sources are not distributed, and its bundles are installed in Jupyter's directories.
        is_frontend = path.parts[0] == "jupyterlab_ext" and (path.suffix != ".py" or path.parts[1] == "ui")
        if not is_frontend and not (REPOSITORY / path).is_symlink():
            expected.add("computemesh/" + path.as_posix().removeprefix("computemesh/"))
    assert {name for name in checksums(wheel) if name.startswith("computemesh/")} == expected


def test_build_from_sdist(wheel, tmp_path):
    run("tar", "-xf", build(copy_clone(tmp_path / "clone"), "sdist"), cwd=tmp_path)
    (source,) = tmp_path.glob("computemesh-*")
    assert checksums(build(source)) == checksums(wheel)


def test_build_without_symlinks(wheel, tmp_path):
    assert checksums(build(copy_clone(tmp_path, symlinks=False))) == checksums(wheel)


def test_all_modules_import(wheel, tmp_path):
    venv = install(f"{wheel}[benchmarks,postgresql,sql]", tmp_path)  # These extras include every optional dependency.
    files = [name for name in checksums(wheel) if name.endswith(".py")]
    modules = [name.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for name in files]
    assert run(venv / "bin/python", "-c", IMPORT_MODULES, *modules, cwd=tmp_path) == "imported\n"


def test_install_without_extras(wheel, tmp_path):
    venv = install(str(wheel), tmp_path)
    (package,) = venv.glob("lib/*/site-packages/computemesh")
    for file in (
        package / "__init__.pyi",
        package / "computemesh.yaml",
        package / "computemesh-schema.yaml",
        package / "driver/deploy/install.sh",
        package / "driver/page/index.html",
        venv / "etc/jupyter/jupyter_server_config.d/computemesh.json",
        venv / "share/jupyter/kernels/computemesh/kernel.json",
        venv / "share/jupyter/labextensions/computemesh-lab/package.json",
    ):
        assert file.is_file()
    assert "join" in run(venv / "bin/mesh", "--help", cwd=tmp_path)
    run(venv / "bin/python", "-c", RUN_TASKS, cwd=tmp_path)
