"""By configuration alone unchanged Dask code asks for what its author never heard of."""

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


def where(*_: Any) -> str:
    return threading.current_thread().name.partition("_")[0]


class Counter:
    """An actor: it lives in its worker."""

    def where(self) -> str:
        return str(get_worker().name)


class Capsules(ThreadPoolExecutor):
    """Stands for processes, and notes whose functions it is given."""

    def __init__(self) -> None:
        super().__init__(2, thread_name_prefix="process")
        self.modules: set[str] = set()

    def submit(self, function: Any, *arguments: Any, **named: Any) -> Any:
        self.modules.add(str(arguments[0].func.__module__))
        return super().submit(function, *arguments, **named)


async def begun(m: Mesh) -> Capsules:
    worker, capsules = m.workers["a"], Capsules()
    worker.executors["process"] = capsules
    worker.metrics["mesh"] = lambda _worker: {"executors": ["process"]}
    await worker.heartbeat()
    await async_wait_for(lambda: m.plugin.registry.get_by_name("a").executors)
    return capsules


async def test_plain_dask_runs_in_capsules_and_what_is_dasks_own_does_not():
    pandas = pytest.importorskip("pandas")
    frames = pytest.importorskip("dask.dataframe")
    with dask.config.set({"computemesh.placement.task-defaults": {"executor": "process"}}):
        async with mesh("a") as m:
            capsules = await begun(m)
            places = [dask.delayed(where)(), dask.delayed(where)(dask.delayed(where)())]
            assert await m.client.gather(m.client.compute(places)) == ["process", "process"]
            with dask.annotate(mesh={"executor": "thread"}):
                assert "process" not in await m.client.submit(where, pure=False)
            actor = await m.client.submit(Counter, actor=True)
            assert await actor.where() == "a"
            table = frames.from_pandas(pandas.DataFrame({"x": [3, 1, 2, 1]}), npartitions=2)
            with dask.config.set({"dataframe.shuffle.method": "p2p"}):
                shuffled = await m.client.compute(table.shuffle("x"))
            assert sorted(shuffled.x) == [1, 1, 2, 3]
            assert not [module for module in capsules.modules if "shuffle" in module]


async def test_nonsense_is_named_with_its_option():
    nonsense = dask.config.set({"computemesh.placement.task-defaults": {"gpus": 1}})
    with nonsense, pytest.raises(ConfigurationError, match=r"placement\.task-defaults: Unknown task option 'gpus'"):
        async with mesh("a"):
            pass
