"""Reuse of task processes: the state that a later task sees, and the resources of idle processes."""

from __future__ import annotations

import os
import random
import sys
import time
from pathlib import Path

import dask
import numpy as np
import psutil
import pytest

from computemesh.exceptions import TaskDiedError
from computemesh.node_agent.executors.process import reuse
from computemesh.node_agent.executors.process.child import MAX_SCRATCH_SIZE, ResourceMonitor
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
from computemesh.node_agent.executors.process.reuse import IDLE_TIMEOUT, Footprint, select_expired
from computemesh.protocol.dask_extensions import NEW_PROCESS_ANNOTATION, PREFER_PROCESS_ANNOTATION
from computemesh.testing import async_wait_for
from tests.node_agent.conftest import Cluster

BUSY_POOL = """
import concurrent.futures, time
future = concurrent.futures.ThreadPoolExecutor().submit(time.sleep, 600)
while not future.running():
    time.sleep(0.001)
"""


async def run(cluster: Cluster, code: str) -> int:
    """Execute `code` in a task, and return the PID of its process."""
    return await cluster.submit(lambda: exec(code, {}) or os.getpid())


def write_module(file: Path, text: str, age: float) -> None:
    file.write_text(text)
    os.utime(file, (time.time() - age,) * 2)


async def test_process_survives_exception(cluster: Cluster) -> None:
    pid = await run(cluster, "")
    with pytest.raises(ZeroDivisionError):
        await run(cluster, "1 / 0")
    assert await run(cluster, "") == pid


async def test_new_process_is_never_shared(cluster: Cluster) -> None:
    used = await run(cluster, "")
    with dask.annotate(**{NEW_PROCESS_ANNOTATION: True}):
        assert await run(cluster, "") != used
    assert cluster.executor.reusable.list_pids() == [used]


@pytest.mark.parametrize(
    ("code", "reused"),
    [
        ("import threading, time; threading.Thread(target=time.sleep, args=(600,)).start()", False),
        (BUSY_POOL, False),
        ("import tqdm; list(tqdm.tqdm(range(3)))", True),
    ],
    ids=["thread", "busy pool", "tqdm monitor"],
)
async def test_leftover_threads(cluster: Cluster, code: str, reused: bool) -> None:
    assert (await run(cluster, code) == await run(cluster, "")) is reused


async def test_seed_does_not_reach_next_task(cluster: Cluster) -> None:
    draws = set()
    for _ in range(2):
        await cluster.submit(lambda: (random.seed(0), np.random.seed(0)))
        draws |= set(await cluster.submit(lambda: (random.random(), np.random.rand())))
    assert len(draws) == 4


async def test_start_method_can_be_set_again(cluster: Cluster) -> None:
    code = "import multiprocessing; multiprocessing.set_start_method('spawn')"
    assert await run(cluster, code) == await run(cluster, code)


async def test_changed_module_is_imported_again(cluster: Cluster, tmp_path: Path, monkeypatch) -> None:
    def count_calls() -> tuple[int, int]:
        import outer

        outer.calls += 1
        return outer.VALUE, outer.calls

    write_module(tmp_path / "outer.py", "from inner import VALUE\ncalls = 0", age=60)
    write_module(tmp_path / "inner.py", "VALUE = 1", age=60)
    monkeypatch.syspath_prepend(tmp_path)
    assert [await cluster.submit(count_calls) for _ in range(2)] == [(1, 1), (1, 2)]
    write_module(tmp_path / "inner.py", "VALUE = 2", age=30)
    assert await cluster.submit(count_calls) == (2, 1)


async def test_module_changed_during_task(cluster: Cluster, tmp_path: Path, monkeypatch) -> None:
    write_module(tmp_path / "edited.py", "VALUE = 1", age=60)
    monkeypatch.syspath_prepend(tmp_path)
    await run(cluster, "import edited, pathlib; pathlib.Path(edited.__file__).write_text('VALUE = 2')")
    assert await cluster.submit(lambda: __import__("edited").VALUE) == 2


async def test_added_package_is_found(cluster: Cluster, tmp_path: Path, monkeypatch) -> None:
    (directory := tmp_path / "site-packages").mkdir()
    os.utime(directory, (0, 0))
    monkeypatch.setattr(sys, "path", [*sys.path, str(directory)])
    pid = await run(cluster, "import importlib.util; assert not importlib.util.find_spec('added')")
    (directory / "added.py").touch()
    assert await run(cluster, "import added") == pid


async def test_cyclic_garbage_is_freed(cluster: Cluster) -> None:
    pid = await run(cluster, "")
    before = psutil.Process(pid).memory_info().rss
    assert await run(cluster, "data = b'x' * 200_000_000\ndef f(): pass") == pid
    await async_wait_for(lambda: psutil.Process(pid).memory_info().rss < before + 100e6)


@pytest.mark.e2e
async def test_idle_process_over_limit_is_killed(cluster: Cluster) -> None:
    cluster.executor.reusable.memory_limit = 1
    pid = await run(cluster, "")
    await async_wait_for(lambda: not psutil.pid_exists(pid))
    assert await run(cluster, "") != pid


def test_select_expired() -> None:
    small, large, gpu = Footprint(40, False), Footprint(200, False), Footprint(1, True)
    idle = [(9.0, small), (1.0, large), (2.0, small), (3.0, gpu), (4.0, small), (IDLE_TIMEOUT + 1, Footprint(1, False))]
    assert sorted(select_expired(idle, memory_limit=100)) == [0, 1, 3, 5]


def test_open_device_is_detected(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(reuse, "GPU_DEVICES", (str(tmp_path / "nvidia"),))
    with (tmp_path / "nvidia0").open("w"):
        assert reuse.measure_footprint(os.getpid()).holds_gpu
    assert not reuse.measure_footprint(os.getpid()).holds_gpu


@pytest.mark.parametrize("size", [1000, MAX_SCRATCH_SIZE + 1])
def test_large_scratch_files_are_detected(tmp_path: Path, size: int) -> None:
    monitor = ResourceMonitor(tmp_path)
    with (tmp_path / "file").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size)
    monitor.measure()
    (tmp_path / "file").unlink()
    assert monitor.has_large_files is (size > MAX_SCRATCH_SIZE)


async def test_preference_follows_policy(cluster: Cluster) -> None:
    with dask.annotate(**{PREFER_PROCESS_ANNOTATION: True}):
        assert await cluster.client.submit(os.getpid, pure=False) != os.getpid()
        cluster.worker.plugins[ProcessExecutorPlugin.name].processes_allowed = False
        assert await cluster.client.submit(os.getpid, pure=False) == os.getpid()


async def test_process_limit_fails_clearly(cluster: Cluster) -> None:
    cluster.executor._max_processes = 1
    first = cluster.submit(time.sleep, 600)
    await cluster.running(first.key)
    with pytest.raises(TaskDiedError, match='already runs 1 task processes. Use executor="thread"'):
        await cluster.submit(int)
    await first.cancel()
