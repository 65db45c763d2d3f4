"""A task in a capsule: a process of its own, at no cost to the worker, that can be ended at any moment."""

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

import numpy as np
import psutil
import pytest
from distributed import CancelledError, Client, Reschedule, get_client, get_worker, worker_client

import computemesh.runtime.output
from computemesh.exceptions import RequestRejectedError, TaskDiedError, TaskInterruptedError
from computemesh.node_agent.executors.process.channel import FrameKind, read_frame
from computemesh.node_agent.executors.process.pool import WarmPool
from computemesh.protocol.dask_extensions import SIGNAL_TASK_OP
from computemesh.testing import async_wait_for, wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.conftest import Cluster

# Not a function of this module: every capsule would import the module, and pytest with it.
increment = partial(operator.add, 1)


def about_process() -> dict[str, int | bool | str]:
    return {
        "pid": os.getpid(),
        "group": os.getpgid(0),
        "main": threading.current_thread() is threading.main_thread(),
        "stdin": str(Path("/proc/self/fd/0").readlink()),
    }


def spin() -> None:
    while True:
        pass


async def test_task_runs_in_main_thread_of_its_own_process(cluster: Cluster) -> None:
    first, second = await cluster.client.gather([cluster.submit(about_process) for _ in range(2)])
    assert first["pid"] != second["pid"]
    for about in (first, second):
        assert about["pid"] != os.getpid()
        assert about["group"] == about["pid"]
        assert about["main"]
        assert about["stdin"] == "/dev/null"


async def test_many_tasks_in_a_row_and_at_once(cluster: Cluster) -> None:
    for value in range(30):
        assert await cluster.submit(increment, value) == value + 1
    futures = [cluster.submit(increment, value) for value in range(40)]
    assert await cluster.client.gather(futures) == list(range(1, 41))
    assert cluster.executor.counts["finished"] == 70
    assert not cluster.executor.running


async def test_spares_are_refilled(cluster: Cluster) -> None:
    spares = cluster.executor.pool
    assert await asyncio.to_thread(spares.wait_ready, DEFAULT_TIMEOUT)
    waiting = spares._ready[0].pid
    about = await cluster.submit(about_process)
    assert about["pid"] == waiting
    assert await asyncio.to_thread(spares.wait_ready, DEFAULT_TIMEOUT)
    assert spares._ready[0].pid != waiting


async def test_a_spare_that_is_killed_is_replaced(cluster: Cluster) -> None:
    spares = cluster.executor.pool
    assert await asyncio.to_thread(spares.wait_ready, DEFAULT_TIMEOUT)
    victim = spares._ready[0].pid
    os.kill(victim, signal.SIGKILL)
    await async_wait_for(lambda: spares._ready and spares._ready[0].pid != victim)
    assert await cluster.submit(increment, 1) == 2


async def test_a_zygote_that_is_killed_is_replaced(own_cluster: Cluster) -> None:
    spares = own_cluster.executor.pool
    assert await asyncio.to_thread(spares.wait_ready, DEFAULT_TIMEOUT)
    zygote = psutil.Process(spares._ready[0].pid).parent()
    assert zygote is not None
    future = own_cluster.submit(time.sleep, 600)
    capsule = await own_cluster.running(future.key)
    zygote.kill()
    with pytest.raises(TaskDiedError, match="SIGKILL"):
        await future
    await async_wait_for(lambda: not psutil.pid_exists(capsule))
    assert await own_cluster.submit(increment, 1) == 2


