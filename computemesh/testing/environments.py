"""Python environments and package indexes for tests."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

import uv
from packaging.requirements import Requirement

from computemesh.environments.capture import CapturedEnvironment, capture_environment
from computemesh.environments.compatibility import normalize_name
from computemesh.environments.distributions import find_distributions
from computemesh.environments.venv import get_interpreter
from computemesh.utils.concurrency import file_lock

BASE_LIFETIME = 6 * 3600
"""Seconds after which the base environment of an earlier version of the source is removed."""


def capture_subset(*names: str) -> CapturedEnvironment:
    """Capture only some installed packages and their dependencies, without extras."""
    installed, captured = find_distributions(sys.path), capture_environment()
    selected: set[tuple[str, str]] = set()
    pending = [(name, "") for name in names]
    while pending:
        if (item := pending.pop()) not in selected:
            selected.add(item)
            for requirement in map(Requirement, installed[item[0]].headers.get_all("Requires-Dist", ())):
                if requirement.marker is None or requirement.marker.evaluate({"extra": item[1]}):
                    pending += [(normalize_name(requirement.name), extra) for extra in ("", *requirement.extras)]
    packages = tuple(package for package in captured.spec.packages if (package.name, "") in selected)
    wheels = {package.sha256: captured.wheels[package.sha256] for package in packages if package.wheel}
    return CapturedEnvironment(replace(captured.spec, packages=packages), wheels)


def install_environment(captured: CapturedEnvironment, directory: Path) -> Path:
    """Create a virtual environment with these packages, from uv's cache if possible. Return its interpreter."""
    requirements = [
        str(captured.wheels[package.sha256]) if package.wheel else f"{package.name}=={package.version}"
        for package in captured.spec.packages
    ]
    command = [uv.find_uv_bin(), "--quiet"]
    subprocess.run([*command, "venv", "--clear", "--no-project", "-p", sys.executable, directory], check=True)
    command += [
        "pip",
        "install",
        "--no-deps",
        "--compile-bytecode",
        "-p",
        str(get_interpreter(directory)),
        *requirements,
    ]
    if subprocess.run([*command, "--offline"], stderr=subprocess.DEVNULL, check=False).returncode:
        subprocess.run(command, check=True)
    return get_interpreter(directory)


@cache
def base_python() -> Path:
    """Return the interpreter of an environment that has only ComputeMesh and its required dependencies.

    The versions are those of the running interpreter. The environment is built from uv's cache if possible, and is
    shared by all processes until the source changes. Tests must not modify it.
    """
    captured = capture_subset("computemesh")
    root = Path(tempfile.gettempdir(), f"computemesh-base-{os.getuid() if hasattr(os, 'getuid') else 0}")
    root.mkdir(exist_ok=True)
    directory = root / captured.spec.digest
    python, complete = get_interpreter(directory), directory / "complete"
    with file_lock(root / "build.lock", wait=True):
        for marker in root.glob("*/complete"):
            if marker != complete and time.time() - marker.stat().st_mtime > BASE_LIFETIME:
                shutil.rmtree(marker.parent)
        if not complete.exists():
            install_environment(captured, directory)
        complete.touch()
    return python


def create_wheel(
    directory: Path,
    name: str,
    version: str = "1.0",
    contents: Mapping[str, str] | None = None,
    metadata: Iterable[str] = (),
    tag: str = "py3-none-any",
) -> Path:
    """Write a small wheel. By default it has one module, named after the package, that defines ``VERSION``."""
    module = name.replace("-", "_")
    info = f"{module}-{version}.dist-info"
    headers = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata, ""]
    members = {
        **({f"{module}.py": f"VERSION = {version!r}\n"} if contents is None else contents),
        f"{info}/METADATA": "\n".join(headers),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
    }
    record = ""
    for path, text in members.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
        record += f"{path},sha256={digest},{len(text.encode())}\n"
    directory.mkdir(parents=True, exist_ok=True)
    wheel = directory / f"{module}-{version}-{tag}.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, text in {**members, f"{info}/RECORD": f"{record}{info}/RECORD,,\n"}.items():
            archive.writestr(path, text)
    return wheel


def create_source_archive(directory: Path, name: str, backend: str) -> Path:
    """Write version 1.0 of a source distribution whose build imports the Python code `backend`."""
    members = {
        "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n',
        "PKG-INFO": f"Metadata-Version: 2.2\nName: {name}\nVersion: 1.0\n",
        "backend.py": backend,
    }
    file = directory / f"{name}-1.0.tar.gz"
    with tarfile.open(file, "w:gz") as archive:
        for path, text in members.items():
            entry = tarfile.TarInfo(f"{name}-1.0/{path}")
            entry.size = len(text.encode())
            archive.addfile(entry, io.BytesIO(text.encode()))
    return file


def publish(index: Path, file: Path) -> None:
    """Copy a wheel or source archive into the package index whose URL is ``index.as_uri()``."""
    project = index / normalize_name(file.name.partition("-")[0])
    project.mkdir(parents=True, exist_ok=True)
    shutil.copy(file, project)
    names = sorted(path.name for path in project.iterdir() if path.name != "index.html")
    (project / "index.html").write_text("".join(f'<a href="{name}">{name}</a>\n' for name in names))


@dataclass
class UnconfinedRunner:
    """A `CommandRunner` without a sandbox, which records its commands."""

    commands: list[list[str]] = field(default_factory=list)

    async def __call__(
        self,
        user: str,
        command: Sequence[str],
        *,
        writable: Sequence[Path],
        readable: Sequence[Path],
        variables: Mapping[str, str],
        on_output: Callable[[str], None],
    ) -> int:
        """Run `command` with the variables that a sandbox would have."""
        self.commands.append(list(command))
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("UV_", "PIP_"))}
        process = await asyncio.create_subprocess_exec(
            *command, env={**inherited, **variables}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        try:
            while process.stdout and (line := await process.stdout.readline()):
                on_output(line.decode(errors="replace").rstrip("\n"))
            return await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
