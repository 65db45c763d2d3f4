"""A package index without a network, and wheels of ComputeMesh in several versions.

Each package that ComputeMesh needs is there, empty, in the version that these tests run with; one of them lets the
environment import the tests' own packages. So pip really resolves and installs, in a second.
"""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path

from packaging.requirements import Requirement

from computemesh.driver.deploy.installer import pack_wheel

EXTRA = "what_tasks_need"
"""A package that ComputeMesh does not need."""
OWN = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]


def make_index(folder: Path) -> dict[str, str]:
    """Fill `folder`, and return the environment variables that make pip look there and nowhere else."""
    folder.mkdir()
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]
    needed = map(Requirement, project["dependencies"])
    names = {need.name for need in needed if need.marker is None or need.marker.evaluate()}
    for name, number in {**{name: version(name) for name in names}, EXTRA: "1.0"}.items():
        stem = f"{re.sub('[-.]+', '_', name)}-{number}"
        files = {
            f"{stem}.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {number}\n".encode(),
            f"{stem}.dist-info/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        }
        if name == "dask":
            files["the-tests-packages.pth"] = "\n".join(OWN).encode()
        wheel = pack_wheel(files)
        (folder / wheel.name).write_bytes(wheel.data)
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(folder), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}


def as_version(files: Mapping[str, bytes], wanted: str) -> dict[str, bytes]:
    """Return the files of ComputeMesh's wheel as another version's."""
    was = next(name for name in files if name.endswith(".dist-info/METADATA")).split("-")[1].removesuffix(".dist")
    made = {name.replace(f"computemesh-{was}.", f"computemesh-{wanted}.", 1): data for name, data in files.items()}
    for name, old, new in (
        (f"computemesh-{wanted}.dist-info/METADATA", f"\nVersion: {was}\n", f"\nVersion: {wanted}\n"),
        ("computemesh/__init__.py", f'__version__ = "{was}"', f'__version__ = "{wanted}"'),
    ):
        assert old.encode() in made[name]
        made[name] = made[name].replace(old.encode(), new.encode(), 1)
    return made
