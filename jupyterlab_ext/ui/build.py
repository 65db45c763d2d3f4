"""Build the JupyterLab extension and the standalone dashboard from the TypeScript sources.

The bundles are committed in ``jupyterlab_ext/labextension/`` and ``driver/page/``, so installation needs no Node.js.

    python jupyterlab_ext/ui/build.py            update the bundles
    python jupyterlab_ext/ui/build.py --check    run the unit tests, and fail if the bundles are out of date

Requires jupyter_builder and Node.js 22.12 or later. If Playwright is installed, its bundled Node.js is used. The build
runs in ``.lab-build/`` to keep node_modules out of the Python package.
"""

from __future__ import annotations

import argparse
import filecmp
import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
BUILD_DIR = SOURCES.parents[1] / ".lab-build"
OUTPUTS = {"labextension": SOURCES.parent / "labextension", "page": SOURCES.parents[1] / "driver" / "page"}
"""The destination of each subdirectory of `BUILD_DIR`."""
CACHED = {"node_modules", ".yarn"}
"""Directories that are reused between builds."""


def copy_sources() -> Path:
    """Copy the sources into a clean build directory and return it."""
    directory = BUILD_DIR / "ui"
    directory.mkdir(parents=True, exist_ok=True)
    for path in directory.iterdir():
        if path.name not in CACHED:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    for path in SOURCES.iterdir():
        if path.suffix == ".py" or path.name in {*CACHED, "__pycache__"}:
            continue
        (shutil.copytree if path.is_dir() else shutil.copy)(path, directory / path.name)
    return directory


def get_tool_path() -> str:
    """Return a PATH that prefers this environment's tools. Distributions often ship a Node.js that is too old."""
    directories = [Path(sys.executable).parent]
    if (playwright := find_spec("playwright")) and playwright.origin:
        directories.append(Path(playwright.origin).with_name("driver"))  # Contains Playwright's Node.js.
    return os.pathsep.join([*map(str, directories), os.environ["PATH"]])


def run(directory: Path, *command: str) -> None:
    """Run a build command, and exit with its output if it fails."""
    process = subprocess.run(
        command, cwd=directory, env={**os.environ, "PATH": get_tool_path()}, text=True, capture_output=True
    )
    if process.returncode != 0:
        sys.exit(f"{' '.join(command)} failed:\n{process.stdout}{process.stderr}")


def build(check: bool) -> None:
    """Build both bundles in `BUILD_DIR`. With `check`, run the unit tests first."""
    for tool, requirement in (("node", "Node.js 22.12 or later"), ("jlpm", "the Python package jupyter_builder")):
        if shutil.which(tool, path=get_tool_path()) is None:
            sys.exit(f"{tool} was not found. Install {requirement}.")
    directory = copy_sources()
    run(directory, "jlpm", "install", "--immutable")
    if check:
        run(directory, "jlpm", "test")
    for name in OUTPUTS:
        shutil.rmtree(BUILD_DIR / name, ignore_errors=True)
    run(directory, "jlpm", "build")
    shutil.copy(SOURCES.parent / "install.json", BUILD_DIR / "labextension" / "install.json")


def diff_directories(left: Path, right: Path) -> list[str]:
    """Return the files that differ between two directories or exist in only one."""
    names = [{str(file.relative_to(root)) for file in root.rglob("*") if file.is_file()} for root in (left, right)]
    unmatched = names[0] ^ names[1]
    common = names[0] & names[1]
    return sorted(unmatched | {name for name in common if not filecmp.cmp(left / name, right / name, shallow=False)})


def main() -> None:
    """Update or check the committed bundles."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--check", action="store_true", help="run the unit tests and verify the committed bundles")
    check = parser.parse_args().check
    build(check)
    for name, committed in OUTPUTS.items():
        if check:
            if changed := diff_directories(BUILD_DIR / name, committed):
                sys.exit(f"{committed} is out of date ({', '.join(changed)}). Run {Path(__file__).name}.")
            print(f"{committed} is up to date.")
            continue
        shutil.rmtree(committed, ignore_errors=True)
        shutil.copytree(BUILD_DIR / name, committed)
        size = sum(file.stat().st_size for file in committed.rglob("*") if file.is_file())
        print(f"{committed}: {size / 1000:.0f} kB")


if __name__ == "__main__":
    main()
