"""``placement.task-defaults`` applies task options to unmodified Dask code."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import dask
import pytest
from distributed import get_worker

from computemesh.exceptions import ConfigurationError
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import Mesh, mesh


def get_executor_name(*_: Any) -> str:
    return threading.current_thread().name.partition("_")[0]


class Counter:
    """An actor, which must stay in the worker process."""

    def get_worker_name(self) -> str:
        return str(get_worker().name)


class RecordingExecutor(ThreadPoolExecutor):
    """Replaces the process executor and records the modules of submitted functions."""

    def __init__(self) -> None:
        super().__init__(2, thread_name_prefix="process")
        self.modules: set[str] = set()

    def submit(self, function: Any, *args: Any, **kwargs: Any) -> Any:
        self.modules.add(str(args[0].func.__module__))
        return super().submit(function, *args, **kwargs)


async def install_executor(cluster: Mesh) -> RecordingExecutor:
    worker, executor = cluster.workers["a"], RecordingExecutor()
    worker.executors["process"] = executor
    worker.metrics["mesh"] = lambda _worker: {"executors": ["process"]}
    await worker.heartbeat()
    await async_wait_for(lambda: cluster.plugin.registry.get_by_name("a").executors)
    return executor


async def test_defaults_skip_actors_and_shuffle():
    pandas = pytest.importorskip("pandas")
    frames = pytest.importorskip("dask.dataframe")
    with dask.config.set({"computemesh.placement.task-defaults": {"executor": "process"}}):
        async with mesh("a") as cluster:
            executor = await install_executor(cluster)
            tasks = [
                dask.delayed(get_executor_name)(),
                dask.delayed(get_executor_name)(dask.delayed(get_executor_name)()),
            ]
            assert await cluster.client.gather(cluster.client.compute(tasks)) == ["process", "process"]
            with dask.annotate(mesh={"executor": "thread"}):
                assert "process" not in await cluster.client.submit(get_executor_name, pure=False)
            actor = await cluster.client.submit(Counter, actor=True)
            assert await actor.get_worker_name() == "a"
            table = frames.from_pandas(pandas.DataFrame({"x": [3, 1, 2, 1]}), npartitions=2)
            with dask.config.set({"dataframe.shuffle.method": "p2p"}):
                shuffled = await cluster.client.compute(table.shuffle("x"))
            assert sorted(shuffled.x) == [1, 1, 2, 3]
            assert not [module for module in executor.modules if "shuffle" in module]


async def test_invalid_defaults_are_rejected():
    invalid_config = dask.config.set({"computemesh.placement.task-defaults": {"gpus": 1}})
    with (
        invalid_config,
        pytest.raises(ConfigurationError, match=r"placement\.task-defaults: Unknown task option 'gpus'"),
    ):
        async with mesh("a"):
            pass
