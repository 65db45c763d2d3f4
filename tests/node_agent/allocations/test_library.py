"""The agent's builds of the node's library, with the real uv."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from types import SimpleNamespace

import dask
import pytest

from computemesh.environments.builder import EnvironmentBuilder
from computemesh.environments.distributions import get_python_version
from computemesh.environments.library import LibraryStore, parse_library_requirement
from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec
from computemesh.node_agent.allocations.library import LibraryManager
from computemesh.protocol.agent import SetLibrary
from computemesh.testing.environments import UnconfinedRunner, create_wheel, publish


@dataclass(eq=False)
class RunningAllocation:
    """An allocation and its supervisor, with a running worker."""

    cluster: str
    python: str = get_python_version()
    built: bool = True
    libraries: list[str] = field(default_factory=list)

    def __post_init__(self):
        self.supervisor = self
        self.environment = SimpleNamespace(spec=EnvironmentSpec(self.python), built=self.built)

    def set_library(self, directory):
        if directory and directory not in self.libraries:
            self.libraries.append(directory)


class LibraryNode:
    def __init__(self, directory):
        self.runner, self.enabled, self.allocations = UnconfinedRunner(), asyncio.Event(), []
        self.builder, self._reports = EnvironmentBuilder(directory, self.runner, None), asyncio.Queue()
        self.manager = LibraryManager(self.builder, self.enabled, self.allocations, self._reports.put_nowait)
        self.enabled.set()

    async def install(self, *requirements, revision=0):
        """Return the first report on these requirements that shows no running build."""
        request = SetLibrary(requirements=requirements, revision=revision)
        self.manager.configure(request)
        while (report := await self._reports.get()).request != request or report.state == "installing":
            pass
        return report


@pytest.fixture
async def node(tmp_path):
    for name, version in (("alpha", "1.0"), ("alpha", "2.0"), ("pytest", "0.1")):
        publish(tmp_path / "index", create_wheel(tmp_path, name, version))
    requires = ["Requires-Dist: Alpha>=2", "Requires-Dist: gamma; extra == 'plots'"]
    publish(tmp_path / "index", create_wheel(tmp_path, "beta", metadata=requires))
    with dask.config.set({"computemesh.environments.index-url": (tmp_path / "index").as_uri()}):
        node = LibraryNode(tmp_path / "cache")
        task = asyncio.create_task(node.manager.run())
        yield node
        task.cancel()
        await asyncio.wait([task])
        await node.builder.close()


def versions(report):
    return {package.name: package.version for package in report.packages}


async def test_waits_until_the_node_is_shared(node):
    node.enabled.clear()
    assert (await node.install("beta")).state == "waiting"
    assert node.runner.commands == []

    node.enabled.set()
    report = await node.install("beta")

    assert versions(report) == {"alpha": "2.0", "beta": "1.0"}
    assert report.packages[1].requires == ("alpha>=2",)
    assert report.packages[1].size > 0


async def test_conflict_keeps_the_previous_set(node):
    await node.install("alpha==1.0")
    report = await node.install("alpha==1.0", "beta")
    assert (report.state, versions(report)) == ("failed", {"alpha": "1.0"})
    assert "depend on alpha>=2" in report.message or "depends on alpha>=2" in report.message
    assert node.builder.library.load().requirements == ("alpha==1.0",)


async def test_new_revision_retries_after_a_full_disk(node, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(LibraryStore, "publish", fail)
        assert "No space left" in (await node.install("alpha")).message
    assert (await node.install("alpha", revision=1)).state == "ready"


async def test_running_worker_keeps_its_set(node):
    node.allocations += [RunningAllocation("ada"), RunningAllocation("old", python="3.1")]
    await node.install("alpha==1.0")

    report = await node.install("beta")
    assert report.workers == {"ada": {"alpha": "1.0", "beta": "1.0"}, "old": {}}
    assert len(list(node.builder.library.directory.iterdir())) == 2

    node.allocations.clear()
    node.manager.update()
    assert len(list(node.builder.library.directory.iterdir())) == 1
    assert (await node.install()).packages == ()
    assert list(node.builder.library.directory.iterdir()) == []


async def test_reports_the_agents_package_if_it_takes_precedence(node):
    node.allocations += [RunningAllocation("host", built=False), RunningAllocation("own")]
    assert (await node.install("pytest")).workers == {"host": {"pytest": pytest.__version__}}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "--index-url=x",
        "-e .",
        "a\n-r /etc/passwd",
        "a; os_name == 'x\n'",
        "a @ https://host/a.whl",
        "a.whl",
        "ComputeMesh",
    ],
)
def test_invalid_requirement(text):
    with pytest.raises(ConfigurationError):
        parse_library_requirement(text)
