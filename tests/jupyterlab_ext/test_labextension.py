"""The committed bundles match their sources and are installed where Jupyter finds them."""

import gzip
import importlib.util
import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "jupyterlab_ext"
LABEXTENSION = PACKAGE / "labextension"
PAGE = ROOT / "driver" / "page"
BUILD_SCRIPT = PACKAGE / "ui" / "build.py"
VARIABLE = re.compile(r"--jp-[\w-]+")


@pytest.mark.timeout(600)
@pytest.mark.packaging
def test_bundles_up_to_date():
    """Requires the npm registry."""
    process = subprocess.run(
        [sys.executable, str(BUILD_SCRIPT), "--check"], capture_output=True, text=True, timeout=590
    )
    assert process.returncode == 0, process.stdout + process.stderr


def test_diff_directories(tmp_path):
    spec = importlib.util.spec_from_file_location("panel_build", BUILD_SCRIPT)
    build = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(build)
    left, right = tmp_path / "one", tmp_path / "other"
    for directory in (left, right):
        (directory / "static").mkdir(parents=True)
        (directory / "static" / "same.js").write_text("same")
        (directory / "package.json").write_text(directory.name)
    (right / "static" / "stale.js").write_text("x")
    assert build.diff_directories(left, right) == ["package.json", "static/stale.js"]
    assert build.diff_directories(left, left) == []


def test_bundles_small_and_lock_file_portable():
    files = [file for file in LABEXTENSION.rglob("*") if file.is_file()]
    assert sum(file.stat().st_size for file in files) < 150_000
    assert sum(len(gzip.compress(file.read_bytes())) for file in PAGE.iterdir()) < 100_000
    lock = (PACKAGE / "ui" / "yarn.lock").read_text("utf-8")
    assert "://" not in lock, "a lock file with addresses would tie the build to one registry"


def test_styles_use_only_theme_colors():
    style = "".join(file.read_text("utf-8") for file in (PACKAGE / "ui" / "style").glob("*.css"))
    assert "var(--jp-" in style
    assert "#" not in style
    assert "rgb" not in style


def test_standalone_theme_defines_all_variables():
    used = {
        name for file in (PACKAGE / "ui" / "style").glob("*.css") for name in VARIABLE.findall(file.read_text("utf-8"))
    }
    light, _, dark = (
        (PACKAGE / "ui" / "page" / "theme.css").read_text("utf-8").partition("@media (prefers-color-scheme")
    )
    assert used <= set(VARIABLE.findall(light))
    colors = {name for name in used if "font-size" not in name and "family" not in name}
    assert colors <= set(VARIABLE.findall(dark))


@pytest.mark.packaging
def test_jupyter_data_files_installed():
    data = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["data-files"]
    installed = {
        f"{target}/{file.relative_to(ROOT).name}"
        for target, patterns in data.items()
        for pattern in patterns
        for file in ROOT.glob(pattern)
    }
    name = json.loads((LABEXTENSION / "package.json").read_text())["name"]
    load = json.loads((LABEXTENSION / "package.json").read_text())["jupyterlab"]["_build"]["load"]
    for expected in (
        f"share/jupyter/labextensions/{name}/package.json",
        f"share/jupyter/labextensions/{name}/install.json",
        f"share/jupyter/labextensions/{name}/{load}",
        "etc/jupyter/jupyter_server_config.d/computemesh.json",
        "share/jupyter/kernels/computemesh/kernel.json",
        "share/jupyter/kernels/computemesh/logo-svg.svg",
    ):
        assert expected in installed


def test_package_versions_match():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert json.loads((PACKAGE / "ui" / "package.json").read_text())["version"] == project["version"]
