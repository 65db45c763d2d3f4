"""Tests for the process executor, its warm pool and the fork server."""

from __future__ import annotations

import asyncio
import ctypes
import operator
import os
import select
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import dask
import numpy as np
import psutil
import pytest
from distributed import CancelledError, Client, Reschedule, get_client, get_worker, worker_client

import computemesh.runtime.output
from computemesh.exceptions import TaskDiedError, TaskInterruptedError
from computemesh.node_agent.executors.process.channel import FrameKind, read_frame
from computemesh.node_agent.executors.process.pool import WarmPool
from computemesh.protocol.dask_extensions import NEW_PROCESS_ANNOTATION, SIGNAL_TASK_OP
from computemesh.testing import async_wait_for, wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.conftest import Cluster

# A function defined here would make every task process import this module and pytest.
increment = partial(operator.add, 1)


def get_process_info() -> dict[str, int | bool | str]:
    return {
        "pid": os.getpid(),
        "group": os.getpgid(0),
        "main": threading.current_thread() is threading.main_thread(),
        "stdin": str(Path("/proc/self/fd/0").readlink()),
    }


def spin() -> None:
    while True:
        pass


async def test_runs_in_main_thread_of_new_process(cluster: Cluster) -> None:
    with dask.annotate(**{NEW_PROCESS_ANNOTATION: True}):
        first, second = [await cluster.submit(get_process_info) for _ in range(2)]
    assert first["pid"] != second["pid"]
    for info in (first, second):
        assert info["pid"] != os.getpid()
        assert info["group"] == info["pid"]
        assert info["main"]
        assert info["stdin"] == "/dev/null"


async def test_sequential_and_concurrent_tasks(cluster: Cluster) -> None:
    for value in range(30):
        assert await cluster.submit(increment, value) == value + 1
    futures = [cluster.submit(increment, value) for value in range(40)]
    assert await cluster.client.gather(futures) == list(range(1, 41))
    assert cluster.executor.counts["finished"] == 70
    assert not cluster.executor.running


async def test_warm_pool_refills(cluster: Cluster) -> None:
    pool = cluster.executor.pool
    assert await asyncio.to_thread(pool.wait_ready, DEFAULT_TIMEOUT)
    waiting = pool._ready[0].pid
    info = await cluster.submit(get_process_info)
    assert info["pid"] == waiting
    assert await asyncio.to_thread(pool.wait_ready, DEFAULT_TIMEOUT)
    assert pool._ready[0].pid != waiting


async def test_killed_warm_process_is_replaced(cluster: Cluster) -> None:
    pool = cluster.executor.pool
    assert await asyncio.to_thread(pool.wait_ready, DEFAULT_TIMEOUT)
    victim = pool._ready[0].pid
    os.kill(victim, signal.SIGKILL)
    await async_wait_for(lambda: pool._ready and pool._ready[0].pid != victim)
    assert await cluster.submit(increment, 1) == 2


async def test_killed_fork_server_is_replaced(own_cluster: Cluster) -> None:
    pool = own_cluster.executor.pool
    assert await asyncio.to_thread(pool.wait_ready, DEFAULT_TIMEOUT)
    fork_server = psutil.Process(pool._ready[0].pid).parent()
    assert fork_server is not None
    future = own_cluster.submit(time.sleep, 600)
    task_pid = await own_cluster.running(future.key)
    fork_server.kill()
    with pytest.raises(TaskDiedError, match="SIGKILL"):
        await future
    await async_wait_for(lambda: not psutil.pid_exists(task_pid))
    assert await own_cluster.submit(increment, 1) == 2


