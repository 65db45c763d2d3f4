"""A capsule that may travel: to task and worker it is what any capsule is, and another worker can go on with it."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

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
from computemesh.node_agent.executors.process.migratable import MigratableProcessClient
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION, PROCESS_STARTED_OP
from computemesh.protocol.worker import ProcessExited
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.conftest import Cluster, process_cluster
from tests.node_agent.executors.fake_migration_manager import PlainCarrier


class Travelling(Cluster):
    """A cluster whose worker has capsules that may travel."""

    carrier: PlainCarrier
    said: list[dict[str, object]]

    def moving(self, function: object, *args: object, **mesh: object) -> object:
        with dask.annotate(executor="process", mesh={"migrate": True, **mesh}):
            return self.client.submit(function, *args, pure=False)


@pytest.fixture(autouse=True)
def private_scratch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """These workers create a link beside Dask's scratch space, so they must not share the temporary directory."""
    with dask.config.set({"temporary-directory": str(tmp_path_factory.mktemp("scratch"))}):
        yield


@pytest.fixture
async def travelling(tmp_path: Path) -> AsyncIterator[Travelling]:
    carrier = PlainCarrier(tmp_path)
    async with process_cluster(ProcessExecutorPlugin(warm_processes=0, migratable=carrier.movables())) as cluster:
        made = Travelling(**vars(cluster))
        made.carrier, made.said = carrier, []
        made.scheduler.stream_handlers[PROCESS_STARTED_OP] = lambda **about: made.said.append(about)
        yield made
        carrier.end()


async def where(cluster: Travelling) -> str:
    """Return the capsule that the scheduler was told of last."""
    await async_wait_for(lambda: cluster.said, "the scheduler knows of a capsule")
    return str(cluster.said[-1]["name"])


def talk(number: int) -> int:
    for count in range(number):
        computemesh.runtime.output.emit("talk", {"count": count})
    return os.getpid()


async def test_it_runs_a_task_as_any_capsule_does(travelling: Travelling) -> None:
    future = travelling.moving(talk, 2000)
    process = await future
    assert process == travelling.carrier.processes[await where(travelling)].pid
    assert travelling.said == [
        {"key": future.key, "run_id": travelling.said[0]["run_id"], "name": travelling.said[0]["name"],
         "worker": travelling.worker.address}
    ]  # fmt: skip
    await async_wait_for(lambda: len(travelling.scheduler.get_events("talk")) == 1000, "the newest thousand are kept")
    events = [message for _, message in travelling.scheduler.get_events("talk")]
    assert [message["count"] for message in events] == list(range(1000, 2000))
    assert [message["position"][1] for message in events] == sorted({message["position"][1] for message in events})
    large, died = travelling.moving(lambda: np.ones(3_000_000)), travelling.moving(lambda: os._exit(3))
    assert float((await large).sum()) == 3_000_000
    with pytest.raises(TaskDiedError, match=r"ended with exit code 3"):
        await died
    await async_wait_for(lambda: not list(travelling.carrier.folder.iterdir()), "nothing is left of them")
    assert not travelling.executor.running


async def test_it_stops_when_it_is_told_to(travelling: Travelling, tmp_path_factory: pytest.TempPathFactory) -> None:
    started = tmp_path_factory.mktemp("stubborn") / "started"

    def stubborn() -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        started.touch()
        mutex = ctypes.create_string_buffer(64)
        library = ctypes.PyDLL(None)
        library.pthread_mutex_lock(mutex)
        library.pthread_mutex_lock(mutex)

    travelling.executor.grace_period = DEFAULT_TIMEOUT
    timed = travelling.moving(time.sleep, 600, timeout=0.2)
    stuck = travelling.moving(stubborn)
    with pytest.raises(TaskInterruptedError, match=r"Ran out of its time on n1: stopped after 0\.2 s"):
        await timed
    await async_wait_for(lambda: len(travelling.said) == 2 and started.exists())
    travelling.executor.grace_period = 0.3
    travelling.executor.signal(stuck.key)
    with pytest.raises(TaskInterruptedError, match=r"did not stop within 0\.3 s and was ended"):
        await stuck
    cancelled = travelling.moving(time.sleep, 600)
    await async_wait_for(lambda: len(travelling.said) == 3)
    await cancelled.cancel()
    await async_wait_for(lambda: all(process.poll() is not None for process in travelling.carrier.processes.values()))


async def test_where_none_can_be_started_the_task_runs_in_an_ordinary_one(travelling: Travelling) -> None:
    travelling.carrier.refuses = "there is no criu"
    assert await travelling.moving(int, "7") == 7
    assert travelling.said == []


