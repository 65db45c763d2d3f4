"""Small workloads for the table in ``docs/reference/migration-support.md``.

Each is a generator that runs one step whenever it is sent True. When sent False, it returns whether its state is
correct.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import Any

STOP_FILE = "stop"
"""Tasks finish when this file appears in their working directory."""
MB = 1 << 20
Workload = Generator[None, bool, bool]

SUPPORTED: dict[str, Callable[[], Workload]] = {}
UNSUPPORTED: dict[str, Callable[[], Workload]] = {}


def workload(
    title: str, registry: dict[str, Callable[[], Workload]]
) -> Callable[[Callable[[], Workload]], Callable[[], Workload]]:
    """Register a workload under its title in the documentation."""

    def register(function: Callable[[], Workload]) -> Callable[[], Workload]:
        registry[title] = function
        return function

    return register


def run_workloads(titles: Iterable[str]) -> dict[str, bool]:
    """Interleave workloads until `STOP_FILE` exists, and return whether each was correct."""
    generators = {title: (SUPPORTED | UNSUPPORTED)[title]() for title in titles}
    for generator in generators.values():
        next(generator)
    while not Path(STOP_FILE).exists():
        for generator in generators.values():
            generator.send(True)
        Path("steps").write_text("started")
        time.sleep(0.005)
    return {title: _finish(generator) for title, generator in generators.items()}


def _finish(generator: Workload) -> bool:
    try:
        generator.send(False)
    except StopIteration as end:
        return bool(end.value)
    return False


# Workloads that fork come first, before any library has started threads.


@workload("Process pools (`multiprocessing`, `concurrent.futures`)", SUPPORTED)
def pool() -> Workload:
    import multiprocessing

    with multiprocessing.get_context("fork").Pool(2) as workers:
        correct = True
        while (yield):
            correct &= workers.map(abs, range(-9, 0)) == list(range(9, 0, -1))
        return correct and workers.map(abs, (-1, -2)) == [1, 2]


@workload("Child processes and pipes", SUPPORTED)
def children() -> Workload:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cat:
        assert cat.stdin is not None
        assert cat.stdout is not None
        sent = received = b""
        while (yield):
            cat.stdin.write(b"once more\n")
            cat.stdin.flush()
            sent, received = sent + b"once more\n", received + cat.stdout.readline()
        cat.stdin.close()
        return sent == received and cat.wait() == 0


@workload("joblib worker processes", SUPPORTED)
def joblib_processes() -> Workload:
    import joblib

    with joblib.Parallel(n_jobs=2) as parallel:
        correct = True
        while (yield):
            correct &= parallel(joblib.delayed(abs)(-number) for number in range(4)) == [0, 1, 2, 3]
        return correct


@workload("asyncio with a subprocess", SUPPORTED)
def asynchronous() -> Workload:
    import asyncio

    loop, ticks = asyncio.new_event_loop(), []

    async def tick() -> None:
        while True:
            ticks.append(time.monotonic())
            await asyncio.sleep(0.001)

    async def cat() -> Any:
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec("cat", stdin=pipe, stdout=pipe)

    task, process = loop.create_task(tick()), loop.run_until_complete(cat())
    while (yield):
        loop.run_until_complete(asyncio.sleep(0.002))
    ticks_before = len(ticks)
    out, _ = loop.run_until_complete(process.communicate(b"after"))
    loop.run_until_complete(asyncio.sleep(0.05))
    task.cancel()
    return out == b"after" and len(ticks) > ticks_before


@workload("Threads, locks and queues", SUPPORTED)
def threads() -> Workload:
    import queue
    import threading

    requests: queue.Queue[int | None] = queue.Queue()
    responses: queue.Queue[int] = queue.Queue()

    def squares() -> None:
        while (number := requests.get()) is not None:
            responses.put(number * number)

    thread, number, correct = threading.Thread(target=squares), 0, True
    thread.start()
    while (yield):
        number += 1
        requests.put(number)
        correct &= responses.get() == number * number
    requests.put(None)
    thread.join()
    return correct


@workload("Plain Python", SUPPORTED)
def plain_python() -> Workload:
    from random import Random

    random, numbers = Random(1), []
    while (yield):
        numbers.append(random.random())
    reference = Random(1)
    return numbers == [reference.random() for _ in numbers]


@workload("NumPy with multithreaded BLAS", SUPPORTED)
def numpy_with_threads() -> Workload:
    import numpy as np
    from threadpoolctl import threadpool_limits

    matrix = np.random.default_rng(1).random((300, 300)) / 150

    def multiply(power: Any) -> Any:
        with threadpool_limits(2):
            power = power @ matrix
        return power / power.max()

    power, steps = matrix, 0
    while (yield):
        power, steps = multiply(power), steps + 1
    reference = matrix
    for _ in range(steps):
        reference = multiply(reference)
    return bool(np.allclose(power, reference))


@workload("pandas", SUPPORTED)
def pandas_table() -> Workload:
    import pandas as pd

    table = pd.DataFrame({"group": [number % 7 for number in range(10_000)], "value": range(10_000)})
    first, correct = table.groupby("group")["value"].sum(), True
    while (yield):
        correct &= table.groupby("group")["value"].sum().equals(first)
    return correct


@workload("scikit-learn with multiple threads", SUPPORTED)
def scikit_learn() -> Workload:
    import numpy as np
    from sklearn.ensemble import RandomForestClassifier

    points = np.random.default_rng(1).random((100, 4))
    forest, labels = RandomForestClassifier(4, random_state=1, n_jobs=2), points[:, 0] > points[:, 1]
    first, correct = forest.fit(points, labels).predict_proba(points), True
    while (yield):
        correct &= bool((forest.fit(points, labels).predict_proba(points) == first).all())
    return correct


@workload("PyTorch on the CPU", SUPPORTED)
def pytorch() -> Workload:
    import torch

    def create_model() -> Any:
        torch.manual_seed(1)
        layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 1))
        return layers, torch.optim.Adam(layers.parameters()), torch.rand(64, 8)

    def train(layers: Any, optimizer: Any, points: Any) -> None:
        optimizer.zero_grad()
        ((layers(points)[:, 0] - points.sum(1)) ** 2).mean().backward()
        optimizer.step()

    state, steps = create_model(), 0
    while (yield):
        train(*state)
        steps += 1
    reference = create_model()
    for _ in range(steps):
        train(*reference)
    return all(
        torch.equal(one, other) for one, other in zip(state[0].parameters(), reference[0].parameters(), strict=True)
    )


@workload("Open, partially written files in the working directory", SUPPORTED)
def task_files() -> Workload:
    with Path("log").open("w+") as log:
        steps = 0
        while (yield):
            steps += 1
            log.write("once more\n")  # Some data is still buffered during the migration.
        log.seek(0)
        return log.read() == "once more\n" * steps


@workload("Open system or Python files that are identical on the target", SUPPORTED)
def system_files() -> Workload:
    with Path(os.__file__).open() as source:
        text = source.read(100)
        while (yield):
            text += source.read(1)
        return text + source.read() == Path(os.__file__).read_text("utf-8")


@workload("Deleted temporary files that are still open", SUPPORTED)
def deleted_files() -> Workload:
    import tempfile

    with tempfile.TemporaryFile() as file:
        steps = file.write(b"x" * 4 * MB)
        while (yield):
            steps += file.write(b"x")
        file.seek(0)
        return file.read() == b"x" * steps


@workload("Memory-mapped files (`mmap`, `numpy.memmap`)", SUPPORTED)
def mapped_files() -> Workload:
    import numpy as np

    array, steps = np.memmap("array", np.int64, "w+", shape=(1000,)), 0
    while (yield):
        array += 1
        steps += 1
    array.flush()
    return bool((np.fromfile("array", np.int64) == steps).all())


@workload("Shared memory and semaphores (`/dev/shm`)", SUPPORTED)
def shared_memory() -> Workload:
    import multiprocessing
    from multiprocessing.shared_memory import SharedMemory

    memory, lock, steps = SharedMemory(create=True, size=MB), multiprocessing.get_context("spawn").Lock(), 0
    try:
        while (yield):
            with lock:
                steps += 1
                memory.buf[0] = steps % 251
        reference = SharedMemory(memory.name)
        same = reference.buf[0] == steps % 251
        reference.close()
        return same
    finally:
        memory.close()
        memory.unlink()


@workload("Timers, signals and monotonic clocks", SUPPORTED)
def timers() -> Workload:
    import signal

    alarms, times = [], [time.monotonic()]
    signal.signal(signal.SIGALRM, lambda *_: alarms.append(1))
    signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
    while (yield):
        times.append(time.monotonic())
    before = len(alarms)
    time.sleep(0.1)
    signal.setitimer(signal.ITIMER_REAL, 0)
    return len(alarms) > before and times == sorted(times)


@workload("Logging to a file", SUPPORTED)
def logging_to_a_file() -> Workload:
    import logging.handlers

    logger, steps = logging.getLogger("workload"), 0
    logger.propagate = False
    handler = logging.handlers.RotatingFileHandler("task.log", maxBytes=2000, backupCount=1000)
    logger.addHandler(handler)
    while (yield):
        steps += 1
        logger.warning("step %s", steps)
    handler.close()
    lines = [line for file in Path().glob("task.log*") for line in file.read_text("utf-8").splitlines()]
    return sorted(lines) == sorted(f"step {number + 1}" for number in range(steps))


@workload("SQLite with a write-ahead log, during a transaction", SUPPORTED)
def sqlite_wal() -> Workload:
    import sqlite3

    with sqlite3.connect("wal.db") as database:
        database.execute("pragma journal_mode=wal")
        database.execute("create table steps (number)")
        steps = 0
        while (yield):
            database.execute("insert into steps values (1)")
            steps += 1
        database.commit()
    with sqlite3.connect("wal.db") as reference:
        return bool(reference.execute("select count(*) from steps").fetchone() == (steps,))


@workload("Closed network connections", SUPPORTED)
def closed_connection() -> Workload:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()
    while (yield):
        pass
    return True


@workload("Imports after the migration", SUPPORTED)
def later_imports() -> Workload:
    while (yield):
        pass
    import colorsys

    return colorsys.rgb_to_hsv(1, 0, 0) == (0, 1, 1)


@workload("SQLite without a write-ahead log, while the database is open", UNSUPPORTED)
def sqlite_rollback() -> Workload:
    import sqlite3

    with sqlite3.connect("data.db") as database:
        database.execute("create table steps (number)")
        steps = 0
        while (yield):
            database.execute("insert into steps values (1)")
            database.commit()
            steps += 1
        return bool(database.execute("select count(*) from steps").fetchone() == (steps,))


@workload("Open network connections", UNSUPPORTED)
def open_connection() -> Workload:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        while (yield):
            pass
    return True


@workload("Connected UDP sockets", UNSUPPORTED)
def connected_udp() -> Workload:
    import socket

    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.connect(("127.0.0.1", 9))
        while (yield):
            pass
    return True
