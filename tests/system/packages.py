"""An offline package index, and ComputeMesh wheels with other version numbers.

The index has an empty wheel for each dependency. One of them adds the test environment's packages to `sys.path`, so pip
resolves and installs a working environment in a second.
"""

from __future__ import annotations

import io
import re
import sys
import tomllib
import zipfile
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path

from packaging.requirements import Requirement

from computemesh.driver.deploy.installer import build_wheel, pack_wheel

EXTRA_PACKAGE = "task_dependency"
"""A package that ComputeMesh does not need."""
SITE_PACKAGES = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]


def make_index(directory: Path) -> dict[str, str]:
    """Create the index and return the environment variables that restrict pip to it."""
    directory.mkdir()
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]
    requirements = map(Requirement, project["dependencies"])
    names = {
        requirement.name for requirement in requirements if requirement.marker is None or requirement.marker.evaluate()
    }
    for name, package_version in {**{name: version(name) for name in names}, EXTRA_PACKAGE: "1.0"}.items():
        stem = f"{re.sub('[-.]+', '_', name)}-{package_version}"
        files = {
            f"{stem}.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {package_version}\n".encode(),
            f"{stem}.dist-info/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        }
        if name == "dask":
            files["test-environment.pth"] = "\n".join(SITE_PACKAGES).encode()
        wheel = pack_wheel(files)
        (directory / wheel.name).write_bytes(wheel.data)
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(directory), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}


def install_version(directory: Path, version: str) -> dict[str, str]:
    """Unpack this ComputeMesh under another version number. Return the variables with which a process uses it."""
    with zipfile.ZipFile(io.BytesIO(build_wheel().data)) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}
    with zipfile.ZipFile(io.BytesIO(pack_wheel(with_version(files, version)).data)) as wheel:
        wheel.extractall(directory)
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


def with_version(files: Mapping[str, bytes], new_version: str) -> dict[str, bytes]:
    """Return the files of a ComputeMesh wheel with the version number replaced."""
    old_version = (
        next(name for name in files if name.endswith(".dist-info/METADATA")).split("-")[1].removesuffix(".dist")
    )
    renamed = {
        name.replace(f"computemesh-{old_version}.", f"computemesh-{new_version}.", 1): data
        for name, data in files.items()
    }
    for name, old, new in (
        (f"computemesh-{new_version}.dist-info/METADATA", f"\nVersion: {old_version}\n", f"\nVersion: {new_version}\n"),
        ("computemesh/_version.py", f'__version__ = "{old_version}"', f'__version__ = "{new_version}"'),
    ):
        assert old.encode() in renamed[name]
        renamed[name] = renamed[name].replace(old.encode(), new.encode(), 1)
    return renamed