def count(to: int, gate: str) -> list[int]:
    """Say a number, and wait in the middle until the test lets it go on."""
    said = []
    for number in range(to):
        if number == to // 2:
            while not Path(gate).exists():
                time.sleep(0.005)
        computemesh.runtime.output.emit("count", {"number": number})
        said.append(number)
    return said


async def test_another_worker_goes_on_with_it_and_nothing_that_it_said_is_lost(
    travelling: Travelling, tmp_path_factory: pytest.TempPathFactory
) -> None:
    gate = tmp_path_factory.mktemp("gate") / "open"
    carrier, scheduler = travelling.carrier, travelling.scheduler
    future = travelling.moving(count, 40, str(gate), timeout=600)
    name = await where(travelling)
    await async_wait_for(lambda: len(scheduler.get_events("count") or ()) == 20, "half of it is said")
    carrier.stop(name)
    gate.touch()
    carrier.arrived.add(name)
    async with Worker(scheduler.address, nthreads=1, name="n2", host="127.0.0.1", validate=True) as other:
        plugin = ProcessExecutorPlugin(warm_processes=0, migratable=carrier.movables())
        await other.plugin_add(plugin)
        ts = scheduler.tasks[future.key]
        message = scheduler._task_to_msg(ts)
        message["annotations"] = {**message["annotations"], ADOPT_ANNOTATION: {"name": name, "runtime": 1.0}}
        before, after = ts.processing_on, scheduler.workers[other.address]
        before.remove_from_processing(ts)
        ts.processing_on = after
        after.add_to_processing(ts)
        carrier.here[name].handle_message(ProcessExited(name=name, code=-9, text="migrated"))
        await async_wait_for(lambda: not travelling.executor.running, "its first worker lets go of it")
        scheduler.worker_send(other.address, message)
        assert await future == list(range(40))
        assert travelling.said[-1]["worker"] == other.address
        assert plugin.executor is not None
        assert plugin.executor.counts["finished"] == 1
    told = [message for _, message in scheduler.get_events("count")]
    news, place = [], 0
    for message in told:
        if message["position"][1] > place:
            place = message["position"][1]
            news.append(message["number"])
    assert news == list(range(40)), "what was told twice is known by its place"


def test_a_channel_goes_on_at_another_end_in_the_middle_of_a_word(tmp_path: Path) -> None:
    create_channel_files(tmp_path)
    capsule, worker = TaskFileChannel(tmp_path), WorkerFileChannel(tmp_path, lambda: False)
    worker.send(FrameKind.RUN, [b"x" * 200_000])
    half = memoryview(bytearray(7))
    assert capsule.recv_into(half) == 7, "it has begun to read"
    worker.send(FrameKind.CREDENTIALS, [b"1"])
    (tmp_path / "in" / ".000000000003").write_bytes(b"half of a word")
    write_frame(capsule, FrameKind.EMIT, [b"a"])
    assert read_frame(worker).parts == (b"a",)
    worker.close()
    follower = WorkerFileChannel(tmp_path, lambda: False)
    assert read_frame(follower).parts == (b"a",), "what was just passed on may not have arrived"
    follower.send(FrameKind.CREDENTIALS, [b"2"])
    rest = memoryview(bytearray(200_006))
    while rest:
        rest = rest[capsule.recv_into(rest) :]
    assert [read_frame(capsule).parts for _ in range(2)] == [(b"1",), (b"2",)]
    assert not any((tmp_path / "in").glob("0*1")), "what was read is gone"


def test_nobody_waits_to_ring_a_bell_that_nobody_hears(tmp_path: Path) -> None:
    create_channel_files(tmp_path)
    capsule, worker = TaskFileChannel(tmp_path), WorkerFileChannel(tmp_path, lambda: False)
    for _ in range(70_000):  # more than a pipe holds
        capsule.sendall(b"")
    worker.wake()
    worker.close()


def test_what_was_passed_on_a_while_ago_is_not_passed_on_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("computemesh.node_agent.executors.process.channel.COMMIT_DELAY", 0.0)
    create_channel_files(tmp_path)
    capsule, worker = TaskFileChannel(tmp_path), WorkerFileChannel(tmp_path, lambda: True)
    for word in (b"a", b"b", b"c"):
        write_frame(capsule, FrameKind.EMIT, [word])
        read_frame(worker)
        worker.mark_forwarded()
    assert read_frame(WorkerFileChannel(tmp_path, lambda: True)).parts == (b"c",)
    with pytest.raises(EOFError):
        read_frame(worker)


def test_nobody_is_asked_for_a_capsule_that_is_not_here(tmp_path: Path) -> None:
    from computemesh.node_agent.executors.process.migratable import ProcessUnavailableError

    with pytest.raises(ProcessUnavailableError, match="m-1 is not here"):
        MigratableProcessClient(tmp_path, lambda message: pytest.fail(f"asked for {message}")).adopt("m-1")
