"""Tests for migratable task processes and their file channel."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import Mock

import dask
import numpy as np
import pytest
from distributed import Worker

import computemesh.runtime.output
from computemesh.exceptions import TaskDiedError, TaskInterruptedError
from computemesh.node_agent.executors.process.channel import (
    FrameKind,
    TaskFileChannel,
    WorkerFileChannel,
    create_channel_files,
    read_frame,
    write_frame,
)
from computemesh.node_agent.executors.process.executor import ProcessExecutor, TaskAttempt
from computemesh.node_agent.executors.process.migratable import MigratableProcessClient, ProcessUnavailableError
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, PROCESS_STARTED_OP
from computemesh.protocol.worker import ProcessExited
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.conftest import Cluster, process_cluster
from tests.node_agent.executors.fake_migration_manager import FakeMigrationManager


class MigratableCluster(Cluster):
    """A cluster whose worker can start migratable processes."""

    manager: FakeMigrationManager
    reports: list[dict[str, object]]

    def submit_migratable(self, function: object, *args: object, **mesh: object) -> object:
        with dask.annotate(executor="process", mesh={"migrate": True, **mesh}):
            return self.client.submit(function, *args, pure=False)


@pytest.fixture(autouse=True)
def private_scratch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """These workers create a link beside Dask's scratch space, so they must not share the temporary directory."""
    with dask.config.set({"temporary-directory": str(tmp_path_factory.mktemp("scratch"))}):
        yield


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[MigratableCluster]:
    manager = FakeMigrationManager(tmp_path)
    async with process_cluster(ProcessExecutorPlugin(warm_processes=0, migratable=manager.create_client())) as base:
        cluster = MigratableCluster(**vars(base))
        cluster.manager, cluster.reports = manager, []
        cluster.scheduler.stream_handlers[PROCESS_STARTED_OP] = lambda **report: cluster.reports.append(report)
        yield cluster
        manager.close()


async def wait_for_process(cluster: MigratableCluster) -> str:
    """Return the name of the last process reported to the scheduler."""
    await async_wait_for(lambda: cluster.reports, "a process report")
    return str(cluster.reports[-1]["name"])


def emit_counts(number: int) -> int:
    for count in range(number):
        computemesh.runtime.output.emit("emit_counts", {"count": count})
    return os.getpid()


async def test_runs_tasks(cluster: MigratableCluster) -> None:
    future = cluster.submit_migratable(emit_counts, 2000)
    process = await future
    assert process == cluster.manager.processes[await wait_for_process(cluster)].pid
    assert cluster.reports == [
        {"key": future.key, "run_id": cluster.reports[0]["run_id"], "name": cluster.reports[0]["name"],
         "worker": cluster.worker.address}
    ]  # fmt: skip
    await async_wait_for(lambda: len(cluster.scheduler.get_events("emit_counts")) == 1000, "the last 1000 events")
    events = [message for _, message in cluster.scheduler.get_events("emit_counts")]
    assert [message["count"] for message in events] == list(range(1000, 2000))
    assert [message["position"][1] for message in events] == sorted({message["position"][1] for message in events})
    large, died = cluster.submit_migratable(lambda: np.ones(3_000_000)), cluster.submit_migratable(lambda: os._exit(3))
    assert float((await large).sum()) == 3_000_000
    with pytest.raises(TaskDiedError, match=r"exited with code 3"):
        await died
    await async_wait_for(lambda: not list(cluster.manager.directory.iterdir()), "directory cleanup")
    assert not cluster.executor.running


async def test_timeout_interrupt_and_cancel(
    cluster: MigratableCluster, tmp_path_factory: pytest.TempPathFactory
) -> None:
    started = tmp_path_factory.mktemp("deadlock") / "started"

    def deadlock() -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        started.touch()
        mutex = ctypes.create_string_buffer(64)
        library = ctypes.PyDLL(None)
        library.pthread_mutex_lock(mutex)
        library.pthread_mutex_lock(mutex)

    cluster.executor.grace_period = DEFAULT_TIMEOUT
    timed = cluster.submit_migratable(time.sleep, 600, timeout=0.2)
    stuck = cluster.submit_migratable(deadlock)
    with pytest.raises(TaskInterruptedError, match=r"Timed out on n1 after 0\.2 s"):
        await timed
    await async_wait_for(lambda: len(cluster.reports) == 2 and started.exists())
    cluster.executor.grace_period = 0.3
    cluster.executor.signal(stuck.key)
    with pytest.raises(TaskInterruptedError, match=r"did not stop within 0\.3 s and was killed"):
        await stuck
    cancelled = cluster.submit_migratable(time.sleep, 600)
    await async_wait_for(lambda: len(cluster.reports) == 3)
    await cancelled.cancel()
    await async_wait_for(lambda: all(process.poll() is not None for process in cluster.manager.processes.values()))


async def test_falls_back_to_forked_process(cluster: MigratableCluster) -> None:
    cluster.manager.start_error = "there is no criu"
    assert await cluster.submit_migratable(int, "7") == 7
    assert cluster.reports == []


def count(to: int, gate: str) -> list[int]:
    """Emit consecutive numbers, waiting halfway until the file `gate` exists."""
    numbers = []
    for number in range(to):
        if number == to // 2:
            while not Path(gate).exists():
                time.sleep(0.005)
        computemesh.runtime.output.emit("count", {"number": number})
        numbers.append(number)
    return numbers