async def test_large_results_and_arguments_arrive_whole_and_writable(cluster: Cluster) -> None:
    array = await cluster.submit(lambda: np.arange(300_000_000 // 8))
    assert array.nbytes == 300_000_000
    assert array[-1] == array.size - 1
    future = cluster.submit(np.ones, 10_000_000)
    doubled = await cluster.submit(lambda ones: float((ones * 2).sum()), future)
    assert doubled == 20_000_000
    assert cluster.worker.data[future.key].flags.writeable
    pieces = await cluster.submit(lambda: [np.full(3, index) for index in range(2000)])
    assert int(sum(piece[0] for piece in pieces)) == sum(range(2000))


async def test_class_defined_in_the_notebook_comes_back(cluster: Cluster) -> None:
    class Point:
        def __init__(self, x: int) -> None:
            self.x = x

    point = await cluster.submit(Point, 3)
    assert point.x == 3


async def test_error_of_the_task_is_the_users_own(cluster: Cluster) -> None:
    def divide() -> float:
        return 1 / 0

    with pytest.raises(ZeroDivisionError) as caught:
        await cluster.submit(divide)
    assert any(entry.name == "divide" for entry in caught.traceback)


async def test_error_that_cannot_be_read_back_does_no_harm(cluster: Cluster) -> None:
    class Picky(Exception):
        def __init__(self, one: int, two: int) -> None:
            super().__init__("picky")

    def fail() -> None:
        raise Picky(1, 2)

    with pytest.raises(Exception, match="picky"):
        await cluster.submit(fail)
    assert await cluster.submit(increment, 1) == 2


async def test_result_that_cannot_be_sent_names_its_type(cluster: Cluster) -> None:
    with pytest.raises(TaskDiedError, match=r"n1 returned a _thread\.lock, which cannot be sent back"):
        await cluster.submit(threading.Lock)


async def test_result_that_cannot_be_read_back_is_an_error(cluster: Cluster) -> None:
    class Sour:
        def __reduce__(self) -> tuple[object, ...]:
            return int, ("no number",)

    with pytest.raises(TaskDiedError, match="cannot be read back: ValueError"):
        await cluster.submit(Sour)


@pytest.mark.parametrize(
    ("end", "words"),
    [
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "process on n1 was killed by SIGKILL: most often .* memory"),
        (lambda: os.kill(os.getpid(), signal.SIGSEGV), "process on n1 was killed by SIGSEGV"),
        (lambda: ctypes.string_at(1), "process on n1 was killed by SIGSEGV"),
        (os.abort, "process on n1 was killed by SIGABRT"),
        (lambda: os._exit(3), "process on n1 ended with exit code 3"),
        (lambda: sys.exit(4), r"called sys\.exit\(4\)"),
    ],
    ids=["kill", "segv", "bad-pointer", "abort", "os-exit", "sys-exit"],
)
async def test_death_of_the_process_is_named(cluster: Cluster, end: object, words: str) -> None:
    with pytest.raises(TaskDiedError, match=words):
        await cluster.submit(end)
    assert await cluster.submit(increment, 1) == 2
    assert cluster.worker.status.name == "running"


async def test_death_is_seen_though_a_grandchild_holds_the_channel(cluster: Cluster) -> None:
    def fork_and_die() -> None:
        if os.fork() == 0:
            os.setsid()
            time.sleep(600)
        os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(TaskDiedError, match="SIGKILL"):
        await cluster.submit(fork_and_die)


async def test_cancel_ends_the_process_and_frees_the_slot(cluster: Cluster) -> None:
    futures = [cluster.submit(spin) for _ in range(2)]
    capsules = [await cluster.running(future.key) for future in futures]
    await cluster.client.cancel(futures)
    for capsule in capsules:
        await async_wait_for(lambda pid=capsule: not psutil.pid_exists(pid))
    assert await cluster.submit(increment, 1) == 2
    for future in futures:
        with pytest.raises(CancelledError):
            await future
    assert not cluster.worker.state.executing


async def test_cancelled_and_asked_again_runs_again(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def first_long(path: Path) -> str:
        with path.open("a") as file:
            file.write("x")
        if path.read_text() == "x":
            time.sleep(600)
        return "second"

    import dask

    with dask.annotate(executor="process"):
        future = cluster.client.submit(first_long, started, key="again")
    await async_wait_for(lambda: started.exists() and started.read_text() == "x")
    await cluster.client.cancel(future)
    async with Client(cluster.scheduler.address, asynchronous=True) as other:
        with dask.annotate(executor="process"):
            assert await other.submit(first_long, started, key="again") == "second"


async def test_interrupt_raises_in_a_spinning_task(cluster: Cluster) -> None:
    future = cluster.submit(spin)
    await cluster.running(future.key)
    send(cluster, future.key, "interrupt")
    with pytest.raises(TaskInterruptedError, match=r"^Interrupted on n1$"):
        await future


async def test_interrupt_reaches_sleep_and_subprocess(cluster: Cluster) -> None:
    for call in (lambda: time.sleep(600), lambda: subprocess.run(["sleep", "600"], check=True)):
        future = cluster.submit(call)
        await cluster.running(future.key)
        send(cluster, future.key, "interrupt")
        with pytest.raises(TaskInterruptedError):
            await future
        assert "lost" not in str(await future.exception())


async def test_interrupted_task_may_answer_with_a_value(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def careful() -> str:
        try:
            started.touch()
            time.sleep(600)
        except KeyboardInterrupt:
            return "kept"
        return "never"

    future = cluster.submit(careful)
    await async_wait_for(started.exists)
    send(cluster, future.key, "interrupt")
    assert await future == "kept"


async def test_task_that_ignores_the_interrupt_is_ended_and_says_what_is_lost(cluster: Cluster, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def stubborn() -> None:
        # Locking a plain mutex twice blocks in C with Python's lock held, and no signal ends that.
        library = ctypes.PyDLL(None)
        while True:
            mutex = ctypes.create_string_buffer(64)
            with suppress(KeyboardInterrupt):  # it may come before that
                started.touch()
                library.pthread_mutex_lock(mutex)
                library.pthread_mutex_lock(mutex)

    cluster.executor.grace_period = 0.3
    future = cluster.submit(stubborn)
    await async_wait_for(started.exists)
    send(cluster, future.key, "interrupt")
    with pytest.raises(
        TaskInterruptedError, match=r"did not stop within 0\.3 s and was ended: what it had bound is lost"
    ):
        await future


async def test_kill_ends_at_once(cluster: Cluster) -> None:
    future = cluster.submit(spin)
    capsule = await cluster.running(future.key)
    send(cluster, future.key, "kill")
    with pytest.raises(TaskInterruptedError, match="at once, as asked: what it had bound is lost"):
        await future
    assert not psutil.pid_exists(capsule)


async def test_interrupt_before_the_start_keeps_it_from_starting(own_cluster: Cluster, tmp_path: Path) -> None:
    spares = own_cluster.executor.pool
    assert await asyncio.to_thread(spares.wait_ready, DEFAULT_TIMEOUT)
    zygote = psutil.Process(spares._ready[0].pid).parent()
    assert zygote is not None
    zygote.suspend()
    spares.acquire().kill()  # no other spare is forked until the fork server resumes
    future = own_cluster.submit((tmp_path / "ran").touch)
    await async_wait_for(lambda: future.key in own_cluster.executor.running)
    own_cluster.executor.signal(future.key)
    zygote.resume()
    with pytest.raises(TaskInterruptedError, match="before it had started"):
        await future
    assert not (tmp_path / "ran").exists()


async def test_signals_to_nobody_and_nonsense_are_ignored(cluster: Cluster, tmp_path: Path) -> None:
    send(cluster, "no-such-key", "interrupt")
    future = cluster.submit(wait_for, (tmp_path / "gate").exists)
    await cluster.running(future.key)
    send(cluster, future.key, "dance")
    await cluster.submit(increment, 1)  # reaches the worker after the signal
    (tmp_path / "gate").touch()
    assert await future is True


async def test_timeout_interrupts_and_says_so(cluster: Cluster) -> None:
    with pytest.raises(TaskInterruptedError, match=r"Ran out of its time on n1: stopped after 0\.2 s"):
        await cluster.submit(spin, timeout=0.2)
    assert await cluster.submit(increment, 1, timeout=30) == 2


async def test_keyboard_interrupt_and_reschedule_of_the_task_itself(cluster: Cluster, tmp_path: Path) -> None:
    def own_interrupt() -> None:
        raise KeyboardInterrupt

    def second_time(path: Path) -> str:
        if not path.exists():
            path.touch()
            raise Reschedule
        return "moved"

    with pytest.raises(TaskInterruptedError, match="by itself"):
        await cluster.submit(own_interrupt)
    assert await cluster.submit(second_time, tmp_path / "mark") == "moved"


async def test_nothing_that_a_task_starts_survives_it(cluster: Cluster) -> None:
    def leave_daemons() -> list[int]:
        plain = subprocess.Popen(["sleep", "600"])
        apart = subprocess.Popen(["sleep", "600"], start_new_session=True)
        return [os.getpid(), plain.pid, apart.pid]

    left = await cluster.submit(leave_daemons)
    for process in left:
        await async_wait_for(lambda pid=process: not psutil.pid_exists(pid), f"{process} of {left} ends")


async def test_messages_arrive_in_order_and_before_the_result(cluster: Cluster) -> None:
    def talk() -> str:
        for number in range(3000):
            computemesh.runtime.output.emit("talk", {"number": number, "data": b"\x00raw"})
        return "done"

    heard: list[int] = []
    cluster.client.subscribe_topic("talk", lambda event: heard.append(event[1]["number"]))
    await async_wait_for(lambda: cluster.scheduler._broker._topics["talk"].subscribers)
    assert await cluster.submit(talk) == "done"
    events = [message["number"] for _, message in cluster.scheduler.get_events("talk")]
    assert events == list(range(3000))[-len(events) :]
    assert events[-1] == 2999
    await async_wait_for(lambda: len(heard) == 3000)
    assert heard == list(range(3000))


async def test_worker_and_client_are_refused_in_words(cluster: Cluster) -> None:
    def with_worker_client() -> None:
        with worker_client():
            pass

    with pytest.raises(ValueError, match=r"get_worker\(\) is not available.*runs in its own process"):
        await cluster.submit(get_worker)
    for call in (get_client, with_worker_client):
        with pytest.raises(RequestRejectedError, match="this scheduler does not issue credentials to tasks"):
            await cluster.submit(call)


async def test_nested_dask_computes_inside_a_capsule(cluster: Cluster) -> None:
    def nested() -> int:
        import dask

        return int(dask.delayed(sum)([dask.delayed(increment)(1), 3]).compute())

    assert await cluster.submit(nested) == 5


async def test_capsules_draw_different_random_numbers(cluster: Cluster) -> None:
    drawn = await cluster.client.gather([cluster.submit(lambda: float(np.random.random())) for _ in range(5)])
    assert len(set(drawn)) == 5


async def test_cpu_and_memory_of_each_task_are_known(cluster: Cluster) -> None:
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


async def test_running_capsules_are_in_the_workers_metrics(cluster: Cluster) -> None:
    future = cluster.submit(time.sleep, 600)
    await cluster.running(future.key)
    metrics = (await cluster.worker.get_metrics())["mesh"]
    assert metrics["executors"] == ["process"]
    assert metrics["capsules"] == 1
    assert metrics["memory"] > 1e6
    await async_wait_for(
        lambda: cluster.scheduler.workers[cluster.worker.address].metrics.get("mesh", {}).get("capsules") == 1
    )
    send(cluster, future.key, "kill")
    with pytest.raises(TaskInterruptedError):
        await future


async def test_closing_a_worker_with_running_capsules_leaves_none(own_cluster: Cluster) -> None:
    future = own_cluster.submit(spin)
    capsule = await own_cluster.running(future.key)
    zygote = psutil.Process(capsule).ppid()
    await own_cluster.worker.close()
    for process in (capsule, zygote):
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


async def test_no_orphan_after_the_worker_is_killed(cluster: Cluster) -> None:
    import dask

    def hold(port: int) -> None:
        # A subprocess of the task and the task itself both hold a connection; its end is their death.
        socket.create_connection(("127.0.0.1", port))
        spin()

    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", textwrap.dedent(WORKER), cluster.scheduler.address
    )
    await async_wait_for(lambda: len(cluster.scheduler.workers) == 2)
    address = next(a for a, ws in cluster.scheduler.workers.items() if ws.name == "victim")
    closed = asyncio.Event()

    async def served(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        arrived.set()
        await reader.read()
        closed.set()
        writer.close()

    arrived = asyncio.Event()
    server = await asyncio.start_server(served, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with dask.annotate(executor="process"):
        future = cluster.client.submit(hold, port, workers=[address], pure=False)
    async with asyncio.timeout(DEFAULT_TIMEOUT):
        await arrived.wait()
        worker = psutil.Process(process.pid)
        await async_wait_for(lambda: len(worker.children(recursive=True)) >= 3, "fork server, capsule and spare")
        tree = worker.children(recursive=True)
        process.kill()
        await process.wait()
        await closed.wait()
    for child in tree:
        await async_wait_for(lambda one=child: not one.is_running())
    server.close()
    await future.cancel()


def send(cluster: Cluster, key: str, how: str) -> None:
    """Signal a capsule the way the scheduler plugin does."""
    message = {"op": SIGNAL_TASK_OP, "key": key, "how": how, "stimulus_id": "test"}
    cluster.scheduler.worker_send(cluster.worker.address, message)


def test_zygote_ends_in_order_when_its_worker_dies_with_a_report_unread() -> None:
    """The kernel then says reset where it else says end; without order, `setsid` children of capsules would stay."""
    ours, its = socket.socketpair()
    zygote = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "computemesh.node_agent.executors.process.forkserver",
            str(its.fileno()),
            str(os.getpid()),
        ],
        pass_fds=[its.fileno()],
        stderr=subprocess.PIPE,
        text=True,
    )
    its.close()
    channel, capsules = socket.socketpair()
    socket.send_fds(ours, [b"+"], [capsules.fileno()])
    capsules.close()
    assert read_frame(channel).kind is FrameKind.READY
    channel.close()
    ready, _, _ = select.select([ours], [], [], 60)
    assert ready, "no report of the ended capsule"
    ours.close()
    _, printed = zygote.communicate(timeout=DEFAULT_TIMEOUT)
    assert (zygote.returncode, "Traceback" in printed) == (0, False), printed


async def test_closing_does_not_wait_for_a_spare_that_is_still_being_started() -> None:
    others = set(psutil.Process().children())
    spares = WarmPool(1)

    def fork_servers() -> list[psutil.Process]:
        new = set(psutil.Process().children()) - others
        return [child for child in new if "computemesh.node_agent.executors.process.forkserver" in child.cmdline()]

    (zygote,) = await async_wait_for(fork_servers)
    zygote.suspend()  # it would never be ready
    await asyncio.to_thread(spares.close)
    assert not spares._thread.is_alive(), "close() gave up waiting"
    assert not zygote.is_running()


async def test_what_few_tasks_need_is_imported_for_capsules_to_come_once_one_has_used_it(own_cluster: Cluster) -> None:
    def imported(use: bool) -> bool:
        import sys

        before = "ipykernel.kernelapp" in sys.modules
        if use:
            import ipykernel.kernelapp  # noqa: F401
        return before

    assert not await own_cluster.submit(imported, False)
    assert not await own_cluster.submit(imported, True)

    async def preloaded() -> bool:
        return await own_cluster.submit(imported, False)

    await async_wait_for(preloaded, "the fork server to import the module")
