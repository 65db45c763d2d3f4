"""Fixtures of the node agent's tests."""

from __future__ import annotations

import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dask
import pytest
from distributed import Client, Scheduler, Worker

from computemesh.node_agent.executors.process import executor as capsules
from computemesh.node_agent.executors.process.executor import CapsuleExecutor
from computemesh.node_agent.executors.process.plugin import CapsulePlugin
from computemesh.node_agent.executors.process.pool import Spares
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import in_process_cluster
from tests.node_agent.real_agent import Mesh, running_mesh
from tests.node_agent.waiting import BOUND, needed


@dataclass
class Cluster:
    """One scheduler, one worker with capsules, one client."""

    scheduler: Scheduler
    worker: Worker
    client: Client
    capsules: CapsuleExecutor

    def submit(self, function: Callable[..., Any], *args: Any, **mesh: Any) -> Any:
        """Submit `function` to run in a capsule."""
        with dask.annotate(executor="process", mesh=mesh):
            return self.client.submit(function, *args, pure=False)

    async def running(self, key: str) -> int:
        """Wait until `key` runs in a capsule and return that one's process id."""
        run = await async_wait_for(lambda: self.capsules.running.get(key), f"{key} runs")
        capsule = await async_wait_for(lambda: run._capsule, f"{key} has a capsule")
        return int(capsule.pid)


@asynccontextmanager
async def capsule_cluster(plugin: CapsulePlugin) -> AsyncIterator[Cluster]:
    """Run an in-process cluster with one worker that has `plugin`."""
    async with in_process_cluster() as made:
        worker = await made.add_worker("n1", plugins=[plugin])
        assert plugin.executor is not None
        yield Cluster(made.scheduler, worker, made.client, plugin.executor)
        worker.validate_state()


class SharedSpares(Spares):
    """A fork server that outlives the workers that use it. Starting one costs more than most tests."""

    def close(self) -> None:
        """Kill only the capsules that were taken."""
        with self._changed:
            taken = [capsule for capsule in self._capsules.values() if capsule not in self._ready]
        for capsule in taken:
            capsule.kill()


@pytest.fixture(scope="module")
def shared_spares() -> Iterator[Spares]:
    spares = SharedSpares(1)
    yield spares
    Spares.close(spares)


@pytest.fixture
async def cluster(shared_spares: Spares, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """A new cluster that uses the module's fork server."""
    monkeypatch.setattr(capsules, "Spares", lambda *_, **__: shared_spares)
    async with capsule_cluster(CapsulePlugin()) as made:
        yield made


@pytest.fixture
async def own_cluster() -> AsyncIterator[Cluster]:
    """A new cluster with its own fork server, for tests that change, stop or kill it."""
    async with capsule_cluster(CapsulePlugin()) as made:
        yield made


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[Mesh]:
    async with running_mesh(tmp_path) as made:
        yield made


@pytest.fixture
def display() -> Iterator[str]:
    server = needed("Xvfb")
    needed("xdotool")
    read, write = os.pipe()
    process = subprocess.Popen(
        [server, "-displayfd", str(write), "-noreset", "-nolisten", "tcp", "-screen", "0", "64x64x24"],
        pass_fds=[write],
        stderr=subprocess.DEVNULL,
    )
    os.close(write)
    with os.fdopen(read) as number:
        name = f":{number.readline().strip()}"
    yield name
    process.terminate()
    process.wait(BOUND)


@pytest.fixture
def bus() -> Iterator[str]:
    daemon = needed("dbus-daemon")
    process = subprocess.Popen(
        [daemon, "--session", "--nofork", "--print-address=1"], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    yield process.stdout.readline().strip()
    process.terminate()
    process.wait(BOUND)
    process.stdout.close()
