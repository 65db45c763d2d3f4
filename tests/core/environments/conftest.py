from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import dask
import pytest
import uv

from computemesh.environments.builder import EnvironmentBuilder, PreparedEnvironment
from computemesh.environments.capture import CapturedEnvironment, capture_environment
from computemesh.environments.distributions import get_platform, get_python_version
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.testing.environments import UnconfinedRunner, create_wheel, publish


def pins(*names: str, **fields: object) -> EnvironmentSpec:
    packages = (Package(name.partition("==")[0], name.partition("==")[2] or "1.0") for name in sorted(names))
    return EnvironmentSpec(
        **{"python": get_python_version(), "platform": get_platform(), **fields}, packages=(*packages,)
    )


def get_variables(prepared: PreparedEnvironment) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(prepared.pythonpath), "PYTHONDONTWRITEBYTECODE": "1"}


def evaluate(prepared: PreparedEnvironment, module: str, expression: str = "VERSION") -> str:
    command = [prepared.python, "-P", "-c", f"import {module}; print({module}.{expression})"]
    result = subprocess.run(command, env=get_variables(prepared), capture_output=True, text=True, check=False)
    return (result.stdout or result.stderr).strip().splitlines()[-1]


@dataclass
class Notebook:
    """The packages of a client."""

    directory: Path

    @property
    def site(self) -> Path:
        return self.directory / "lib" / "site-packages"

    def install(self, wheel: Path, direct: bool = False) -> Path:
        command = [uv.find_uv_bin(), "pip", "install", "-qn", "--no-deps", "-p", sys.executable, "-t", self.site, wheel]
        subprocess.run(command, check=True)
        metadata = self.site / f"{'-'.join(wheel.name.split('-')[:2])}.dist-info"
        if not direct:
            (metadata / "direct_url.json").unlink()
        return metadata

    def add(self, name: str, version: str = "1.0", direct: bool = False, **options) -> Path:
        return self.install(create_wheel(self.directory / "downloads", name, version, **options), direct)

    def add_editable(self, name: str, hooks: dict[str, str], project: Path) -> None:
        metadata = self.add(name, contents=hooks)
        (metadata / "direct_url.json").write_text(f'{{"url": "{project.as_uri()}", "dir_info": {{"editable": true}}}}')

    def capture(self) -> CapturedEnvironment:
        return capture_environment([str(self.site)], self.directory / "cache")


@dataclass
class Node:
    """A builder with a local package index."""

    directory: Path
    runner: UnconfinedRunner = field(default_factory=UnconfinedRunner)
    wheels: dict[str, Path] = field(default_factory=dict)
    messages: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.index.mkdir(parents=True)
        self.builder = EnvironmentBuilder(self.directory / "cache", self.runner, self.fetch)

    @property
    def index(self) -> Path:
        return self.directory / "index"

    @property
    def installs(self) -> list[list[str]]:
        return [command for command in self.runner.commands if "install" in command]

    def publish(self, name: str, version: str = "1.0", **options) -> Path:
        wheel = create_wheel(self.directory / "built", name, version, **options)
        publish(self.index, wheel)
        return wheel

    async def fetch(self, user: str, package: Package, destination: Path) -> None:
        shutil.copy(self.wheels[package.sha256], destination)

    async def prepare(self, spec, cluster: str = "one", user: str = "ada", **options) -> PreparedEnvironment:
        if isinstance(spec, CapturedEnvironment):
            self.wheels |= spec.wheels
            spec = spec.spec
        return await self.builder.prepare(user, cluster, spec, self.messages.append, **options)

    async def restart(self) -> None:
        await self.builder.close()
        self.builder = EnvironmentBuilder(self.directory / "cache", self.runner, self.fetch)


@pytest.fixture
def no_index_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("UV_NO_CONFIG", "1")


@pytest.fixture
def notebook(tmp_path: Path, no_index_settings: None) -> Notebook:
    return Notebook(tmp_path / "notebook")


@pytest.fixture
def node_directory(tmp_path: Path, no_index_settings: None) -> Iterator[Path]:
    directory = tmp_path / "a node"  # Home directories can contain spaces.
    with dask.config.set({"computemesh.environments.index-url": (directory / "index").as_uri()}):
        yield directory


@pytest.fixture
async def node(node_directory: Path) -> AsyncIterator[Node]:
    node = Node(node_directory)
    yield node
    await node.builder.close()