async def test_large_results_and_arguments(cluster: Cluster) -> None:
    array = await cluster.submit(lambda: np.arange(300_000_000 // 8))
    assert array.nbytes == 300_000_000
    assert array[-1] == array.size - 1
    future = cluster.submit(np.ones, 10_000_000)
    doubled = await cluster.submit(lambda ones: float((ones * 2).sum()), future)
    assert doubled == 20_000_000
    assert cluster.worker.data[future.key].flags.writeable
    pieces = await cluster.submit(lambda: [np.full(3, index) for index in range(2000)])
    assert int(sum(piece[0] for piece in pieces)) == sum(range(2000))


async def test_result_of_local_class(cluster: Cluster) -> None:
    class Point:
        def __init__(self, x: int) -> None:
            self.x = x

    point = await cluster.submit(Point, 3)
    assert point.x == 3


async def test_task_exception_propagates(cluster: Cluster) -> None:
    def divide() -> float:
        return 1 / 0

    with pytest.raises(ZeroDivisionError) as caught:
        await cluster.submit(divide)
    assert any(entry.name == "divide" for entry in caught.traceback)


async def test_unpicklable_exception(cluster: Cluster) -> None:
    class TwoArgumentError(Exception):
        def __init__(self, one: int, two: int) -> None:
            super().__init__("custom")

    def fail() -> None:
        raise TwoArgumentError(1, 2)

    with pytest.raises(Exception, match="custom"):
        await cluster.submit(fail)
    assert await cluster.submit(increment, 1) == 2


async def test_unserializable_result(cluster: Cluster) -> None:
    with pytest.raises(TaskDiedError, match=r"n1 returned a _thread\.lock, which cannot be serialized"):
        await cluster.submit(threading.Lock)


async def test_undeserializable_result(cluster: Cluster) -> None:
    class Unloadable:
        def __reduce__(self) -> tuple[object, ...]:
            return int, ("no number",)

    with pytest.raises(TaskDiedError, match="cannot be deserialized: ValueError"):
        await cluster.submit(Unloadable)


@pytest.mark.parametrize(
    ("crash", "message"),
    [
        (
            lambda: os.kill(os.getpid(), signal.SIGKILL),
            r"process on n1 was killed by SIGKILL\. The node probably .* memory",
        ),
        (lambda: os.kill(os.getpid(), signal.SIGSEGV), "process on n1 was killed by SIGSEGV"),
        (lambda: ctypes.string_at(1), "process on n1 was killed by SIGSEGV"),
        (os.abort, "process on n1 was killed by SIGABRT"),
        (lambda: os._exit(3), "process on n1 exited with code 3"),
        (lambda: sys.exit(4), r"called sys\.exit\(4\)"),
    ],
    ids=["kill", "segv", "bad-pointer", "abort", "os-exit", "sys-exit"],
)
async def test_process_death_message(cluster: Cluster, crash: object, message: str) -> None:
    with pytest.raises(TaskDiedError, match=message):
        await cluster.submit(crash)
    assert await cluster.submit(increment, 1) == 2
    assert cluster.worker.status.name == "running"


async def test_death_detected_despite_grandchild(cluster: Cluster) -> None:
    def fork_and_die() -> None:
        if os.fork() == 0:
            os.setsid()
            time.sleep(600)
        os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(TaskDiedError, match="SIGKILL"):
        await cluster.submit(fork_and_die)


async def test_cancel_frees_slot(cluster: Cluster) -> None:
    futures = [cluster.submit(spin) for _ in range(2)]
    task_pids = [await cluster.running(future.key) for future in futures]
    await cluster.client.cancel(futures)
    for task_pid in task_pids:
        await async_wait_for(lambda pid=task_pid: not psutil.pid_exists(pid))
    assert await cluster.submit(increment, 1) == 2
    for future in futures:
        with pytest.raises(CancelledError):
            await future
    assert not cluster.worker.state.executing


async def test_resubmit_after_cancel(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def block_first_attempt(path: Path) -> str:
        with path.open("a") as file:
            file.write("x")
        if path.read_text() == "x":
            time.sleep(600)
        return "second"

    with dask.annotate(executor="process"):
        future = cluster.client.submit(block_first_attempt, started, key="again")
    await async_wait_for(lambda: started.exists() and started.read_text() == "x")
    await cluster.client.cancel(future)
    # The scheduler announces a cancellation to all clients, so a late one would also cancel the new future.
    await async_wait_for(lambda: "again" not in cluster.scheduler.tasks, "the scheduler to handle the cancellation")
    async with Client(cluster.scheduler.address, asynchronous=True) as other:
        with dask.annotate(executor="process"):
            assert await other.submit(block_first_attempt, started, key="again") == "second"


async def test_interrupt_busy_task(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def start_spinning() -> None:
        started.touch()
        spin()

    future = cluster.submit(start_spinning)
    await cluster.running(future.key)
    # Deserialization imports modules, and Python discards an interrupt that hits one of importlib's callbacks.
    await async_wait_for(started.exists)
    send_signal(cluster, future.key, "interrupt")
    with pytest.raises(TaskInterruptedError, match=r"^Interrupted on n1\.$"):
        await future


async def test_interrupt_sleep_and_subprocess(cluster: Cluster) -> None:
    for call in (lambda: time.sleep(600), lambda: subprocess.run(["sleep", "600"], check=True)):
        future = cluster.submit(call)
        await cluster.running(future.key)
        send_signal(cluster, future.key, "interrupt")
        with pytest.raises(TaskInterruptedError):
            await future
        assert "lost" not in str(await future.exception())


async def test_task_can_catch_interrupt(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def catch_interrupt() -> str:
        try:
            started.touch()
            time.sleep(600)
        except KeyboardInterrupt:
            return "handled"
        return "never"

    future = cluster.submit(catch_interrupt)
    await async_wait_for(started.exists)
    send_signal(cluster, future.key, "interrupt")
    assert await future == "handled"


async def test_kill_after_grace_period(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def deadlock() -> None:
        # Locking a mutex twice blocks in C while holding the GIL, so SIGINT has no effect.
        library = ctypes.PyDLL(None)
        while True:
            mutex = ctypes.create_string_buffer(64)
            with suppress(KeyboardInterrupt):  # the interrupt may arrive before the deadlock
                started.touch()
                library.pthread_mutex_lock(mutex)
                library.pthread_mutex_lock(mutex)

    cluster.executor.grace_period = 0.3
    future = cluster.submit(deadlock)
    await async_wait_for(started.exists)
    send_signal(cluster, future.key, "interrupt")
    with pytest.raises(
        TaskInterruptedError, match=r"did not stop within 0\.3 s and was killed\. Its variables are lost"
    ):
        await future


async def test_kill(cluster: Cluster) -> None:
    future = cluster.submit(spin)
    task_pid = await cluster.running(future.key)
    send_signal(cluster, future.key, "kill")
    with pytest.raises(TaskInterruptedError, match=r"killed on request\. Its variables are lost"):
        await future
    assert not psutil.pid_exists(task_pid)


async def test_interrupt_before_start(own_cluster: Cluster, tmp_path: Path) -> None:
    pool = own_cluster.executor.pool
    assert await asyncio.to_thread(pool.wait_ready, DEFAULT_TIMEOUT)
    fork_server = psutil.Process(pool._ready[0].pid).parent()
    assert fork_server is not None
    fork_server.suspend()
    pool.acquire().kill()  # no other process is forked until the fork server resumes
    future = own_cluster.submit((tmp_path / "ran").touch)
    await async_wait_for(lambda: future.key in own_cluster.executor.running)
    own_cluster.executor.signal(future.key)
    fork_server.resume()
    with pytest.raises(TaskInterruptedError, match="before the task started"):
        await future
    assert not (tmp_path / "ran").exists()


async def test_invalid_signals_are_ignored(cluster: Cluster, tmp_path: Path) -> None:
    send_signal(cluster, "no-such-key", "interrupt")
    future = cluster.submit(wait_for, (tmp_path / "gate").exists)
    await cluster.running(future.key)
    send_signal(cluster, future.key, "unknown")
    await cluster.submit(increment, 1)  # reaches the worker after the signal
    (tmp_path / "gate").touch()
    assert await future is True


async def test_timeout(cluster: Cluster) -> None:
    with pytest.raises(TaskInterruptedError, match=r"Timed out on n1 after 0\.2 s"):
        await cluster.submit(spin, timeout=0.2)
    assert await cluster.submit(increment, 1, timeout=30) == 2


async def test_task_raises_interrupt_or_reschedule(cluster: Cluster, tmp_path: Path) -> None:
    def raise_interrupt() -> None:
        raise KeyboardInterrupt

    def reschedule_once(path: Path) -> str:
        if not path.exists():
            path.touch()
            raise Reschedule
        return "rescheduled"

    with pytest.raises(TaskInterruptedError, match="raised KeyboardInterrupt"):
        await cluster.submit(raise_interrupt)
    assert await cluster.submit(reschedule_once, tmp_path / "mark") == "rescheduled"


async def test_child_processes_are_killed(cluster: Cluster) -> None:
    def leave_daemons() -> list[int]:
        plain = subprocess.Popen(["sleep", "600"])
        detached = subprocess.Popen(["sleep", "600"], start_new_session=True)
        return [os.getpid(), plain.pid, detached.pid]

    pids = await cluster.submit(leave_daemons)
    for process in pids:
        await async_wait_for(lambda pid=process: not psutil.pid_exists(pid), f"{process} of {pids} to exit")


async def test_messages_arrive_in_order(cluster: Cluster) -> None:
    def emit_numbers() -> str:
        for number in range(3000):
            computemesh.runtime.output.emit("emit_numbers", {"number": number, "data": b"\x00raw"})
        return "done"

    received: list[int] = []
    cluster.client.subscribe_topic("emit_numbers", lambda event: received.append(event[1]["number"]))
    await async_wait_for(lambda: cluster.scheduler._broker._topics["emit_numbers"].subscribers)
    assert await cluster.submit(emit_numbers) == "done"
    events = [message["number"] for _, message in cluster.scheduler.get_events("emit_numbers")]
    assert events == list(range(3000))[-len(events) :]
    assert events[-1] == 2999
    await async_wait_for(lambda: len(received) == 3000)
    assert received == list(range(3000))


async def test_worker_and_client_unavailable(cluster: Cluster) -> None:
    def with_worker_client() -> None:
        with worker_client():
            pass

    with pytest.raises(ValueError, match=r"get_worker\(\) is not available.*runs in its own process"):
        await cluster.submit(get_worker)
    for call in (get_client, with_worker_client):
        with pytest.raises(ValueError, match="this worker is not part of a mesh"):
            await cluster.submit(call)


async def test_nested_dask_compute(cluster: Cluster) -> None:
    def nested() -> int:
        return int(dask.delayed(sum)([dask.delayed(increment)(1), 3]).compute())

    assert await cluster.submit(nested) == 5


async def test_random_state_is_reseeded(cluster: Cluster) -> None:
    numbers = await cluster.client.gather([cluster.submit(lambda: float(np.random.random())) for _ in range(5)])
    assert len(set(numbers)) == 5


async def test_usage_is_recorded(cluster: Cluster) -> None:
    def work() -> None:
        data = bytearray(200_000_000)
        end = time.process_time() + 0.3
        while time.process_time() < end:
            data[0] = 1

    future = cluster.submit(work)
    await future
    (usage,) = (usage for usage in cluster.executor.usage if usage.key == future.key)
    assert 0.3 <= usage.cpu < 3
    assert 200e6 < usage.peak_memory < 600e6
    assert usage.dispatch_time < usage.runtime


async def test_worker_metrics(cluster: Cluster) -> None:
    future = cluster.submit(time.sleep, 600)
    await cluster.running(future.key)
    metrics = (await cluster.worker.get_metrics())["mesh"]
    assert metrics["executors"] == ["process"]
    assert metrics["processes"] == 1
    assert metrics["memory"] > 1e6
    await async_wait_for(
        lambda: cluster.scheduler.workers[cluster.worker.address].metrics.get("mesh", {}).get("processes") == 1
    )
    send_signal(cluster, future.key, "kill")
    with pytest.raises(TaskInterruptedError):
        await future


async def test_worker_close_kills_processes(own_cluster: Cluster) -> None:
    future = own_cluster.submit(spin)
    task_pid = await own_cluster.running(future.key)
    fork_server = psutil.Process(task_pid).ppid()
    await own_cluster.worker.close()
    for process in (task_pid, fork_server):
        await async_wait_for(lambda pid=process: not psutil.pid_exists(pid))
    await future.cancel()


WORKER = """
import asyncio, sys
from distributed import Worker
from computemesh.node_agent.executors.process.plugin import ProcessExecutorPlugin

async def main():
    worker = await Worker(sys.argv[1], nthreads=2, name="victim", host="127.0.0.1", dashboard=False)
    await worker.plugin_add(ProcessExecutorPlugin())
    await worker.finished()

asyncio.run(main())
"""


async def test_no_orphans_after_worker_kill(cluster: Cluster) -> None:
    def connect_and_spin(port: int) -> None:
        # The connection tells the test that the task has started.
        socket.create_connection(("127.0.0.1", port))
        spin()

    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", textwrap.dedent(WORKER), cluster.scheduler.address
    )
    await async_wait_for(lambda: len(cluster.scheduler.workers) == 2)
    address = next(a for a, ws in cluster.scheduler.workers.items() if ws.name == "victim")
    closed = asyncio.Event()

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        arrived.set()
        await reader.read()
        closed.set()
        writer.close()

    arrived = asyncio.Event()
    server = await asyncio.start_server(handle_connection, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with dask.annotate(executor="process"):
        future = cluster.client.submit(connect_and_spin, port, workers=[address], pure=False)
    async with asyncio.timeout(DEFAULT_TIMEOUT):
        await arrived.wait()
        worker = psutil.Process(process.pid)
        await async_wait_for(lambda: len(worker.children(recursive=True)) >= 3, "fork server, task and warm process")
        tree = worker.children(recursive=True)
        process.kill()
        await process.wait()
        await closed.wait()
    for child in tree:
        await async_wait_for(lambda child=child: not child.is_running())
    server.close()
    await future.cancel()


def send_signal(cluster: Cluster, key: str, action: str) -> None:
    """Signal a task as the scheduler plugin does."""
    message = {"op": SIGNAL_TASK_OP, "key": key, "action": action, "stimulus_id": "test"}
    cluster.scheduler.worker_send(cluster.worker.address, message)


def test_fork_server_handles_connection_reset() -> None:
    """If the worker dies with unread data, the fork server gets ECONNRESET instead of EOF. It must still clean up."""
    control, server_end = socket.socketpair()
    fork_server = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "computemesh.node_agent.executors.process.forkserver",
            str(server_end.fileno()),
            str(os.getpid()),
        ],
        pass_fds=[server_end.fileno()],
        stderr=subprocess.PIPE,
        text=True,
    )
    server_end.close()
    channel, child_end = socket.socketpair()
    socket.send_fds(control, [b"+"], [child_end.fileno()])
    child_end.close()
    assert read_frame(channel).kind is FrameKind.READY
    channel.close()
    ready, _, _ = select.select([control], [], [], 60)
    assert ready, "no report of the exited process"
    control.close()
    _, stderr = fork_server.communicate(timeout=DEFAULT_TIMEOUT)
    assert (fork_server.returncode, "Traceback" in stderr) == (0, False), stderr


async def test_close_during_startup() -> None:
    others = set(psutil.Process().children())
    pool = WarmPool(1)

    def fork_servers() -> list[psutil.Process]:
        new = set(psutil.Process().children()) - others
        return [child for child in new if "computemesh.node_agent.executors.process.forkserver" in child.cmdline()]

    (fork_server,) = await async_wait_for(fork_servers)
    fork_server.suspend()  # it would never be ready
    await asyncio.to_thread(pool.close)
    assert not pool._thread.is_alive(), "close() gave up waiting"
    assert not fork_server.is_running()


@pytest.mark.parametrize("module", ["ipykernel.kernelapp", pytest.param("scipy.constants", marks=pytest.mark.e2e)])
async def test_imports_survive_crash(own_cluster: Cluster, module: str) -> None:
    await own_cluster.submit(exec, f"import colorsys, {module}", {})

    async def is_preloaded() -> bool:
        with pytest.raises(TaskDiedError):
            await own_cluster.submit(os._exit, 1)
        return await own_cluster.submit(lambda: module in sys.modules)

    await async_wait_for(is_preloaded, "the fork server to import the module")
    assert not await own_cluster.submit(lambda: "colorsys" in sys.modules), "unknown modules may not be fork-safe"
