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

from computemesh.node_agent.executors.process import executor
from computemesh.node_agent.executors.process.executor import ProcessExecutor
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
from computemesh.node_agent.executors.process.pool import WarmPool
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import in_process_cluster
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.programs import require_program
from tests.node_agent.real_agent import Mesh, running_mesh


@dataclass
class Cluster:
    """A scheduler, a client and one worker with the process executor."""

    scheduler: Scheduler
    worker: Worker
    client: Client
    executor: ProcessExecutor

    def submit(self, function: Callable[..., Any], *args: Any, **mesh: Any) -> Any:
        """Submit `function` to the process executor."""
        with dask.annotate(executor="process", mesh=mesh):
            return self.client.submit(function, *args, pure=False)

    async def running(self, key: str) -> int:
        """Wait until `key` runs, and return the PID of its task process."""
        run = await async_wait_for(lambda: self.executor.running.get(key), f"{key} to start")
        process = await async_wait_for(lambda: run._process, f"the process of {key}")
        return int(process.pid)


@asynccontextmanager
async def process_cluster(plugin: ProcessExecutorPlugin) -> AsyncIterator[Cluster]:
    """Run an in-process cluster with one worker that has `plugin`."""
    async with in_process_cluster() as cluster:
        worker = await cluster.add_worker("n1", plugins=[plugin])
        assert plugin.executor is not None
        yield Cluster(cluster.scheduler, worker, cluster.client, plugin.executor)
        worker.validate_state()


class SharedPool(WarmPool):
    """A fork server that outlives the workers that use it. Starting one costs more than most tests."""

    def close(self) -> None:
        """Kill only the processes that have left the warm pool."""
        with self._changed:
            in_use = [process for process in self._processes.values() if process not in self._ready]
        for process in in_use:
            process.kill()


@pytest.fixture(scope="module")
def shared_pool() -> Iterator[WarmPool]:
    pool = SharedPool(1)
    yield pool
    WarmPool.close(pool)


@pytest.fixture
async def cluster(shared_pool: WarmPool, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """A new cluster that uses the module's fork server."""
    monkeypatch.setattr(executor, "WarmPool", lambda *_, **__: shared_pool)
    async with process_cluster(ProcessExecutorPlugin()) as cluster:
        yield cluster


@pytest.fixture
async def own_cluster() -> AsyncIterator[Cluster]:
    """A new cluster with its own fork server, for tests that change, stop or kill it."""
    async with process_cluster(ProcessExecutorPlugin()) as cluster:
        yield cluster


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[Mesh]:
    async with running_mesh(tmp_path) as cluster:
        yield cluster


@pytest.fixture
def display() -> Iterator[str]:
    server = require_program("Xvfb")
    require_program("xdotool")
    read, write = os.pipe()
    process = subprocess.Popen(
        [server, "-displayfd", str(write), "-noreset", "-nolisten", "tcp", "-screen", "0", "64x64x24"],
        pass_fds=[write],
        stderr=subprocess.DEVNULL,
    )
    os.close(write)
    with os.fdopen(read) as pipe:
        name = f":{pipe.readline().strip()}"
    yield name
    process.terminate()
    process.wait(DEFAULT_TIMEOUT)


@pytest.fixture
def bus() -> Iterator[str]:
    daemon = require_program("dbus-daemon")
    process = subprocess.Popen(
        [daemon, "--session", "--nofork", "--print-address=1"], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    yield process.stdout.readline().strip()
    process.terminate()
    process.wait(DEFAULT_TIMEOUT)
    process.stdout.close()