async def test_adoption_loses_no_output(cluster: MigratableCluster, tmp_path_factory: pytest.TempPathFactory) -> None:
    gate = tmp_path_factory.mktemp("gate") / "open"
    manager, scheduler = cluster.manager, cluster.scheduler
    future = cluster.submit_migratable(count, 40, str(gate), timeout=600)
    name = await wait_for_process(cluster)
    await async_wait_for(lambda: len(scheduler.get_events("count") or ()) == 20, "the first 20 events")
    manager.suspend(name)
    gate.touch()
    manager.arrived.add(name)
    async with Worker(scheduler.address, nthreads=1, name="n2", host="127.0.0.1", validate=True) as other:
        plugin = ProcessExecutorPlugin(warm_processes=0, migratable=manager.create_client())
        await other.plugin_add(plugin)
        ts = scheduler.tasks[future.key]
        message = scheduler._task_to_msg(ts)
        message["annotations"] = {**message["annotations"], ADOPT_ANNOTATION: {"name": name, "runtime": 1.0}}
        before, after = ts.processing_on, scheduler.workers[other.address]
        before.remove_from_processing(ts)
        ts.processing_on = after
        after.add_to_processing(ts)
        manager.owners[name].handle_message(ProcessExited(name=name, code=-9, text="migrated"))
        await async_wait_for(lambda: not cluster.executor.running, "the first worker to release the task")
        scheduler.worker_send(other.address, message)
        assert await future == list(range(40))
        assert cluster.reports[-1]["worker"] == other.address
        assert plugin.executor is not None
        assert plugin.executor.counts["finished"] == 1
    messages = [message for _, message in scheduler.get_events("count")]
    unique, offset = [], 0
    for message in messages:
        if message["position"][1] > offset:
            offset = message["position"][1]
            unique.append(message["number"])
    assert unique == list(range(40)), "offsets must identify duplicates"


@pytest.mark.parametrize(("adopted", "cpu"), [(False, 0.1), (True, 2.5)])
def test_restored_process_reports_own_cpu_clock(adopted: bool, cpu: float) -> None:
    stats = {"cpu": 0.1, "process_cpu": 2.5, "peak_memory": 1, "reusable": False, "preload": []}
    process, executor, attempt = Mock(), Mock(), TaskAttempt("a", None, False)
    process.read.return_value = Mock(kind=FrameKind.INTERRUPTED, parts=[json.dumps(stats).encode(), b""])
    attempt.adopted_process = "m-1" * adopted
    ProcessExecutor._read_frames(executor, attempt, process, 0.0)
    executor._record_usage.assert_called_once_with(attempt, cpu, 1, 0.0)


def test_channel_resumes_mid_frame(tmp_path: Path) -> None:
    create_channel_files(tmp_path)
    task, worker = TaskFileChannel(tmp_path), WorkerFileChannel(tmp_path, lambda: False)
    worker.send(FrameKind.RUN, [b"x" * 200_000])
    half = memoryview(bytearray(7))
    assert task.recv_into(half) == 7, "the frame is partially read"
    worker.send(FrameKind.CHECKPOINT_SAVED, [b"1"])
    (tmp_path / "in" / ".000000000003").write_bytes(b"partial frame")
    write_frame(task, FrameKind.EMIT, [b"a"])
    assert read_frame(worker).parts == (b"a",)
    worker.close()
    next_worker = WorkerFileChannel(tmp_path, lambda: False)
    assert read_frame(next_worker).parts == (b"a",), "uncommitted frames are replayed"
    next_worker.send(FrameKind.CHECKPOINT_SAVED, [b"2"])
    rest = memoryview(bytearray(200_006))
    while rest:
        rest = rest[task.recv_into(rest) :]
    assert [read_frame(task).parts for _ in range(2)] == [(b"1",), (b"2",)]
    assert not any((tmp_path / "in").glob("0*1")), "consumed frames are deleted"


def test_full_fifo_does_not_block(tmp_path: Path) -> None:
    create_channel_files(tmp_path)
    task, worker = TaskFileChannel(tmp_path), WorkerFileChannel(tmp_path, lambda: False)
    for _ in range(70_000):  # more than a pipe holds
        task.sendall(b"")
    worker.wake()
    worker.close()


def test_committed_frames_not_replayed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("computemesh.node_agent.executors.process.channel.COMMIT_DELAY", 0.0)
    create_channel_files(tmp_path)
    task, worker = TaskFileChannel(tmp_path), WorkerFileChannel(tmp_path, lambda: True)
    for payload in (b"a", b"b", b"c"):
        write_frame(task, FrameKind.EMIT, [payload])
        read_frame(worker)
        worker.mark_forwarded()
    assert read_frame(WorkerFileChannel(tmp_path, lambda: True)).parts == (b"c",)
    with pytest.raises(EOFError):
        read_frame(worker)


def test_adopt_missing_process(tmp_path: Path) -> None:
    with pytest.raises(ProcessUnavailableError, match="m-1 is not on this node"):
        MigratableProcessClient(tmp_path, lambda message: pytest.fail(f"unexpected request {message}")).adopt("m-1")
